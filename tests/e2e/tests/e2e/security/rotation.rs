//! `pontoon init --rotate-ca`, and the compose file's use of `pontoon init`.

use std::path::Path;
use std::process::Command;

use pontoon_harness::{Background, Cli, PATIENCE, program, repository, retry, text, three_ports};
use pontoon_proto::etcdserverpb::PutRequest;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_tls::{Certificate, ClientTls, ServerTls};
use tokio_stream::StreamExt as _;
use tonic::transport::Endpoint;

fn pair(dir: &Path, name: &str) -> Certificate {
    Certificate { chain: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) }
}

/// Loads the server and client TLS settings for one of a store's ports (client or peer) from the current
/// files.
fn load(dir: &Path, own: &str, ca: &str) -> (ServerTls, ClientTls) {
    let server = ServerTls::load(pair(dir, own), Some(dir.join(ca))).expect("usable files");
    (server, ClientTls::load(dir.join(ca), Some(pair(dir, own))).expect("usable files"))
}

async fn assert_handshake(server: &ServerTls, client: &ClientTls, host: &str) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let socket =
        tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connects");
    let mut accepted = pontoon_tls::accept(listener, Some(server.clone()));
    let _stream = client.connect(host, socket).await.expect("the client trusts the server");
    let accepted = tokio::time::timeout(PATIENCE, accepted.next()).await;
    assert!(matches!(accepted, Ok(Some(Ok(_)))), "the server trusts the client");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_misses_a_step_holds_up_the_rotation_and_the_restarts() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, stale) = (home.path().join("cluster"), home.path().join("stale-peer-ca.pem"));
    let init = Cli::default().with_flags(["init".into(), format!("--out-dir={}", dir.display())]);
    let stores = [1, 2, 3].map(|n| format!("n{n}=127.0.0.1:{}", three_ports()));
    init.run(&stores.each_ref().map(String::as_str));
    // n3 keeps its CA file for peers. The others read the files that `init` writes.
    std::fs::copy(dir.join("stores/n3/peer-ca.pem"), &stale).expect("copied");
    let mut running = ["n1", "n2", "n3"].map(|name| {
        let own = dir.join("stores").join(name);
        let ca = if name == "n3" { stale.clone() } else { own.join("peer-ca.pem") };
        let config = format!("--config={}", own.join("pontoon.toml").display());
        Background::start(&["serve", &config, &format!("--tls-peer-ca={}", ca.display())])
    });
    running.iter_mut().for_each(Background::wait_ready);
    let config = dir.join("admin/pontoon.toml");
    let admin = Cli::from_config(&config);
    let until_printed = async |args: &[&str], wanted: &str| {
        retry(wanted, || async {
            let printed = text(&admin.output(args).stdout);
            if printed.contains(wanted) { Ok(()) } else { Err(printed) }
        })
        .await;
    };
    until_printed(&["store", "can-stop", "n1"], "yes").await;

    init.run(&["--rotate-ca=trust"]);
    until_printed(&["status", "--problems"], "the CA file of n1 and n2 has 2 CAs").await;
    assert!(!admin.output(&["status", "--check"]).status.success());
    retry("the refusal of the next step", || async {
        let refusal = init.fail(&["--rotate-ca=switch", &format!("--config={}", config.display())]);
        if refusal.contains("files of `--rotate-ca trust`: n3;") { Ok(()) } else { Err(refusal) }
    })
    .await;

    // Without the admin's configuration the step cannot be checked. The open links hide the damage.
    assert!(text(&init.output(&["--rotate-ca=switch"]).stderr).contains("cannot check"));
    until_printed(&["store", "can-stop", "n1"], "n3 does not trust the peer certificate of n2").await;
    assert!(!admin.output(&["store", "permit", "n1"]).status.success());
    until_printed(&["store", "can-stop", "n3"], "yes").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cas_are_rotated_while_a_tenant_keeps_writing() {
    let (home, port) = (tempfile::tempdir().expect("a directory"), three_ports());
    let (dir, tenant) = (home.path().join("cluster"), home.path().join("tenant"));
    let init = Cli::default().with_flags([
        "init".into(),
        format!("--out-dir={}", dir.display()),
        format!("n1=127.0.0.1:{port}"),
    ]);
    init.run(&[]);
    let store = dir.join("stores/n1");
    let _running = Background::serve(&store.join("pontoon.toml"));
    let admin = Cli::from_config(&dir.join("admin/pontoon.toml"));
    admin.run(&["keyspace", "credentials", "tenant", "--create", &format!("--out-dir={}", tenant.display())]);
    // Each call makes a new connection.
    let put = async |tls: &ClientTls| {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("an address");
        let mut kv = KvClient::new(pontoon_tls::lazy_channel(&endpoint, Some(tls.clone())));
        kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.map(drop)
    };
    let sides = || [load(&store, "store", "ca.pem"), load(&store, "peer", "peer-ca.pem")];
    let old_admin = Certificate { chain: home.path().join("old.pem"), key: home.path().join("old.key") };
    std::fs::copy(dir.join("admin/admin.pem"), &old_admin.chain).expect("copied");
    std::fs::copy(dir.join("admin/admin.key"), &old_admin.key).expect("copied");

    assert!(init.fail(&["--rotate-ca=switch"]).contains("`--rotate-ca trust` first"));
    let mut tenant_tls = None;
    for step in ["trust", "switch", "finish"] {
        let before = sides();
        // Running a rotation step a second time changes no CA.
        for _ in 0..2 {
            init.run(&["--rotate-ca", step]);
        }
        // The stores get their new files one after the other, so old and new files must work together.
        for (before, after) in before.iter().zip(&sides()) {
            assert_handshake(&before.0, &after.1, "127.0.0.1").await;
            assert_handshake(&after.0, &before.1, "127.0.0.1").await;
        }
        // The tenant gets the new CA bundle after the first rotation step, and keeps its certificate.
        let bundle =
            || ClientTls::load(dir.join("admin/ca.pem"), Some(pair(&tenant, "client"))).expect("usable");
        put(tenant_tls.get_or_insert_with(bundle)).await.expect(step);
        if step == "trust" {
            assert!(init.fail(&["--rotate-ca=finish"]).contains("`--rotate-ca switch` first"));
        }
    }
    let old_admin = ClientTls::load(dir.join("admin/ca.pem"), Some(old_admin)).expect("usable files");
    retry("the store's reload", || async {
        put(tenant_tls.as_ref().expect("loaded")).await.expect("no downtime");
        let output = admin.output(&["keyspace", "list"]);
        let is_done = output.status.success() && put(&old_admin).await.is_err();
        is_done.then_some(()).ok_or_else(|| text(&output.stderr))
    })
    .await;
}

