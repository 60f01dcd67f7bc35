//! The web console's read API on real stores. `crates/console/tests/browser` tests the pages.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use pontoon_harness::{Cluster, Open, addressed, free_ports, retry};
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{PutRequest, SnapshotRequest};
use serde_json::Value;

/// Enough puts to exceed what a store sends to a client that does not read.
const PUTS: usize = 40;
const VALUE_BYTES: usize = 200_000;

/// Starts a single store with the console, and returns the console's port.
pub(crate) fn cluster() -> (Cluster, u16) {
    let port = free_ports(1)[0];
    (Cluster::start_open(Open::Plaintext, 1, &["--metrics-listen", &format!("127.0.0.1:{port}")]), port)
}

/// Sends a GET request to the console's API. Returns the status and the body.
pub(crate) fn ask(port: u16, question: &str, token: &str) -> (u16, Value) {
    send(port, &format!("GET /console/api/{question}"), token, "x-pontoon-console: 1\r\n", "")
}

/// Sends a request. Each line of `headers` ends with CRLF.
pub(crate) fn send(port: u16, target: &str, token: &str, headers: &str, body: &str) -> (u16, Value) {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("connects");
    let login = if token.is_empty() { String::new() } else { format!("authorization: Bearer {token}\r\n") };
    let request = format!(
        "{target} HTTP/1.0\r\nhost: 127.0.0.1:{port}\r\ncontent-length: {}\r\n{headers}{login}\r\n{body}",
        body.len()
    );
    socket.write_all(request.as_bytes()).expect("writes");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("reads");
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer");
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
    (status, serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {answer}")))
}

pub(crate) fn pontoon(cluster: &Cluster, token: &str, args: &[&str]) -> String {
    cluster.cli(0).with_timeout("20s").with_token(token).run(args)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_saved_is_shown_while_that_lasts() {
    let (cluster, port) = cluster();
    pontoon(&cluster, "", &["keyspace", "create", "tenant-a"]);
    let mut kv = cluster.kv(0).await;
    for n in 0..PUTS {
        let value = vec![b'v'; VALUE_BYTES].into();
        let put = PutRequest { key: format!("k{n}").into(), value, ..PutRequest::default() };
        kv.put(addressed(put, "tenant-a")).await.expect("written");
    }
    assert_eq!(ask(port, "moves", "").1["works"], Value::Array(Vec::new()));
    let mut client = MaintenanceClient::new(cluster.channel(0).await);
    let saving = client.snapshot(addressed(SnapshotRequest {}, "tenant-a")).await.expect("begins");
    let work = retry("the work", || async {
        let (_, found) = ask(port, "moves", "");
        let work = found["works"][0].clone();
        if work["done"].as_u64() > Some(0) { Ok(work) } else { Err(found.to_string()) }
    })
    .await;
    assert_eq!(
        (&work["kind"], &work["keyspace"], &work["unit"]),
        (&"save".into(), &"tenant-a".into(), &"bytes".into())
    );
    let (done, total) = (work["done"].as_u64(), work["total"].as_u64());
    assert!(done < total && total > Some((PUTS * VALUE_BYTES) as u64), "{work}");
    drop(saving);
    retry("its end", || async {
        let (_, found) = ask(port, "moves", "");
        if found["works"] == Value::Array(Vec::new()) { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_finds_its_keyspaces_and_nothing_else() {
    let (cluster, port) = cluster();
    pontoon(&cluster, "", &["keyspace", "create", "tenant-a", "--storage", "8MiB"]);
    pontoon(&cluster, "", &["keyspace", "create", "tenant-b"]);
    let token = |name: &str, role: &[&str]| {
        let shown = pontoon(&cluster, "", &[&["operator", "add", name][..], role].concat());
        shown.lines().last().expect("a token").to_owned()
    };
    let owner = token("tess", &["--role=owner", "--owns=tenant-a"]);
    let admin = token("ann", &["--role=admin"]);

    assert_eq!(ask(port, "session", "").1["login"], "needed");
    assert_eq!(ask(port, "session", &admin).1["owner"], false);
    let (_, session) = ask(port, "session", &owner);
    assert_eq!((&session["login"], &session["owner"]), (&"given".into(), &true.into()));
    let (_, all) = ask(port, "keyspaces?search=tenant", &admin);
    assert_eq!(all["matched"], 2, "{all}");
    let own = retry("its figures", || async {
        let (_, own) = ask(port, "keyspaces", &owner);
        if own["rows"][0]["state"] == "well" { Ok(own) } else { Err(own.to_string()) }
    })
    .await;
    assert_eq!((&own["total"], &own["rows"][0]["name"]), (&1.into(), &"tenant-a".into()));
    assert_eq!(own["rows"][0]["quota"], 8 << 20, "its own");
    let (status, one) = ask(port, "keyspace?keyspace=tenant-a", &owner);
    assert_eq!((status, &one["severity"], &one["quota"]), (200, &Value::Null, &(8 << 20).into()), "{one}");
    assert_eq!(one["replicas"][0]["role"], "leader", "{one}");
    assert_eq!(ask(port, "keys?keyspace=tenant-a", &owner).0, 200);
    assert_eq!(ask(port, "moves", &owner).0, 200);
    for closed in ["keyspace?keyspace=tenant-b", "keys?keyspace=tenant-b"] {
        assert_eq!(ask(port, closed, &owner).0, 404, "{closed}");
    }
    for closed in ["overview", "links", "latencies"] {
        assert_eq!(ask(port, closed, &owner).0, 403, "{closed}");
    }
    assert!(pontoon(&cluster, &owner, &["explain", "tenant-a"]).starts_with("tenant-a takes writes"));
}
