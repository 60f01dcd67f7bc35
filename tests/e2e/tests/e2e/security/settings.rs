//! Security settings, and the warnings about mistakes in them.

use std::fs::File;

use pontoon_harness::{Cli, Cluster, Connection, Open, free_ports, retry, text};

#[tokio::test(flavor = "multi_thread")]
async fn serve_warns_about_keys_that_it_ignores() {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 1, &[]);
    let file = cluster.beside("pontoon.toml");
    std::fs::write(
        &file,
        "cert = 'a.pem'\nkey = 'a.key'\ncacert = 'ca.pem'\ntimeout = '9s'\nlease_reads = true\n",
    )
    .expect("written");
    cluster.extra_mut().push(format!("--config={}", file.display()));
    cluster.environment.push(("PONTOON_OUTPUT", "json"));
    cluster.restart_all();
    let log = retry("the warnings", || async {
        let log = cluster.log(0);
        if log.contains("ignores `timeout`") { Ok(log) } else { Err(log) }
    })
    .await;
    let warnings: Vec<_> = log.lines().filter(|line| line.contains("`pontoon serve` ignores")).collect();
    assert_eq!(warnings.len(), 4, "{log}");
    for (key, meant) in [("cert", "tls_cert"), ("key", "tls_key"), ("cacert", "tls_ca")] {
        let (key, meant) = (format!("ignores `{key}` in"), format!("did you mean `{meant}`?"));
        assert!(warnings.iter().any(|line| line.contains(&key) && line.contains(&meant)), "{log}");
    }
    for (key, hint) in [
        ("tls_crt", "did you mean `tls_cert`?"),
        // `client-cert-auth` is etcd's flag name and a valid key, so the error must be about the value.
        ("client-cert-auth", "--client-cert-auth is x; give true or false"),
    ] {
        std::fs::write(&file, format!("{key} = 'x'")).expect("written");
        let error = Cli::at(&cluster.endpoint(0)).fail(&[
            "serve",
            "--config",
            file.to_str().expect("a printable path"),
        ]);
        assert!(error.contains(hint), "{error}");
    }
}

#[test]
fn a_token_that_cannot_be_printed_is_taken_back() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let into_full_disk = |cli: &Cli, args: &[&str]| {
        let full = File::options().write(true).open("/dev/full").expect("opens");
        let output = cli.command(args).stdout(full).output().expect("the binary runs");
        let error = text(&output.stderr);
        assert!(!output.status.success() && error.contains("the change was undone"), "{error}");
    };
    let anonymous = Cli::at(&cluster.endpoint(0));
    into_full_disk(&anonymous, &["operator", "add", "ann", "--role=admin"]);
    assert!(anonymous.run(&["operator", "list"]).contains("there is no admin"));
    let admin = anonymous.add_admin();
    into_full_disk(&admin, &["operator", "add", "eve", "--role=viewer"]);
    into_full_disk(&admin, &["operator", "token", "new", "ann"]);
    assert_eq!(admin.run(&["operator", "token", "list"]).lines().count(), 2, "a heading and one token");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_the_expiry_of_the_last_admin_token() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    let viewer = anonymous.login(&["operator", "add", "eve", "--role=viewer"]);
    anonymous.run(&["operator", "add", "ann", "--role=admin", "--valid-for=15s"]);
    retry("the problem", || async {
        let status = viewer.run(&["status", "--problems", "--output=json"]);
        if status.contains("admin-token-expires") && status.contains("token new ann") {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
}

#[test]
fn the_health_check_of_the_image_needs_no_login() {
    let dockerfile = include_str!("../../../../../deploy/Dockerfile");
    let check = dockerfile.lines().find_map(|line| line.trim().strip_prefix(r#"CMD ["/pontoon", "#));
    let check: Vec<String> =
        serde_json::from_str(&format!("[{}", check.expect("a health check"))).expect("JSON");
    let port = free_ports(1)[0];
    let mut cluster =
        Cluster::start_open(Open::OwnSecurity, 1, &["--metrics-listen", &format!("127.0.0.1:{port}")]);
    let anonymous = Cli::at(&cluster.endpoint(0));
    anonymous.add_admin();
    // Run the container image's health check command, with the test's timeout in place of the image's.
    let mut probe = anonymous.command(&[&check[0]]);
    probe.env("PONTOON_METRICS_LISTEN", format!("0.0.0.0:{port}"));
    let alive = probe.output().expect("the binary runs");
    assert!(alive.status.success(), "{}", text(&alive.stderr));
    cluster.kill(0);
    assert_eq!(probe.output().expect("the binary runs").status.code(), Some(1));
}

#[test]
fn other_origins_and_host_names_are_refused() {
    let cluster = Cluster::start_open(
        Open::OwnSecurity,
        1,
        &["--cors=https://ui.example", "--host-whitelist=127.0.0.1,*.db.example"],
    );
    let open = || Connection::open(cluster.stores[0].client);
    let put = |headers: &str| open().ask("POST", "/v3/kv/put", headers, r#"{"key":"aw==","value":"dg=="}"#);
    assert_eq!(put("Origin: https://other.example\r\n").status, 403);
    let upgrade = "Origin: https://other.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n";
    assert_eq!(open().ask("GET", "/v3/watch", upgrade, "").status, 403);
    assert!(!open().post("/v3/kv/range", r#"{"key":"aw=="}"#).body().contains("kvs"), "nothing was written");
    let allowed = put("Origin: https://ui.example\r\n");
    assert_eq!(
        (allowed.status, allowed.header("access-control-allow-origin")),
        (200, Some("https://ui.example"))
    );
    let without_origin = put("");
    assert_eq!((without_origin.status, without_origin.header("access-control-allow-origin")), (200, None));

    for (host, status) in [("default.DB.example:2379", 200), ("rebound.example", 421), ("xdb.example", 421)] {
        assert_eq!(open().with_host(host).post("/v3/kv/range", r#"{"key":"aw=="}"#).status, status, "{host}");
    }
    let as_grpc = open().with_host("rebound.example").ask(
        "POST",
        "/etcdserverpb.KV/Put",
        "Content-Type: application/grpc\r\n",
        "",
    );
    assert_eq!(as_grpc.status, 421);
}
