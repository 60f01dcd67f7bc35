//! `--lease-reads`: a recently confirmed leader serves reads without a quorum round trip, but only if all stores honour the
//! lease.

use std::time::Instant;

use pontoon_harness::{Cluster, in_touch, json, metric, retry, until};
use pontoon_proto::etcdserverpb::RangeRequest;

const ALL: [usize; 3] = [0, 1, 2];
const READS: u32 = 100;
/// The minimum message count if every read needs a round trip: one request and one response each.
const ASKED: f64 = 2.0 * READS as f64;

/// Returns how many peer messages the first store, as the leader, exchanges for [`READS`] sequential reads.
async fn messages_of_reads(cluster: &Cluster) -> f64 {
    let messages = || metric(cluster, 0, "pontoon_peer_messages_total").expect("a counter");
    until("all are in touch", || in_touch(cluster, 0) == 3).await;
    json(cluster, &["take-leadership", "default"]);
    let (mut kv, before) = (cluster.kv(0).await, messages());
    for _ in 0..READS {
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert_eq!(kv.range(range).await.expect("a read").into_inner().kvs[0].value, "v");
    }
    messages() - before
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_need_no_round_trip_while_all_stores_enable_leases() {
    let mut cluster = Cluster::start(3, &["--lease-reads"]);
    cluster.leader(&ALL).await;
    cluster.put(0, "k", "v").await;
    // A lease lasts 50 ms, so no read can use it while the machine is so overloaded that each takes longer.
    retry("reads under a lease", || async {
        let start = Instant::now();
        let messages = messages_of_reads(&cluster).await;
        let summary = format!("{READS} reads took {messages} messages and {:?}", start.elapsed());
        if messages < ASKED { Ok(()) } else { Err(summary) }
    })
    .await;

    cluster.extra_mut().clear();
    cluster.kill(2);
    cluster.restart(2);
    let messages = messages_of_reads(&cluster).await;
    assert!(messages >= ASKED, "each read has asked: {messages} messages");

    cluster.kill(0);
    cluster.put(1, "k", "w").await;
    assert_eq!(cluster.range(2, "k", false).await.kvs[0].value, "w");
}
