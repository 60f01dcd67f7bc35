//! The JSON gateway, as programs without gRPC use it.
//!
//! `answers.txt` has requests for each path, with the responses of etcd 3.5.30. `cargo test` sends the requests to a Pontoon
//! store and compares the responses. With that etcd on the `PATH`:
//!
//!     PONTOON_GATEWAY=record cargo test -p pontoon-e2e gateway::answers   # records its responses

mod permissions;
mod table;
mod websocket;

use std::collections::HashMap;
use std::path::Path;

use pontoon_harness::{Answer, Cluster, Connection, Etcd, Open, case};
use serde_json::Value;

use table::{Case, Part};

/// Logs in through the gateway, and returns the user's token.
fn log_in(port: u16, host: Option<&str>, user: &str) -> String {
    let password = if user == "root" { "x" } else { "y" };
    let body = format!(r#"{{"name":"{user}","password":"{password}"}}"#);
    let mut connection = Connection::open(port);
    if let Some(host) = host {
        connection = connection.with_host(host);
    }
    let answer = connection.post("/v3/auth/authenticate", &body);
    let answer: Value = serde_json::from_str(&answer.body()).expect("JSON");
    answer["token"].as_str().unwrap_or("none").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_are_those_of_etcd() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/etcd/gateway/answers.txt");
    let mut parts = table::parse(&std::fs::read_to_string(&path).expect("the table"));
    let records = std::env::var("PONTOON_GATEWAY").is_ok_and(|mode| mode == "record");
    let (etcd, store) = if records {
        (Some(Etcd::start().await), None)
    } else {
        let store = Cluster::start_open(Open::Plaintext, 1, &["--cors=*"]);
        store.leader(&[0]).await;
        (None, Some(store))
    };
    let port = etcd
        .as_ref()
        .map(|e| e.port)
        .or_else(|| store.as_ref().map(|s| s.stores[0].client))
        .expect("a server");
    let mut tokens = HashMap::new();
    let (mut compared, mut wrong) = (0, Vec::new());
    for part in &mut parts {
        let Part::Case(case) = part else { continue };
        let case: &mut Case = case;
        if case.differs && records {
            continue;
        }
        let token = case
            .user
            .as_ref()
            .map(|user| tokens.entry(user.clone()).or_insert_with(|| log_in(port, None, user)).clone());
        let answer = table::play(port, None, case, token.as_deref());
        let now = table::shown(case, &answer);
        if records {
            case.recorded = now;
            continue;
        }
        compared += 1;
        assert_eq!(answer.header("access-control-allow-origin"), Some("*"), "{}", case.line);
        if !table::agree(&case.recorded, &now) {
            wrong.push(format!("{}\n  etcd: {}\n  now:  {now}", case.line, case.recorded));
        }
    }
    if records {
        let lines = parts.iter().map(|part| match part {
            Part::Verbatim(line) => format!("{line}\n"),
            Part::Case(case) => format!("> {}\n{}\n", case.line, case.recorded),
        });
        std::fs::write(&path, lines.collect::<String>()).expect("the table is written");
        return;
    }
    assert!(wrong.is_empty(), "{} of {compared} answers differ:\n\n{}", wrong.len(), wrong.join("\n"));
    assert!(compared >= 90, "only {compared} requests were compared");
}

const PUT: &str = r#"{"key":"Zm9v","value":"YmFy"}"#;
const GET: &str = r#"{"key":"Zm9v"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_follows_the_rules_of_http() {
    let store = Cluster::start_open(Open::Plaintext, 1, &[]);
    case!(a_watch_sends_each_message_as_one_chunk_and_stays_open(&store).await);
    case!(a_connection_serves_request_after_request_in_every_form_of_http(&store).await);
    case!(limits_and_deadlines_are_those_of_grpc(&store).await);
}

