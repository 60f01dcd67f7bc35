//! A follower without clients applies entries late. Its first client must not notice that.

use std::time::{Duration, Instant};

use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::watch_client::WatchClient;
use pontoon_proto::etcdserverpb::watch_request::RequestUnion;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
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

    let (revision, began) = (write_until_lazy(&cluster, &mut kv, read_at).await, Instant::now());
    let range = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    let read = reader.range(range).await.expect("a read").into_inner();
    assert!(read.kvs[0].mod_revision == revision || began.elapsed() >= CATCH_UP_TIMEOUT, "{read:?}");

    let (revision, began) = (write_until_lazy(&cluster, &mut kv, watched_at).await, Instant::now());
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.send(create).await.expect("the stream is open");
    let created = responses.message().await.expect("a response").expect("the stream is open");
    let start = created.header.expect("a header").revision;
    assert!(start == revision || began.elapsed() >= CATCH_UP_TIMEOUT, "{start} instead of {revision}");

    cluster.equal_hashes().await;
}
