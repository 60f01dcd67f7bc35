//! What a store refuses unless its operator has asked otherwise.

use std::process::{Command, Stdio};

use pontoon_harness::{Cli, Cluster, Connection, Open, PATIENCE, Process, free_ports, program, retry, text};
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
};
use pontoon_proto::v1::CreateKeyspaceRequest;
use pontoon_proto::v1::admin_client::AdminClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use super::{Ca, start_with_tls};

/// Returns whether the test `name` runs in its own network namespace, and otherwise runs it again in one. There, connections to
/// 127.0.0.1 come from 10.9.0.1, so every caller is remote.
fn has_remote_callers(name: &str) -> bool {
    const INSIDE: &str = "PONTOON_TEST_HAS_NAMESPACE";
    const UNSHARE: [&str; 3] = ["unshare", "--map-root-user", "--net"];
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    if pontoon_testing::require_command(
        &[&UNSHARE[..], &["ip", "link"]].concat(),
        "network namespaces and iproute2",
    ) {
        let script = "ip link set lo up && ip address add 10.9.0.1/32 dev lo && \
                      ip route replace local 127.0.0.1 dev lo table local src 10.9.0.1 && exec \"$@\"";
        let mut again = Command::new(UNSHARE[0]);
        again
            .args(&UNSHARE[1..])
            .args(["sh", "-c", script, "sh"])
            .arg(std::env::current_exe().expect("a path"));
        let output = again
            .args(["--exact", &format!("security::defaults::{name}")])
            .envs([(INSIDE, "1"), ("PONTOON_SERVER", program())])
            .output();
        let output = output.expect("unshare runs");
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    }
    false
}

/// Runs a store until it is ready. Returns its error if it exits instead.
fn start(flags: &[String], environment: &[(&str, &str)]) -> Result<(), String> {
    let home = tempfile::tempdir().expect("a directory");
    let (data, log) = (home.path().join("data"), home.path().join("log"));
    let mut serve = Command::new(program());
    serve.args(["serve", "--founding-delay=0s", "--data-dir"]).arg(&data).args(flags);
    serve.envs(environment.iter().copied()).stdout(Stdio::piped());
    let mut store =
        Process::spawn(serve.stderr(std::fs::File::create(&log).expect("created"))).expect("starts");
    let mut line = String::new();
    let mut output = std::io::BufReader::new(store.take_stdout().expect("piped"));
    std::io::BufRead::read_line(&mut output, &mut line).expect("readable");
    if line.starts_with("ready ") {
        return Ok(());
    }
    assert_eq!(store.wait(PATIENCE).and_then(|status| status.code()), Some(2));
    assert!(!data.exists());
    Err(std::fs::read_to_string(log).expect("readable"))
}

#[test]
fn a_listener_beyond_loopback_needs_mutual_tls_or_insecure() {
    if !has_remote_callers("a_listener_beyond_loopback_needs_mutual_tls_or_insecure") {
        return;
    }
    let ca = Ca::new("shared");
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let with_tls = |text: &str| [&words(text)[..], &ca.flags("tls")].concat();
    for (flags, listener) in [
        (words("--listen-client=0.0.0.0:2379"), "--listen-client"),
        (words("--listen-client=127.0.0.1:2379,10.9.0.1:2479=tenant"), "--listen-client"),
        (words("--listen-admin=10.9.0.1:2382"), "--listen-admin"),
        (words("--listen-console=10.9.0.1:2382"), "--listen-console"),
        (words("--metrics-listen=0.0.0.0:2381"), "--metrics-listen"),
        (with_tls("--listen-client=10.9.0.1:2379"), "--listen-client"),
        (with_tls("--tls-client-auth --listen-peer=10.9.0.1:2380"), "--listen-peer"),
        (with_tls("--tls-client-auth --metrics-tls --metrics-listen=10.9.0.1:2381"), "--metrics-listen"),
    ] {
        let error = start(&flags, &[]).expect_err(listener);
        assert!(error.contains(listener) && error.contains("PONTOON_INSECURE=true"), "{error}");
    }
    let image =
        words("--listen-client=0.0.0.0:2379 --listen-peer=0.0.0.0:2380 --metrics-listen=0.0.0.0:2381");
    assert_eq!(start(&image, &[("PONTOON_INSECURE", "true")]), Ok(()));
    assert_eq!(start(&words("--metrics-listen=0.0.0.0:2381 --open-metrics"), &[]), Ok(()));
    let etcd = format!(
        "--listen-client-urls=https://10.9.0.1:2379 --listen-peer-urls=https://10.9.0.1:2380 --listen-metrics-urls=http://0.0.0.0:2381 \
         --client-cert-auth --cert-file={0} --key-file={1} --trusted-ca-file={2} \
         --peer-client-cert-auth --peer-cert-file={0} --peer-key-file={1} --peer-trusted-ca-file={2}",
        ca.store.chain.display(),
        ca.store.key.display(),
        ca.file.display()
    );
    assert_eq!(start(&words(&etcd), &[]), Ok(()));
}

