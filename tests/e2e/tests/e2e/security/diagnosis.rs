//! `explain`, `status`, the metrics, the console and the debug bundle report what clients get.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Command, Stdio};

use pontoon_harness::{Cli, Cluster, Open, Process, case, retry, text};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::isolation::{Scene, put};
use crate::operations::console::ask;

/// Repeats `provoke` until `explain` names `problem` as the keyspace's cause, and `status` lists it and is not healthy.
async fn is_diagnosed(cli: &Cli, keyspace: &str, problem: &str, provoke: impl AsyncFn()) {
    retry(problem, || async {
        for _ in 0..5 {
            provoke().await;
        }
        let (explained, status) = (cli.json(&["explain", keyspace]), cli.json(&["status", "--problems"]));
        let is_listed = status["problems"].as_array().expect("a list").iter().any(|it| it["name"] == problem);
        let is_named = explained["cause"]["name"] == problem && is_listed && status["healthy"] == false;
        if is_named { Ok(()) } else { Err(format!("{explained}\n{status}")) }
    })
    .await;
}

async fn put_value(channel: &Channel, bytes: usize) {
    let request = PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    let _ = KvClient::new(channel.clone()).put(request).await;
}

/// Opens a watch stream with one watcher. The stream stays open until the result is dropped.
async fn watch(channel: &Channel) -> impl Sized + use<> {
    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..Default::default() });
    let requests =
        tokio_stream::once(WatchRequest { request_union: Some(create) }).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel.clone()).watch(requests).await.expect("a stream").into_inner();
    stream.message().await.expect("a response");
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_of_failed_requests_is_named() {
    let scene = Scene::start(&[]);
    let admin = &scene.admin;
    let tenant = |name: &str, limits: &[&str]| {
        admin.run(&[&["keyspace", "create", "--closed", name], limits].concat());
        scene.channel(&scene.certificate(name))
    };
    let limited = tenant("limited", &["--requests=2/s"]);
    is_diagnosed(admin, "limited", "rate-limited", async || drop(put(&limited).await)).await;
    // An operator's diagnosis does not count against the limit.
    for _ in 0..6 {
        let _ = put(&limited).await;
        admin.run(&["keyspace", "usage", "limited"]);
    }

    let watched = tenant("watched", &["--watches=1"]);
    let _first = watch(&watched).await;
    is_diagnosed(admin, "watched", "keyspace-limit-reached", async || drop(watch(&watched).await)).await;

    let large = tenant("large", &[]);
    is_diagnosed(admin, "large", "requests-too-large", async || put_value(&large, 1_600_000).await).await;

    let filled = tenant("filled", &["--storage=2MiB"]);
    for _ in 0..2 {
        put_value(&filled, 900_000).await;
    }
    is_diagnosed(admin, "filled", "keyspace-nearly-full", async || ()).await;

    let trespasser = KvClient::new(scene.channel(&scene.certificate("tenant-a")));
    let trespass =
        async || drop(trespasser.clone().put(Cli::at("").request(PutRequest::default(), "tenant-b")).await);
    is_diagnosed(admin, "tenant-a", "access-denied", trespass).await;

    // Each question has its own answer and exit code.
    let code = |scope: &str| admin.output(&["status", "--check", scope]).status.code();
    assert_eq!((code("--scope=all"), code("--scope=tenants")), (Some(3), Some(3)));
    retry("a healthy cluster", || async {
        let said = admin.run(&["status"]);
        if code("--scope=cluster") == Some(0) && said.starts_with("the cluster is fine, but") {
            Ok(())
        } else {
            Err(said)
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_failures_count_once_and_the_problem_ends_with_them() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 2, &["--keyspace-metrics"]);
    let cli = Cli::at(&cluster.endpoint(0));
    cli.run(&["keyspace", "create", "tenant", "--replicas=1"]);
    for store in 0..2 {
        let mut kv = cluster.kv(store).await;
        for _ in 0..4 {
            let request = PutRequest { key: vec![b'k'; 40_000].into(), ..PutRequest::default() };
            kv.put(cli.request(request, "tenant")).await.expect_err("the key is too long");
        }
    }
    let series = "pontoon_request_failures_total{cause=\"too-large\"} 4\n";
    assert!((0..2).all(|store| cluster.admin(store).page("/metrics").expect("a page").1.contains(series)));
    retry("no problem", || async {
        let said = cli.run(&["explain", "tenant"]);
        if said.contains("requests fail") { Err(said) } else { Ok(()) }
    })
    .await;

    // A stream that was opened before the keyspace's first scrape counts as started.
    let _open = watch(&cluster.channel(0).await).await;
    let (_, page) = cluster.admin(0).page("/metrics/keyspace").expect("a page");
    let started =
        page.lines().find(|line| line.starts_with("grpc_server_started_total") && line.contains("\"Watch\""));
    assert!(started.is_some_and(|line| line.ends_with(" 1")), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn different_settings_and_a_mistyped_zone_are_reported() {
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 2, &[]);
    for (store, flags) in
        [["--zone=eu-west-1a", "--max-txn-ops=128"], ["--zone=eu-wset-1b", "--max-txn-ops=256"]]
            .iter()
            .enumerate()
    {
        *cluster.extra_mut() = flags.map(str::to_owned).into();
        cluster.spawn(store);
    }
    (0..2).for_each(|store| cluster.wait_ready(store));
    retry("both problems", || async {
        let said = Cli::at(&cluster.endpoint(0)).run(&["status", "--problems"]);
        let parts = ["settings-differ", "--max-txn-ops is 128 on n1; 256 on n2", "zone-mistyped"];
        if parts.iter().all(|part| said.contains(part)) { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_debug_bundle_and_the_console_reach_every_store() {
    let cluster = Cluster::start(3, &[]);
    case!(a_debug_bundle_has_every_store_and_no_data_or_secret(&cluster).await);
    case!(the_console_fails_over_when_its_store_hangs(&cluster));
}

async fn a_debug_bundle_has_every_store_and_no_data_or_secret(cluster: &Cluster) {
    cluster.put(0, "confidential-key", "confidential-value").await;
    let (file, out) = (cluster.beside("bundle.tar"), cluster.beside(""));
    retry("a complete bundle", || async {
        let _ = std::fs::remove_file(&file);
        let bundle =
            cluster.run_until(0, &["debug", "bundle", file.to_str().expect("UTF-8")], |it| it.is_some());
        if bundle["incomplete"] == serde_json::json!([]) { Ok(()) } else { Err(bundle.to_string()) }
    })
    .await;
    assert!(
        Command::new("tar").arg("-xf").arg(&file).arg("-C").arg(&out).status().expect("tar runs").success()
    );
    for store in ["n1", "n2", "n3"] {
        for (name, part) in [
            ("settings.txt", "--tls-client-auth=true"),
            ("metrics.txt", "pontoon_request_failures_total"),
            ("log.txt", "INFO"),
            ("raft.txt", "default"),
            ("health.txt", "resident_bytes"),
        ] {
            let found =
                std::fs::read_to_string(out.join("pontoon-debug/stores").join(store).join(name)).expect(name);
            assert!(found.contains(part), "{store}/{name}: {found}");
        }
    }
    let all = text(&std::fs::read(&file).expect("the bundle"));
    for secret in ["confidential", "PRIVATE KEY", "unchecked"] {
        assert!(!all.contains(secret), "{secret}");
    }
}

fn port_and_path(link: &str) -> (u16, &str) {
    let (port, path) =
        link.strip_prefix("http://127.0.0.1:").and_then(|rest| rest.split_once('/')).expect(link);
    (port.parse().expect("a port"), path)
}

fn get(port: u16, path: &str) -> String {
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", port)).expect("connects");
    write!(socket, "GET /{path} HTTP/1.0\r\n\r\n").expect("writes");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    response
}

fn secret_in(redirect: &str) -> &str {
    redirect.split_once("#login=").and_then(|(_, rest)| rest.lines().next()).expect(redirect)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_opens_the_console_of_a_secure_cluster() {
    let scene = Scene::start(&["--cors=none"]);
    put(&scene.channel(&scene.certificate("tenant-a"))).await.expect("a tenant");
    let mut console = tokio::process::Command::from(scene.admin.command(&["console", "--session=2m"]));
    // The browser only records its arguments.
    let home = tempfile::tempdir().expect("a directory");
    let browser = home.path().join("browser");
    let script = r#"printf '%s\n' '#!/bin/sh' 'echo "$@" >"$0.new" && mv "$0.new" "$0.arguments"' >"$0" && chmod +x "$0""#;
    assert!(Command::new("sh").args(["-c", script]).arg(&browser).status().expect("runs").success());
    console.env("BROWSER", &browser);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let _running = console.stdout(writer).kill_on_drop(true).spawn().expect("starts");
    drop(console);
    let link = BufReader::new(reader).lines().next().expect("a link").expect("text");
    let (port, path) = port_and_path(&link);
    let get = |path: &str| get(port, path);
    let arguments = retry("the browser", || async {
        std::fs::read_to_string(browser.with_extension("arguments")).map_err(|error| error.to_string())
    })
    .await;
    assert!(!arguments.contains(path), "every local user can read the link: {arguments}");
    let page = std::path::Path::new(arguments.trim_end());
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&page.metadata().expect("a file")) & 0o777, 0o600);
    assert!(std::fs::read_to_string(page).expect("a page").contains(&link));
    let redirect = get(path);
    retry("the page's removal", || async { if page.exists() { Err(arguments.clone()) } else { Ok(()) } })
        .await;
    let secret = secret_in(&redirect);
    assert!(get(path).contains("used already") && get("console/").contains("<html"));
    for wrong in ["", "guess", &scene.admin.token] {
        assert_eq!(ask(port, "session", wrong).0, 403);
    }
    assert_eq!(ask(port, "session", secret).1["operator"], "ann");
    let (status, page) = ask(port, "keyspace?keyspace=tenant-a", secret);
    assert!(status == 200 && page["activity"]["now"].is_object(), "{page}");
}

fn the_console_fails_over_when_its_store_hangs(cluster: &Cluster) {
    let mut console = cluster.command();
    console.args(["console", "--no-browser", "--endpoints", &cluster.endpoint(0)]).stdout(Stdio::piped());
    let mut console = Process::spawn(&mut console).expect("starts");
    let link =
        BufReader::new(console.take_stdout().expect("piped")).lines().next().expect("a link").expect("text");
    let (port, path) = port_and_path(&link);
    let redirect = get(port, path);
    let secret = secret_in(&redirect);
    assert_eq!(ask(port, "session", secret).1["store"]["name"], "n1");
    cluster.signal(0, "STOP");
    let (status, session) = ask(port, "session", secret);
    assert!(status == 200 && session["store"]["name"] != "n1", "{session}");
}

#[test]
fn a_viewer_gets_no_logs() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let viewer =
        Cli::at(&cluster.endpoint(0)).add_admin().login(&["operator", "add", "eve", "--role=viewer"]);
    let refusal = viewer.fail(&["debug", "bundle", cluster.beside("bundle.tar").to_str().expect("UTF-8")]);
    assert!(refusal.contains("needs the role operator"), "{refusal}");
}
