//! The memory and slot limits of `docs/src/limits.md`. Each test asks for several times the limit under a [`MemoryCap`].

use std::io::Write as _;

use pontoon_harness::{
    Cluster, Connection, PATIENCE, addressed, free_ports, get_request, page, put_request, retry,
};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    LeaseGrantRequest, RangeRequest, RequestOp, SnapshotRequest, TxnRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use pontoon_proto::v3electionpb::election_client::ElectionClient;
use pontoon_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use pontoon_proto::v3lockpb::LockRequest;
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::transport::Channel;

use super::cap::MemoryCap;
use super::raw::{RawClient, message};
use super::{
    LARGE_VALUE_BYTES, POOL_CAP_MIB, PUT, WATCH, assert_all_served, assert_served, single_store,
    single_store_with, websocket,
};

/// With this flag, the store's three memory pools for responses total 45 MiB.
const SMALL_POOLS: [&str; 2] = ["--answers-bytes-max", "16MiB"];
const SMALL_POOLS_CAP_MIB: u64 = 160;

fn metric(cluster: &Cluster, name: &str) -> u64 {
    let (_, page) = page(&cluster.endpoint(0), "/metrics").expect("a scrape");
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    value.unwrap_or_else(|| panic!("no {name} in {page}")) as u64
}

async fn await_metric(cluster: &Cluster, name: &str, at_least: u64) {
    retry(name, || async {
        let value = metric(cluster, name);
        if value >= at_least { Ok(()) } else { Err(format!("{value} of {at_least}")) }
    })
    .await;
}

