//! Clients that open streams and do not read them: little data is queued for them, and other clients are not affected.

use crate::support;

use futures_util::future::join_all;
use pontoon_kv::{EngineOptions, EtcdServices, Limits};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::kv_server::Kv as _;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RangeStreamResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio_stream::StreamExt as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Streaming};

use support::Running;

/// The minimum size of the memory pool that all streams share.
const SHARED_BYTES: usize = 4 << 20;
const STREAMS: usize = 40;
const VALUES: i64 = 400;
const VALUE_BYTES: usize = 20_000;

async fn start() -> Running {
    let options = EngineOptions { answers_bytes_max: 1 << 20, ..EngineOptions::default() };
    Running::start_with_options(Limits::default(), &options).await
}

fn put(n: i64, bytes: usize) -> PutRequest {
    PutRequest { key: format!("k/{n:04}").into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() }
}

/// Watches all keys from a revision on, and reads only the confirmation.
async fn watch(channel: &Channel, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut watcher = client.watch(requests).await.unwrap().into_inner();
    assert!(watcher.message().await.unwrap().unwrap().created);
    watcher
}

/// Reads events up to revision `last`, or until the watcher is cancelled, and checks for gaps. Returns the bytes of their
/// values.
async fn hear(watcher: &mut Streaming<WatchResponse>, next: &mut i64, last: i64) -> usize {
    let mut bytes = 0;
    while *next <= last {
        let response = watcher.message().await.unwrap().unwrap();
        if response.canceled {
            assert!(response.compact_revision > 0, "{response:?}");
            break;
        }
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            assert_eq!(kv.mod_revision, *next);
            bytes += kv.value.len();
            *next += 1;
        }
    }
    bytes
}

/// The history is compacted before the clients start to read, so they get exactly the data that was queued for them.
async fn check_queued_data(from_the_start: bool) {
    let server = start().await;
    let mut kv = KvClient::new(server.channel().await);
    // Use HTTP/2 windows that are large enough for the streams not to block each other.
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    let endpoint = endpoint.initial_stream_window_size(65_535).initial_connection_window_size(64 << 20);
    let channel = endpoint.connect().await.unwrap();
    let mut stuck = Vec::new();
    for n in 0..VALUES {
        if n == 0 && !from_the_start {
            stuck = join_all((0..STREAMS).map(|_| watch(&channel, 2))).await;
        }
        kv.put(put(n, VALUE_BYTES)).await.unwrap();
    }
    if from_the_start {
        stuck = join_all((0..STREAMS).map(|_| watch(&channel, 2))).await;
    }

    let mut reader = watch(&server.channel().await, 2).await;
    let mut next = 2;
    hear(&mut reader, &mut next, VALUES + 1).await;
    for (n, bytes) in (0..).zip([10, 300_000, 10]) {
        kv.put(put(n, bytes)).await.unwrap();
        assert_eq!(hear(&mut reader, &mut next, VALUES + 2 + n).await, bytes);
    }

    kv.compact(CompactionRequest { revision: VALUES + 4, physical: true }).await.unwrap();
    let waited = stuck.iter_mut().map(|watcher| async {
        let mut next = 2;
        hear(watcher, &mut next, i64::MAX).await
    });
    let waited: usize = join_all(waited).await.into_iter().sum();
    let bytes_max = SHARED_BYTES + STREAMS * (300 << 10);
    assert!(waited <= bytes_max, "{waited} bytes waited for {STREAMS} clients");
}

#[tokio::test(flavor = "multi_thread")]
async fn little_data_is_queued_for_watchers_that_start_in_the_past() {
    check_queued_data(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn little_data_is_queued_for_watchers_that_fall_behind() {
    check_queued_data(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_come_in_small_parts_while_others_hold_the_memory() {
    let server = start().await;
    let mut kv = KvClient::new(server.channel().await);
    for n in 0..100 {
        kv.put(put(n, VALUE_BYTES)).await.unwrap();
    }
    let services = EtcdServices::new(server.consensus.clone(), server.directory.clone(), Limits::default());
    let all = RangeRequest { key: "k/".into(), range_end: "k0".into(), ..RangeRequest::default() };
    let open = || async { services.range_stream(Request::new(all.clone())).await.unwrap() };
    let keys = |part: RangeStreamResponse| part.range_response.unwrap().kvs.len();
    async fn first<S>(range: &mut Response<S>) -> RangeStreamResponse
    where
        S: tokio_stream::Stream<Item = Result<RangeStreamResponse, tonic::Status>> + Unpin,
    {
        range.get_mut().next().await.unwrap().unwrap()
    }
    let mut ranges = Vec::new();
    for expected in [53, 53, 2, 2] {
        let mut range = open().await;
        assert_eq!(keys(first(&mut range).await), expected);
        ranges.push(range);
    }
    let rest: Vec<_> = ranges.pop().unwrap().into_inner().map(|part| keys(part.unwrap())).collect().await;
    assert_eq!(rest.iter().sum::<usize>(), 98, "all come");
    drop(ranges);
    assert_eq!(keys(first(&mut open().await).await), 53, "the memory is there again");
}

/// With pages of the first size, the watcher would need 125 round trips, and writers could outrun it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_watcher_that_reads_gets_growing_pages() {
    let server = Running::start_with_options(Limits::default(), &EngineOptions::default()).await;
    let mut kv = KvClient::new(server.channel().await);
    for n in 0..VALUES {
        kv.put(put(n, VALUE_BYTES)).await.unwrap();
    }
    let (mut watcher, mut pages) = (watch(&server.channel().await, 2).await, Vec::new());
    while pages.iter().sum::<usize>() < usize::try_from(VALUES).unwrap() {
        pages.push(watcher.message().await.unwrap().unwrap().events.len());
    }
    assert!(pages[0] <= 4 && pages.len() <= 10, "events in each response: {pages:?}");
}