/// `.ci/check-compose` runs the file itself.
#[tokio::test(flavor = "multi_thread")]
async fn the_compose_files_init_runs_at_every_start_and_replaces_only_lost_files() {
    let compose = repository().join("deploy/compose.yaml");
    let compose = std::fs::read_to_string(compose).expect("the file");
    let args =
        compose.lines().find_map(|line| line.trim().strip_prefix("command: init ")).expect("the command");
    let home = tempfile::tempdir().expect("a directory");
    let init = || {
        let mut command = Command::new(program());
        command.arg("init").args(args.split(' ')).env("PONTOON_OUT_DIR", home.path()).output().expect("runs")
    };
    let read = |file: &str| std::fs::read_to_string(home.path().join(file)).expect(file);
    let files =
        || ["ca/ca.pem", "stores/n2/pontoon.toml", "stores/n1/store.pem", "admin/admin.key"].map(read);
    // Volumes are mounted before the first run.
    std::fs::create_dir_all(home.path().join("stores/n1")).expect("a directory");
    assert!(init().status.success());
    let first = files();
    assert!(init().status.success() && files() == first);

    std::fs::remove_dir_all(home.path().join("stores/n2")).expect("removed");
    assert!(init().status.success());
    assert_eq!(files()[..2], first[..2]);
    for name in ["n1", "n2", "n3"] {
        let (server, client) = load(&home.path().join("stores").join(name), "store", "ca.pem");
        for host in [name, "127.0.0.1", "localhost"] {
            assert_handshake(&server, &client, host).await;
        }
    }

    for lost in ["ca", "stores/n2"] {
        std::fs::remove_dir_all(home.path().join(lost)).expect("removed");
    }
    let refused = init();
    assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains("has lost its CAs"));
}