/// Returns a request to watch all keys from revision 3, the first one after the setup writes of
/// [`single_store`].
fn watch_history() -> WatchRequest {
    let (key, range_end) = (vec![0].into(), vec![0].into());
    let create = WatchCreateRequest { key, range_end, start_revision: 3, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Opens a watch, and reads it up to a value of [`LARGE_VALUE_BYTES`].
async fn read_large_event(channel: Channel, keyspace: &str) -> Streaming<WatchResponse> {
    let requests = addressed(tokio_stream::once(watch_history()).chain(tokio_stream::pending()), keyspace);
    let mut responses = WatchClient::new(channel).watch(requests).await.expect("a stream").into_inner();
    loop {
        let response =
            tokio::time::timeout(PATIENCE, responses.message()).await.expect("the watcher is blocked");
        let events = response.expect("goes on").expect("a response").events;
        if events.into_iter().filter_map(|event| event.kv).any(|kv| kv.value.len() == LARGE_VALUE_BYTES) {
            return responses;
        }
    }
}

/// Makes the caller the leader of the election `e`, with a large value.
async fn campaign(channel: Channel) {
    let request = CampaignRequest { name: "e".into(), lease: 0, value: vec![7; LARGE_VALUE_BYTES].into() };
    ElectionClient::new(channel).campaign(request).await.expect("leads");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_headers_and_declared_lengths_count_against_the_limits() {
    let cluster = single_store().await;
    let (cap, mut client) =
        (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), RawClient::connect(&cluster.endpoint(0)));
    for _ in 0..1_000 {
        let stream = client.open(WATCH, "default");
        client.send(stream, &[0, 0, 0x1f, 0, 0, 10]);
    }
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"request_bytes\"}", 900).await;
    let padding = "x".repeat(15_000);
    for _ in 0..12 {
        for _ in 0..500 {
            client.open_with("POST", PUT, &[("content-type", "application/grpc"), ("padding", &padding)]);
        }
        client.sync();
    }
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"requests\"}", 1).await;
    cap.check();
    assert_all_served(&cluster, LARGE_VALUE_BYTES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_json_requests_hold_bounded_memory() {
    let cluster = single_store().await;
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4000000\r\n\r\n";
    let (cap, text) = (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), head.to_owned() + &" ".repeat(3_000_000));
    let mut sockets: Vec<_> = (0..200).map(|_| Connection::open(cluster.stores[0].client)).collect();
    for socket in &mut sockets {
        // The write fails when the store rejects the request and closes the connection.
        let _ = socket.reader.get_mut().write_all(text.as_bytes());
    }
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"request_bytes\"}", 100).await;
    assert_served(cluster.channel(0).await, "other", LARGE_VALUE_BYTES).await;
    cap.check();
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_large_responses_of_reads_and_writes_hold_bounded_memory() {
    let cluster = single_store_with(&SMALL_POOLS).await;
    for keyspace in ["default", "other"] {
        assert_served(cluster.channel(0).await, keyspace, LARGE_VALUE_BYTES).await;
    }
    let put = put_request("small", [7]);
    let success = [Op::RequestPut(put), Op::RequestRange(get_request("k"))]
        .map(|op| RequestOp { request: Some(op) })
        .into();
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let (cap, mut client) =
        (MemoryCap::new(&cluster, 0, SMALL_POOLS_CAP_MIB), RawClient::connect(&cluster.endpoint(0)));
    for _ in 0..200 {
        client.call("/etcdserverpb.KV/Range", "default", &get_request("k"));
        client.call("/etcdserverpb.KV/Txn", "default", &txn);
    }
    client.await_responses();
    cap.check();
    for pool in ["large_response_bytes", "write_response_bytes"] {
        assert!(
            metric(&cluster, &format!("pontoon_admission_rejected_total{{pool=\"{pool}\"}}")) > 100,
            "{pool}"
        );
    }
    for keyspace in ["default", "other"] {
        cluster
            .kv(0)
            .await
            .range(addressed(get_request("k"), keyspace))
            .await
            .expect("another client is served");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_range_streams_of_large_values_hold_bounded_memory() {
    let cluster = single_store_with(&SMALL_POOLS).await;
    assert_served(cluster.channel(0).await, "default", LARGE_VALUE_BYTES).await;
    let (cap, mut client) =
        (MemoryCap::new(&cluster, 0, POOL_CAP_MIB), RawClient::connect(&cluster.endpoint(0)));
    for _ in 0..400 {
        client.call("/etcdserverpb.KV/RangeStream", "default", &get_request("k"));
    }
    retry("most streams are rejected", || async {
        let rejected =
            |pool| metric(&cluster, &format!("pontoon_admission_rejected_total{{pool=\"{pool}\"}}"));
        let rejected = rejected("response_bytes") + rejected("large_response_bytes");
        if rejected >= 300 { Ok(()) } else { Err(format!("only {rejected}")) }
    })
    .await;
    cap.check();
    let mut parts = cluster.kv(0).await.range_stream(get_request("k")).await.expect("a stream").into_inner();
    let part = parts.message().await.expect("another client is served").and_then(|part| part.range_response);
    assert_eq!(part.expect("a part").kvs[0].value.len(), LARGE_VALUE_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_of_a_large_revision_hold_bounded_memory() {
    let cluster = single_store_with(&SMALL_POOLS).await;
    for keyspace in ["default", "other"] {
        assert_served(cluster.channel(0).await, keyspace, LARGE_VALUE_BYTES).await;
    }
    let (cap, mut client) =
        (MemoryCap::new(&cluster, 0, SMALL_POOLS_CAP_MIB), RawClient::connect(&cluster.endpoint(0)));
    for _ in 0..400 {
        client.call(WATCH, "default", &watch_history());
    }
    await_metric(&cluster, "pontoon_admission_delayed_total{pool=\"large_response_bytes\"}", 390).await;
    cap.check();
    for keyspace in ["default", "other"] {
        read_large_event(cluster.channel(0).await, keyspace).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watchers_observers_and_lock_waiters_keep_no_copy_of_a_large_value() {
    let cluster = single_store().await;
    let channel = cluster.channel(0).await;
    campaign(channel.clone()).await;
    let (cap, mut streams) = (MemoryCap::new(&cluster, 0, 96), Vec::new());
    for _ in 0..100 {
        let observer = ElectionClient::new(channel.clone()).observe(LeaderRequest { name: "e".into() }).await;
        let mut observer = observer.expect("a stream").into_inner();
        observer.message().await.expect("goes on").expect("the leader");
        streams.push((observer, read_large_event(channel.clone(), "default").await));
    }
    // Lock calls with the same lease share one entry in the wait queue. All 200 therefore wait directly behind
    // the election's leader, whose key has the large value.
    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    LeaseClient::new(channel).lease_grant(grant).await.expect("a lease");
    let (entries, mut client) =
        (metric(&cluster, "pontoon_log_entries_total"), RawClient::connect(&cluster.endpoint(0)));
    for _ in 0..200 {
        client.call("/v3lockpb.Lock/Lock", "default", &LockRequest { name: "e".into(), lease: 7 });
    }
    await_metric(&cluster, "pontoon_log_entries_total", entries + 200).await;
    assert_all_served(&cluster, 1).await;
    cap.check();
}

/// Fills `stream_bytes` with unread small events. A lagging watcher must then hold its page in `large_response_bytes`, which has a
/// timeout.
async fn fill_stream_pool(cluster: &Cluster) -> [RawClient; 4] {
    let create = WatchCreateRequest { key: "z".into(), ..WatchCreateRequest::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // Each client gets only a share of the pool.
    let mut clients = [(); 4].map(|()| RawClient::connect(&cluster.endpoint(0)));
    for client in &mut clients {
        client.call(WATCH, "default", &watch);
    }
    await_metric(cluster, "pontoon_admission_used{pool=\"watchers\"}", 4).await;
    let mut kv = cluster.kv(0).await;
    for _ in 0..60 {
        kv.put(put_request("z", vec![7; 30_000])).await.expect("writes");
    }
    await_metric(cluster, "pontoon_admission_used{pool=\"stream_bytes\"}", 3 << 20).await;
    clients
}

/// This test takes 30 s, which is the timeout for a client to read a response.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_readers_lose_their_memory_on_every_protocol() {
    let cluster = single_store_with(&SMALL_POOLS).await;
    let mut kv = KvClient::new(cluster.channel(0).await).max_decoding_message_size(usize::MAX);
    for n in 10..43 {
        let put = put_request(&format!("k{n}"), vec![7; 500_000]);
        retry("a put", || async { kv.clone().put(put.clone()).await.map_err(|status| status.to_string()) })
            .await;
    }
    let _watchers = fill_stream_pool(&cluster).await;
    // Each response is larger than the buffers of its socket.
    let watch = r#"{"create_request":{"key":"AA==","range_end":"AA==","start_revision":3}}"#;
    let list = r#"{"key":"AA==","range_end":"AA==","limit":16}"#;
    let _websockets = [("/v3/watch", watch), ("/v3/kv/range", list)].map(|(path, text)| {
        let mut socket = websocket(&cluster, path, text.len());
        socket.write(text);
        socket
    });
    let mut http = Connection::open(cluster.stores[0].client);
    http.send("POST", "/v3/watch", "", watch);
    let mut grpc = RawClient::connect(&cluster.endpoint(0));
    let stream = grpc.open(WATCH, "default");
    grpc.send(stream, &message(&watch_history()));
    await_metric(&cluster, "pontoon_admission_used{pool=\"large_response_bytes\"}", 10 << 20).await;

    // This range request needs all the response memory that its keyspace may use, so it competes with the
    // stalled readers. Each attempt waits up to 5 s for that memory.
    let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..RangeRequest::default() };
    let attempts = tokio::spawn(async move {
        loop {
            let _ = kv.range(all.clone()).await;
        }
    });
    await_metric(&cluster, "pontoon_send_timeouts_total", 4).await;
    attempts.abort();
    while !grpc.reset.contains_key(&stream) {
        grpc.read();
    }
    retry("the memory is free", || async {
        let used = metric(&cluster, "pontoon_admission_used{pool=\"large_response_bytes\"}");
        if used == 0 { Ok(()) } else { Err(format!("{used} bytes")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_pages_hold_bounded_memory_on_the_client_and_metrics_listeners() {
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let cluster = single_store_with(&["--metrics-listen", &metrics]).await;
    let cap = MemoryCap::new(&cluster, 0, POOL_CAP_MIB);
    let flood = |endpoint: &str, path, batches| {
        let mut client = RawClient::connect(endpoint);
        for _ in 0..batches {
            (0..1_000).for_each(|_| _ = client.open_with("GET", path, &[]));
            client.await_responses();
        }
        client
    };
    let scraper = flood(&metrics, "/metrics", 1);
    assert_eq!(scraper.reset.len(), 1_000 - 16);
    // A GET of this POST-only path returns an error without taking one of the slots for concurrent requests.
    // Only the limit on response memory bounds these unread errors.
    let clients = [(); 2].map(|()| flood(&cluster.endpoint(0), "/v3/kv/range", 10));
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"response_bytes\"}", 1).await;
    cap.check();
    assert_eq!(page(&metrics, "/metrics").expect("a scrape").0, 200);
    assert_all_served(&cluster, 1).await;
    drop(clients);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_restores_of_one_keyspace_leave_a_snapshot_slot_for_others() {
    let cluster = single_store().await;
    let mut client = RawClient::connect(&cluster.endpoint(0));
    (0..6).for_each(|_| _ = client.open("/pontoon.v1.Restore/Fill", "default"));
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"snapshots\"}", 2).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel(0).await);
    maintenance.snapshot(addressed(SnapshotRequest {}, "other")).await.expect("another keyspace is served");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_for_etcdctl_queues_until_a_slot_is_free() {
    let cluster = single_store().await;
    let mut client = RawClient::connect(&cluster.endpoint(0));
    (0..5).for_each(|_| _ = client.open("/pontoon.v1.Restore/Fill", "default"));
    await_metric(&cluster, "pontoon_admission_rejected_total{pool=\"snapshots\"}", 1).await;
    let mut maintenance = MaintenanceClient::new(cluster.channel(0).await);
    let queued = tokio::spawn(async move { maintenance.snapshot(SnapshotRequest {}).await });
    await_metric(&cluster, "pontoon_admission_delayed_total{pool=\"snapshots\"}", 1).await;
    drop(client);
    let mut stream = queued.await.expect("no panic").expect("it gets the free slot").into_inner();
    assert!(stream.message().await.expect("a chunk").is_some());
}