/// Starts a further store, and waits until the cluster has refused its join.
async fn assert_join_is_refused(cluster: &mut Cluster) -> usize {
    let new = cluster.stores.len();
    cluster.add(new);
    cluster.spawn_joining(new, &[0]);
    retry("the outcome of the join", || async {
        let log = cluster.log(new);
        assert!(!cluster.stores[new].is_ready(), "it has joined");
        if log.contains("a new store needs a credential") { Ok(()) } else { Err(log) }
    })
    .await;
    new
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_admin_a_remote_caller_only_inspects_the_cluster() {
    if !has_remote_callers("without_an_admin_a_remote_caller_only_inspects_the_cluster") {
        return;
    }
    let ca = Ca::new("shared");
    let mut cluster = start_with_tls(&ca, &ca);
    let remote = ca.cli(&cluster.endpoint(0));
    remote.run(&["put", "k", "v"]);
    remote.run(&["status"]);
    let [backup, bundle] = ["backup", "bundle.tar"].map(|name| cluster.beside(name).display().to_string());
    for command in [
        &["operator", "add", "me", "--role=admin"][..],
        &["keyspace", "create", "mine"],
        &["log", "create", "mine"],
        &["store", "add", "127.0.0.1:1"],
        &["backup", &backup],
    ] {
        let error = remote.fail(command);
        assert!(error.contains("has no admin") && error.contains("PONTOON_INSECURE"), "{command:?}: {error}");
    }
    assert!(remote.fail(&["debug", "bundle", &bundle]).contains("needs the role operator"));
    let joiner = assert_join_is_refused(&mut cluster).await;

    cluster.kill(0);
    cluster.extra_mut().push("--insecure".to_owned());
    cluster.restart(0);
    cluster.wait_ready(joiner);
    remote.run(&["keyspace", "create", "mine"]);
}

async fn enable_users(channel: Channel) {
    let mut auth = AuthClient::new(channel);
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest { name: name.into(), password: "dummy".into(), ..Default::default() };
        auth.user_add(user).await.expect("added");
    }
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    auth.user_grant_role(grant).await.expect("granted");
    auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
}

