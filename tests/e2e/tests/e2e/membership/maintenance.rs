//! Readiness, leadership and supervision while stores are replaced, lost or slow.

use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use pontoon_harness::{Cluster, PATIENCE, Process, addressed, free_ports, json, pontoon, program, retry};
use pontoon_proto::etcdserverpb::PutRequest;
use serde_json::Value;

fn create(cluster: &Cluster, count: usize) -> Vec<String> {
    let (names, file): (Vec<_>, _) = ((0..count).map(|n| format!("t{n}")).collect(), cluster.beside("names"));
    std::fs::write(&file, names.join("\n")).expect("writes");
    json(cluster, &["keyspace", "create", "--from", file.to_str().expect("UTF-8")]);
    names
}

async fn until_ok(cluster: &Cluster, store: usize, path: &str) {
    retry(path, || async {
        cluster.admin(store).page(path).and_then(|(code, body)| if code == 200 { Ok(()) } else { Err(body) })
    })
    .await;
}

fn list(value: &Value, field: &str) -> Vec<Value> {
    value[field].as_array().expect("a list").clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_store_may_stop_once_a_wiped_store_is_ready() {
    let mut cluster = Cluster::start(3, &["--initial-cluster-state", "auto", "--rebuild-after", "1s"]);
    let names = create(&cluster, 24);
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data_dir(1)).expect("removes");
    cluster.spawn(1);
    until_ok(&cluster, 1, "/readyz").await;
    cluster.kill(0);
    for name in &names {
        cluster.keys(2, name).put("k", "without n1").await;
    }
    let (_, metrics) = cluster.admin(1).page("/metrics").expect("responds");
    assert!(metrics.contains("\npontoon_restarts_total 0\n"), "a replacement is not a fatal error");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_stay_ready_without_a_registry_quorum_while_keyspaces_have_theirs() {
    let mut cluster = Cluster::start(4, &[]);
    create(&cluster, 8);
    until_ok(&cluster, 0, "/readyz").await;
    let stores = list(&json(&cluster, &["store", "list"]), "stores");
    let keyspaces = list(&json(&cluster, &["keyspace", "list"]), "keyspaces");
    let survives = |keyspace: &&Value| {
        let replicas = list(keyspace, "replicas");
        replicas.len() == 3 && stores[..2].iter().all(|store| replicas.contains(&store["store"]))
    };
    let survivor = keyspaces.iter().rfind(survives).expect("a keyspace on n1 and n2");
    let survivor = survivor["name"].as_str().expect("a name");
    cluster.keys(0, survivor).put("k", "before").await;
    cluster.kill(2);
    cluster.kill(3);
    cluster.keys(0, survivor).put("k", "after").await;
    for (store, path) in [(0, "/readyz"), (1, "/readyz"), (0, "/readyz/serving")] {
        until_ok(&cluster, store, path).await;
    }
    assert_ne!(pontoon(&cluster, &["store", "can-stop", "n2"]).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_slow_syncs_hands_its_leadership_over() {
    if !pontoon_testing::require_command(&["strace", "true"], "strace") {
        return;
    }
    let cluster = Cluster::start(3, &["--election-timeout", "5s"]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &cluster.pid(leader).to_string()]);
    strace.args(["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=400000"]);
    let _slow = Process::spawn(&mut strace).expect("strace is installed");
    retry("another leader", || async {
        let request = PutRequest { key: "k".into(), ..PutRequest::default() };
        cluster.kv(leader).await.put(addressed(request, "default")).await.map_err(|e| e.to_string())?;
        if cluster.leader(&[0, 1, 2]).await == leader { Err("it still leads".to_owned()) } else { Ok(()) }
    })
    .await;
}

#[test]
fn a_store_reports_readiness_to_systemd() {
    let (directory, ports) = (tempfile::tempdir().expect("a directory"), free_ports(2));
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("binds");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let mut serve = Command::new(program());
    serve.args(["serve", "--log=error", "--data-dir"]).arg(directory.path().join("data"));
    serve.arg(format!("--listen-client=127.0.0.1:{}", ports[0]));
    serve.arg(format!("--listen-peer=127.0.0.1:{}", ports[1]));
    let _store = Process::spawn(serve.env("NOTIFY_SOCKET", &path).stdout(Stdio::null())).expect("starts");
    let mut message = [0; 64];
    let length = socket.recv(&mut message).expect("a notification");
    assert_eq!(&message[..length], b"READY=1\n");
}
