//! A follower without clients applies entries late. Its first client must not notice that.

use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{
    PutRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::cluster::{Cluster, PATIENCE};

/// A request that takes this long may have given up waiting for the follower to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns the number of committed entries that a store has not applied.
fn unapplied(cluster: &Cluster, store: usize) -> f64 {
    let (_, page) = cluster.admin(store).page("/metrics/keyspace/default").expect("the metrics");
    let value = |name| {
        let line = page.lines().find(|line| line.starts_with(name)).expect("the metric");
        line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok()).expect("a number")
    };
    value("etcd_server_proposals_committed_total") - value("etcd_server_proposals_applied_total")
}

/// Puts one value after the other until `follower` holds several back. Returns the last revision.
async fn write_until_lazy(cluster: &Cluster, kv: &mut KvClient<Channel>, follower: usize) -> i64 {
    let began = Instant::now();
    loop {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let revision = kv.put(put).await.expect("a put").into_inner().header.expect("a header").revision;
        if unapplied(cluster, follower) >= 3.0 {
            return revision;
        }
        assert!(began.elapsed() < PATIENCE, "the follower does not turn lazy");
    }
}

/// Makes `follower` lazy, and asserts that `request` returns the revision of the last write. A slow request may have timed
/// out and proves nothing, so it is repeated.
async fn assert_sees_the_last_write(
    cluster: &Cluster,
    kv: &mut KvClient<Channel>,
    follower: usize,
    mut request: impl AsyncFnMut() -> i64,
) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (written, began) = (write_until_lazy(cluster, kv, follower).await, Instant::now());
        let seen = request().await;
        if began.elapsed() < CATCH_UP_TIMEOUT {
            return assert_eq!(seen, written);
        }
        assert!(Instant::now() < deadline, "no request took less than {CATCH_UP_TIMEOUT:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_client_of_a_lazy_follower_sees_the_latest_revision() {
    let cluster = Cluster::start(3, &["--keyspace-metrics"]);
    let leader = cluster.leader(&[0, 1, 2]).await;
    let (read_at, watched_at) = ((leader + 1) % 3, (leader + 2) % 3);
    let (mut kv, mut reader) = (cluster.kv(leader).await, cluster.kv(read_at).await);
    // A stream without watchers does not keep its follower eager.
    let (requests, sent) = mpsc::channel(1);
    let mut watch = WatchClient::new(cluster.channel(watched_at).await);
    let mut responses = watch.watch(ReceiverStream::new(sent)).await.expect("a stream").into_inner();

    let range = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    let read = async || reader.range(range.clone()).await.expect("a read").into_inner().kvs[0].mod_revision;
    assert_sees_the_last_write(&cluster, &mut kv, read_at, read).await;

    let start_watcher = async || {
        let mut send = async |request| {
            requests.send(WatchRequest { request_union: Some(request) }).await.expect("the stream is open");
            responses.message().await.expect("a response").expect("the stream is open")
        };
        let create = WatchCreateRequest { key: "unwritten".into(), ..WatchCreateRequest::default() };
        let created = send(RequestUnion::CreateRequest(create)).await;
        assert!(
            send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: created.watch_id }))
                .await
                .canceled
        );
        created.header.expect("a header").revision
    };
    assert_sees_the_last_write(&cluster, &mut kv, watched_at, start_watcher).await;

    cluster.equal_hashes().await;
}