async fn a_watch_sends_each_message_as_one_chunk_and_stays_open(store: &Cluster) {
    store.leader(&[0]).await;
    let port = store.stores[0].client;
    let mut watch = Connection::open(port);
    // Two requests in one body make two watches.
    let body = r#"{"create_request":{"key":"Zm9v"}}{"create_request":{"key":"Zm9v","watch_id":7}}"#;
    watch.send("POST", "/v3/watch", "", body);
    let created = watch.answer(2);
    assert_eq!((created.status, created.header("content-type")), (200, Some("application/json")));
    let mut messages = created.parts;
    Connection::open(port).post("/v3/kv/put", PUT);
    messages.extend((0..2).filter_map(|_| watch.chunk()));
    for message in &messages {
        assert!(message.ends_with('\n') && message.matches('\n').count() == 1, "{message:?}");
        serde_json::from_str::<Value>(message).expect("one whole document");
    }
    let value = |text: &str| serde_json::from_str::<Value>(text).expect("JSON")["result"].clone();
    assert_eq!(value(&messages[0]).get("watch_id"), None, "the first has the id 0, which is left out");
    assert_eq!(value(&messages[1])["watch_id"], "7");
    assert_eq!(value(&messages[2])["events"][0]["kv"]["value"], "YmFy");
    assert!(watch.is_silent(), "the body has ended, and the watch has not");
    Connection::open(port).post("/v3/kv/deleterange", GET);
    let deleted = watch.chunk().expect("an event");
    assert_eq!(value(&deleted)["events"][0]["type"], "DELETE");
}