fn new_keyspace(name: &str, metadata: (&'static str, &str)) -> Request<CreateKeyspaceRequest> {
    let mut request = Request::new(CreateKeyspaceRequest { name: name.to_owned(), ..Default::default() });
    request.metadata_mut().insert(metadata.0, metadata.1.parse().expect("ASCII"));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn of_the_etcd_users_only_root_administers_a_cluster() {
    let ca = Ca::new("clients");
    let mut cluster = Cluster::new_open(Open::OwnSecurity, 4, &["--tls-client-auth", "--insecure"]);
    cluster.extra_mut().extend(ca.flags("tls"));
    for (store, zone) in cluster.stores.iter_mut().zip(["a", "b", "c", "c"]) {
        store.flags.push(format!("--zone={zone}"));
    }
    cluster.restart_all();
    let [root, alice] = ["root", "alice"].map(|name| ca.issue(name, &[]));
    let cli = |own: &pontoon_tls::Certificate, endpoint: &str| {
        let files = [("cacert", &ca.file), ("cert", &own.chain), ("key", &own.key)];
        Cli::at(endpoint).with_flags(files.map(|(flag, file)| format!("--{flag}={}", file.display())))
    };
    retry("a store without a replica of default", || async {
        let described = cli(&root, &cluster.endpoint(0)).try_json(&["keyspace", "describe", "default"]).1;
        if described["replicas"].as_array().is_some_and(|it| it.len() == 3) {
            Ok(())
        } else {
            Err(described.to_string())
        }
    })
    .await;
    enable_users(ca.channel(cluster.stores[0].client, &root)).await;

    for store in &cluster.stores {
        let error = cli(&alice, &store.client_address()).fail(&["operator", "add", "me", "--role=admin"]);
        assert!(error.contains("only the etcd user root"), "{error}");
        // With this header, the certificate names no user.
        let disguised = new_keyspace("mine", ("grpcgateway-accept", "*/*"));
        let refused = AdminClient::new(ca.channel(store.client, &alice)).create_keyspace(disguised).await;
        assert_eq!(refused.map(drop).map_err(|status| status.code()), Err(Code::PermissionDenied));
        cli(&root, &store.client_address()).run(&["keyspace", "create", &format!("of-{}", store.name)]);
    }
    let joiner = assert_join_is_refused(&mut cluster).await;
    let root = cli(&root, &cluster.endpoint(0));
    root.run(&["store", "add", &cluster.stores[joiner].peer_address()]);
    cluster.wait_ready(joiner);
    // The first admin locks no user out of `default`.
    root.add_admin();
    root.run(&["put", "k", "v"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_administer_an_insecure_cluster_by_omitting_its_login() {
    if !has_remote_callers("a_user_cannot_administer_an_insecure_cluster_by_omitting_its_login") {
        return;
    }
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &["--insecure"]);
    let channel =
        Endpoint::from_shared(format!("http://{}", cluster.endpoint(0))).expect("valid").connect_lazy();
    enable_users(channel.clone()).await;
    assert!(
        cluster.cli(0).fail(&["operator", "add", "me", "--role=admin"]).contains("only the etcd user root")
    );
    for (name, outcome) in [("alice", Err(Code::PermissionDenied)), ("root", Ok(()))] {
        let login = AuthenticateRequest { name: name.into(), password: "dummy".into() };
        let token =
            AuthClient::new(channel.clone()).authenticate(login).await.expect("valid").into_inner().token;
        let created =
            AdminClient::new(channel.clone()).create_keyspace(new_keyspace(name, ("token", &token))).await;
        assert_eq!(created.map(drop).map_err(|status| status.code()), outcome);
    }
}

#[test]
fn an_admin_closes_new_keyspaces_and_an_unused_default() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let stranger = Cli::at(&cluster.endpoint(0));
    let open_ones = |cli: &Cli| {
        let status = cli.try_json(&["status", "--problems"]).1;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        problems.find(|it| it["name"] == "keyspaces-open").map(|it| it["groups"].to_string())
    };
    let [file, backup, list] =
        ["old.db", "backup", "list.csv"].map(|name| cluster.beside(name).display().to_string());
    stranger.run(&["keyspace", "create", "old"]);
    stranger.run(&["put", "k", "v", "--keyspace=old"]);
    stranger.run(&["keyspace", "save", "old", "--to", &file]);
    stranger.run(&["backup", &backup]);
    assert_eq!(open_ones(&stranger), None);

    let admin = stranger.add_admin();
    std::fs::write(&list, "name,closed\nlisted,\nlisted-open,false\n").expect("written");
    for command in [
        &["keyspace", "create", "created"][..],
        &["keyspace", "create", "limited", "--storage=1GiB"],
        &["keyspace", "create", "created-open", "--closed=false"],
        &["keyspace", "create", "--from", &list],
        &["keyspace", "clone", "old", "cloned"],
        &["keyspace", "clone", "old", "cloned-open", "--open"],
        &["keyspace", "restore", "from-file", "--from", &file],
        &["restore", &backup, "--keyspace=old", "--as=restored"],
        &["restore", &backup, "--keyspace=old", "--as=restored-open", "--open"],
    ] {
        admin.run(command);
    }
    for name in ["default", "created", "limited", "listed", "cloned", "from-file", "restored"] {
        let error = stranger.fail(&["put", "k", "w", "--keyspace", name]);
        assert!(error.contains("there is no keyspace"), "{name}: {error}");
        admin.run(&["put", "k", "w", "--keyspace", name]);
    }
    stranger.run(&["get", "k", "--keyspace=old"]);
    let expected = r#"["old","created-open","listed-open","cloned-open","restored-open"]"#;
    assert_eq!(open_ones(&admin).as_deref(), Some(expected));
}

#[test]
fn the_first_admin_leaves_a_used_default_open() {
    let (ca, peers) = (Ca::new("clients"), Ca::new("peers"));
    for is_initial in [false, true] {
        let mut cluster = start_with_tls(&ca, &peers);
        let client = ca.cli(&cluster.endpoint(0));
        client.run(&["put", "k", "v"]);
        if is_initial {
            cluster.kill(0);
            cluster.extra_mut().push("--initial-admin=ann".to_owned());
            cluster.restart(0);
        } else {
            client.add_admin();
        }
        assert!(client.fail(&["keyspace", "create", "mine"]).contains("log in"));
        client.run(&["put", "k", "w"]);
    }
}

#[test]
fn a_web_page_cannot_use_a_store_on_loopback() {
    let metrics = free_ports(1)[0];
    let cluster =
        Cluster::start_open(Open::OwnSecurity, 1, &[&format!("--metrics-listen=127.0.0.1:{metrics}")]);
    let port = cluster.stores[0].client;
    cluster.cli(0).run(&["keyspace", "set", "default", "--alias=db.example"]);
    let range = |host: &str, origin: Option<&str>| {
        let headers = origin.map(|origin| format!("Origin: {origin}\r\n")).unwrap_or_default();
        let answer =
            Connection::open(port).with_host(host).ask("POST", "/v3/kv/range", &headers, r#"{"key":"aw=="}"#);
        assert_eq!(answer.header("access-control-allow-origin"), None);
        answer.status
    };
    for (host, origin, status) in [
        ("127.0.0.1:2379", Some("https://other.example"), 403),
        ("127.0.0.1:2379", Some("http://127.0.0.1:8080"), 403),
        ("127.0.0.1:2379", Some("null"), 403),
        ("rebound.example:2379", Some("http://rebound.example:2379"), 421),
        ("default.rebound.example:2379", None, 421),
        ("etcd:2379", Some("http://etcd:2379"), 421),
        ("127.0.0.1:2379", Some("http://127.0.0.1:2379"), 200),
        ("[::1]:2379", None, 200),
        ("default.localhost:2379", None, 200),
        ("db.example:2379", None, 200),
        ("etcd:2379", None, 200),
        ("etcd.shop.svc:2379", None, 200),
    ] {
        assert_eq!(range(host, origin), status, "{host} {origin:?}");
    }
    for port in [port, metrics] {
        let get = |path| Connection::open(port).with_host("rebound.example").ask("GET", path, "", "").status;
        assert_eq!((get("/metrics"), get("/livez")), (421, 200));
    }
}

#[test]
fn a_command_does_not_dial_an_https_url_in_plaintext() {
    let cluster = Cluster::start_open(Open::OwnSecurity, 1, &[]);
    let url = format!("https://{}", cluster.endpoint(0));
    assert!(Cli::at(&url).fail(&["put", "k", "v"]).contains("give --cacert"));
    let configured = Cli::default().with_environment([("PONTOON_ENDPOINTS", &url)]);
    assert!(configured.fail(&["put", "k", "v"]).contains("give --cacert"));
}
