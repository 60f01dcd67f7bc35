//! One client must not block others. In each test a client holds all it can get, and a second client must still be served.

pub(crate) mod cap;
mod container;
mod early_responses;
mod memory;
pub(crate) mod raw;

use std::io::{Read as _, Write as _};

use pontoon_harness::{
    Cluster, Connection, Open, PATIENCE, addressed, json, pontoon, pontoon_at, put_request, retry,
};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest,
};
use tonic::transport::Channel;

use self::cap::MemoryCap;
use self::raw::{RawClient, STREAM_WINDOW_BYTES, message};

const PUT: &str = "/etcdserverpb.KV/Put";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const LARGE_VALUE_BYTES: usize = 1_500_000;

/// The memory growth allowed for the store in a test that fills one of its 256 MiB memory pools. It includes a
/// margin for allocator overhead.
const POOL_CAP_MIB: u64 = 384;

fn watch_request() -> WatchRequest {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Puts a value. Only a timeout of a busy machine is retried: a rejection or a hang fails the test.
async fn assert_served(channel: Channel, keyspace: &str, bytes: usize) {
    retry("a put of the second client", || async {
        let mut kv = KvClient::new(channel.clone());
        let put =
            tokio::time::timeout(PATIENCE, kv.put(addressed(put_request("k", vec![7; bytes]), keyspace)));
        match put.await.expect("the second client is blocked") {
            Err(status) if status.code() == tonic::Code::ResourceExhausted => panic!("rejected: {status}"),
            result => result.map(drop).map_err(|status| status.to_string()),
        }
    })
    .await;
}

/// Starts one store with the keyspaces `default` and `other`.
async fn single_store() -> Cluster {
    single_store_with(&["--request-slots=50000"]).await
}

async fn single_store_with(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_open(Open::Plaintext, 1, flags);
    cluster.leader(&[0]).await;
    json(&cluster, &["keyspace", "create", "other"]);
    for keyspace in ["default", "other"] {
        assert_served(cluster.channel(0).await, keyspace, 1).await;
    }
    cluster
}

/// Checks that a new client of either keyspace, a probe and an operator are served.
async fn assert_all_served(cluster: &Cluster, bytes: usize) {
    for keyspace in ["default", "other"] {
        assert_served(cluster.channel(0).await, keyspace, bytes).await;
    }
    assert_eq!(Connection::open(cluster.stores[0].client).ask("GET", "/livez", "", "").status, 200);
    let (code, _, error) = pontoon(cluster, &["keyspace", "list"]);
    assert_eq!(code, Some(0), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_without_bodies_leave_slots_for_others_and_time_out() {
    let cluster = single_store().await;
    // The store may grow by 300 MiB, which allows for 50,000 pending requests of at most 6 KiB each.
    let cap = MemoryCap::new(&cluster, 0, 300);
    let mut clients: Vec<_> = (0..6).map(|_| RawClient::connect(&cluster.endpoint(0))).collect();
    for client in &mut clients {
        for _ in 0..10 {
            (0..1_000).for_each(|_| _ = client.open(PUT, "default"));
            client.sync();
        }
    }
    assert_all_served(&cluster, 1).await;
    cap.check();
    assert!(!clients[5].responded.is_empty(), "the last connection exceeded its share");
    clients.truncate(1);
    while clients[0].responded.len() < 10_000 {
        clients[0].read();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_puts_without_end_stream_hold_bounded_memory() {
    let cluster = single_store().await;
    let (cap, put) =
        (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), message(&put_request("k", vec![7; LARGE_VALUE_BYTES])));
    let mut clients: Vec<_> = (0..4).map(|_| RawClient::connect(&cluster.endpoint(0))).collect();
    for client in &mut clients {
        for _ in 0..100 {
            let stream = client.open(PUT, "default");
            client.send(stream, &put);
        }
        client.sync();
    }
    cap.check();
    assert_all_served(&cluster, LARGE_VALUE_BYTES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_small_responses_hold_bounded_memory() {
    let cluster = single_store().await;
    assert_served(cluster.channel(0).await, "default", 60_000).await;
    let range = message(&RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() });
    let (cap, mut client) =
        (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), RawClient::connect(&cluster.endpoint(0)));
    for round in 1..=90 {
        for _ in 0..100 {
            let stream = client.open("/etcdserverpb.KV/Range", "default");
            client.send(stream, &range);
            client.end(stream);
        }
        while client.responded.len() < round * 100 {
            client.read();
        }
    }
    cap.check();
    assert_all_served(&cluster, 1).await;
    assert_eq!(cluster.range(0, "k", false).await.kvs.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_streams_do_not_block_their_connection() {
    let cluster = single_store().await;
    let mut client = RawClient::connect(&cluster.endpoint(0));
    // The store stops reading a keep-alive stream whose responses it cannot send.
    let renewal = message(&LeaseKeepAliveRequest { id: 1 });
    let renewals = renewal.repeat(STREAM_WINDOW_BYTES / renewal.len() / 2);
    for _ in 0..12 {
        let stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", "default");
        client.send(stream, &renewal.repeat(10));
        while !client.responded.contains(&stream) {
            client.read();
        }
        client.send(stream, &renewals);
    }
    let put = client.open(PUT, "other");
    client.send(put, &message(&put_request("k", vec![7; LARGE_VALUE_BYTES])));
    client.end(put);
    while !client.responded.contains(&put) {
        client.read();
    }
    assert!(client.reset.is_empty(), "{:?}", client.reset);
    let range = addressed(RangeRequest { key: "k".into(), ..RangeRequest::default() }, "other");
    let found = cluster.kv(0).await.range(range).await.expect("reads").into_inner();
    assert_eq!(found.kvs[0].value.len(), LARGE_VALUE_BYTES);
}

/// Opens a WebSocket, and sends the header of a text frame of `length`.
fn websocket(cluster: &Cluster, path: &str, length: usize) -> Connection {
    let mut socket = Connection::open(cluster.stores[0].client);
    let headers = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    socket.write(&format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"));
    assert_eq!(socket.answer(0).status, 101);
    begin_text(&mut socket, length);
    socket.reader.get_ref().set_write_timeout(Some(PATIENCE)).expect("a socket");
    socket
}

/// Sends the header of a text frame of `length`. The mask is zero.
fn begin_text(socket: &mut Connection, length: usize) {
    let length = match (u8::try_from(length), u16::try_from(length)) {
        (Ok(short @ ..126), _) => vec![0x80 | short],
        (_, Ok(medium)) => [&[0x80 | 126][..], &medium.to_be_bytes()].concat(),
        _ => [&[0x80 | 127][..], &(length as u64).to_be_bytes()].concat(),
    };
    socket.reader.get_mut().write_all(&[&[0x81][..], &length, &[0; 4]].concat()).expect("writes");
}

fn read_text(socket: &mut Connection) -> String {
    let mut head = [0; 2];
    socket.reader.read_exact(&mut head).expect("a frame");
    let mut length = [0, head[1]];
    if head[1] == 126 {
        socket.reader.read_exact(&mut length).expect("a length");
    }
    let mut text = vec![0; usize::from(u16::from_be_bytes(length))];
    socket.reader.read_exact(&mut text).expect("a complete frame");
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_messages_of_many_requests_do_not_block_others() {
    let cluster = single_store().await;
    let (many, create) = ("{}".repeat(4_000), r#"{"create_request":{"key":"eA=="}}"#);
    let mut sockets: Vec<_> = (0..2).map(|_| websocket(&cluster, "/v3/watch", many.len())).collect();
    for socket in &mut sockets {
        socket.write(&many);
        for text in [many.as_str(); 9].into_iter().chain([create]) {
            begin_text(socket, text.len());
            socket.write(text);
        }
    }
    assert_all_served(&cluster, 1).await;
    for socket in &mut sockets {
        assert!(read_text(socket).contains(r#""created":true"#));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_websocket_messages_hold_bounded_memory() {
    let cluster = single_store().await;
    let (cap, text) =
        (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), format!(r#"{{"value":"{}"#, "A".repeat(3_000_000)));
    let mut sockets = Vec::new();
    for _ in 0..200 {
        let mut socket = websocket(&cluster, "/v3/kv/put", text.len() + 2);
        // The write fails when the store rejects the request and closes the connection.
        let _ = socket.reader.get_mut().write_all(text.as_bytes());
        sockets.push(socket);
    }
    cap.check();
    assert_all_served(&cluster, 1).await;
    assert_served(cluster.channel(0).await, "other", LARGE_VALUE_BYTES).await;

    let put = r#"{"key":"eA==","value":"eA=="}"#;
    let mut socket = websocket(&cluster, "/v3/kv/put", put.len());
    socket.write(put);
    assert!(read_text(&mut socket).contains("revision"), "a unary call ends with its first message");
}

/// Starts four stores and creates keyspaces. Returns the cluster, one store, and the names of two keyspaces
/// of which that store has no replica, so that it must forward their calls.
async fn forwarding_store() -> (Cluster, usize, [String; 2]) {
    let cluster = Cluster::start_open(Open::Plaintext, 4, &[]);
    cluster.leader(&[0, 1, 2, 3]).await;
    let mut ids = Vec::new();
    for i in 0..4 {
        let (_, identity, error) = pontoon_at(&cluster, i, &["sid", "--output", "json"]);
        let status: serde_json::Value = serde_json::from_str(&identity).expect(&error);
        ids.push(status["store"].as_str().expect("an id").to_owned());
    }
    let mut absent: [Option<String>; 4] = Default::default();
    for name in (0..5).map(|n| format!("t{n}")) {
        json(&cluster, &["keyspace", "create", &name]);
        let replicas = json(&cluster, &["keyspace", "describe", &name])["replicas"].to_string();
        let store = ids.iter().position(|id| !replicas.contains(id)).expect("three replicas on four stores");
        if let Some(first) = absent[store].replace(name.clone()) {
            return (cluster, store, [first, name]);
        }
    }
    unreachable!("two of five keyspaces lack the same store")
}

async fn assert_lease_is_renewed(channel: Channel, keyspace: &str) {
    retry("a renewal", || async {
        let renew = async {
            let mut leases = LeaseClient::new(channel.clone());
            let lease =
                leases.lease_grant(addressed(LeaseGrantRequest { ttl: 600, id: 0 }, keyspace)).await?;
            let renewals = tokio_stream::once(LeaseKeepAliveRequest { id: lease.into_inner().id });
            leases.lease_keep_alive(addressed(renewals, keyspace)).await?.into_inner().message().await
        };
        let renewed = tokio::time::timeout(PATIENCE, renew).await.expect("the second client is blocked");
        let renewed = renewed.map_err(|status| status.to_string())?.expect("a response");
        assert_eq!(renewed.ttl, 600);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_forwarded_watches_do_not_block_other_forwarded_calls() {
    let (cluster, store, [stalled, other]) = forwarding_store().await;
    assert_served(cluster.channel(store).await, &stalled, 1).await;
    let cap = MemoryCap::new(&cluster, store, 64);
    let mut client = RawClient::connect(&cluster.endpoint(store));
    for _ in 0..6 {
        let stream = client.open(WATCH, &stalled);
        client.send(stream, &message(&watch_request()));
        while !client.responded.contains(&stream) {
            client.read();
        }
    }
    for _ in 0..30 {
        assert_served(cluster.channel(store).await, &stalled, 100_000).await;
    }
    cap.check();
    assert_served(cluster.channel(store).await, &other, 1).await;
    assert_lease_is_renewed(cluster.channel(store).await, &other).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_forwarded_responses_hold_bounded_memory() {
    let (cluster, store, [greedy, other]) = forwarding_store().await;
    for keyspace in [&greedy, &other] {
        assert_served(cluster.channel(store).await, keyspace, 1_400_000).await;
    }
    let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    let (cap, mut client) =
        (MemoryCap::new(&cluster, store, POOL_CAP_MIB), RawClient::connect(&cluster.endpoint(store)));
    for _ in 0..20 {
        (0..50).for_each(|_| client.call("/etcdserverpb.KV/Range", &greedy, &get));
        client.await_responses();
    }
    let read = cluster.kv(store).await.range(addressed(get, &other)).await.expect("another tenant is served");
    assert_eq!(read.into_inner().kvs[0].value.len(), 1_400_000);
    cap.check();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_forwarded_streams_do_not_use_up_the_connection_to_another_store() {
    let (cluster, store, [idle, other]) = forwarding_store().await;
    assert_served(cluster.channel(store).await, &idle, 1).await;
    let mut client = RawClient::connect(&cluster.endpoint(store));
    // On a busy machine the keep-alive between the stores can expire and end streams. The client replaces them.
    let mut opened = 0;
    while opened - client.reset.len() < 10_000 {
        assert!(opened < 100_000, "the streams do not stay open");
        for _ in 0..(10_000 + client.reset.len() - opened).min(500) {
            client.open(WATCH, &idle);
            opened += 1;
        }
        while client.responded.len() < opened {
            client.read();
        }
    }
    assert_served(cluster.channel(store).await, &idle, 1).await;
    assert_lease_is_renewed(cluster.channel(store).await, &other).await;
}