async fn a_connection_serves_request_after_request_in_every_form_of_http(store: &Cluster) {
    store.leader(&[0]).await;
    let mut connection = Connection::open(store.stores[0].client);
    assert_eq!(connection.post("/v3/kv/put", PUT).status, 200);
    assert_eq!(connection.post("/v3/kv/put", "nonsense").status, 400);
    assert_eq!(connection.post("/v3/kv/nothing", "{}").status, 404);
    let refused = connection.ask("GET", "/v3/kv/range", "", "");
    assert_eq!((refused.status, refused.header("allow")), (405, Some("POST")));
    assert_eq!(connection.ask("OPTIONS", "/anything", "", "").status, 200);
    let found = r#""value":"YmFy""#;

    // Requests as sent by curl, LuaSocket and programs that do not know the body's length.
    let form = "Content-Type: application/x-www-form-urlencoded\r\nConnection: TE\r\nTE: trailers\r\n";
    assert!(connection.ask("POST", "/v3/kv/range", form, GET).body().contains(found));
    let upgrade = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n";
    assert!(connection.ask("POST", "/v3/kv/range", upgrade, GET).body().contains(found));
    connection.write(
        "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n7\r\n{\"key\":\r\n",
    );
    connection.write("7\r\n\"Zm9v\"}\r\n0\r\n\r\n");
    assert!(connection.answer(usize::MAX).body().contains(found));
    connection.write(&format!(
        "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        GET.len()
    ));
    assert_eq!(connection.answer(usize::MAX).status, 100);
    connection.write(GET);
    assert!(connection.answer(usize::MAX).body().contains(found));

    // If a streaming call gets all its requests in one complete POST body, its response ends after the last
    // request is answered.
    connection.post("/v3/lease/grant", r#"{"TTL":60,"ID":777}"#);
    let renewed = connection.post("/v3/lease/keepalive", "{\"ID\":\"777\"}{\"ID\":777}\n{\"ID\":\"4242\"}");
    let ttls = renewed.body().lines().map(|line| line.contains(r#""TTL":"60""#)).collect::<Vec<_>>();
    assert_eq!(ttls, [true, true, false], "{renewed:?}");
    assert_eq!(connection.post("/v3/kv/range", GET).status, 200, "and the connection is used again");
}

async fn limits_and_deadlines_are_those_of_grpc(store: &Cluster) {
    store.leader(&[0]).await;
    let mut connection = Connection::open(store.stores[0].client);
    // `QUFB` is the base64 encoding of three bytes.
    let put = |bytes: usize| format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "QUFB".repeat(bytes / 3));
    let value = |body: &str| serde_json::from_str::<Value>(body).expect("JSON");
    assert_eq!(connection.post("/v3/kv/put", &put(1_500_000)).status, 200);
    let refused = connection.post("/v3/kv/put", &put(1_700_000));
    assert_eq!(
        (refused.status, value(&refused.body())["error"].clone()),
        (400, "etcdserver: request is too large".into())
    );
    let refused = connection.post("/v3/kv/put", &put(2_500_000));
    let refusal = value(&refused.body());
    assert_eq!((refused.status, refusal["code"].clone()), (429, 8.into()));
    assert!(
        refusal["message"].as_str().expect("text").contains("received message larger than max"),
        "{refusal}"
    );

    let mut connection = Connection::open(store.stores[0].client);
    connection.post("/v3/lock/lock", r#"{"name":"bA=="}"#);
    let late = connection.ask("POST", "/v3/lock/lock", "Grpc-Timeout: 100m\r\n", r#"{"name":"bA=="}"#);
    assert_eq!((late.status, value(&late.body())["code"].clone()), (504, 4.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_named_as_over_grpc() {
    let bound = pontoon_harness::free_ports(1)[0];
    let store = Cluster::start_open(
        Open::Plaintext,
        1,
        &["--listen-client", &format!("127.0.0.1:{bound}=tenant"), "--host-whitelist=*"],
    );
    store.leader(&[0]).await;
    store.cli(0).with_default_timeout().run(&["keyspace", "create", "tenant"]);
    let port = store.stores[0].client;
    let mut by_host = Connection::open(port).with_host("tenant.db.example:2379");
    assert_eq!(by_host.post("/v3/kv/put", PUT).status, 200);
    let mut plain = Connection::open(port);
    let has = |answer: Answer| answer.body().contains(r#""count":"1""#);
    assert!(!has(plain.post("/v3/kv/range", GET)));
    assert!(has(plain.ask("POST", "/v3/kv/range", "Grpc-Metadata-Pontoon-Keyspace: tenant\r\n", GET)));
    assert!(has(plain.ask("POST", "/v3/kv/range", "Pontoon-Keyspace: tenant\r\n", GET)));
    let both = "Pontoon-Keyspace: tenant\r\nGrpc-Metadata-Pontoon-Keyspace: default\r\n";
    let both = Connection::open(port).ask("POST", "/v3/kv/range", both, GET);
    assert!(both.status == 400 && both.body().contains("several keyspaces"), "{both:?}");
    assert!(has(Connection::open(bound).post("/v3/kv/range", GET)));
    let unknown = Connection::open(port).with_host("nobody.db.example").post("/v3/kv/range", GET);
    assert!(unknown.status == 404 && unknown.body().contains("there is no keyspace"), "{unknown:?}");
    let members = by_host.post("/v3/cluster/member/list", "{}").body();
    assert!(
        members.contains(r#""clientURLs":["http://tenant.db.example:"#),
        "who follows it stays there: {members}"
    );
}

/// Without a quorum a store still serves some requests, so that clients can find a working server.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_without_a_quorum_reports_that_and_serves_local_requests() {
    let mut cluster = Cluster::start_open(Open::Plaintext, 3, &[]);
    cluster.put(0, "foo", "bar").await;
    cluster.range(0, "foo", false).await;
    cluster.kill(1);
    cluster.kill(2);
    let mut connection = Connection::open(cluster.stores[0].client);
    let started = std::time::Instant::now();
    assert_eq!(connection.ask("GET", "/version", "", "").status, 200);
    assert_eq!(connection.post("/v3/cluster/member/list", "{}").status, 200);
    let local = connection.post("/v3/kv/range", r#"{"key":"Zm9v","serializable":true}"#);
    assert!(local.body().contains(r#""value":"YmFy""#), "{local:?}");
    let mut watch = Connection::open(cluster.stores[0].client);
    watch.send("POST", "/v3/watch", "", r#"{"create_request":{"key":"Zm9v"}}"#);
    assert!(watch.answer(1).body().contains(r#""created":true"#));
    assert!(started.elapsed() < pontoon_harness::PATIENCE / 10, "at once: {:?}", started.elapsed());
    let renewed = connection.post("/v3/lease/keepalive", r#"{"ID":"7"}"#);
    let answer: Value = serde_json::from_str(&renewed.body()).expect("JSON");
    assert_eq!(
        (renewed.status, answer["error"]["code"].clone(), answer["error"]["http_code"].clone()),
        (503, 14.into(), 503.into())
    );
    let read = connection.post("/v3/kv/range", GET);
    assert!(read.status == 503 && read.body().contains(r#""code":14"#), "{read:?}");
}
