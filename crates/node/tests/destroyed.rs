//! A group that was destroyed on a store stays destroyed.

use crate::support;

use pontoon_node::OpenGroupError;
use pontoon_raft_core::types::ReplicaId;
use support::{Applied, Cluster, GROUP};

/// A stale registry may ask a store to open a destroyed replica again. That must not fail the log store,
/// because the failure would recur at every start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reopening_a_destroyed_replica_fails_without_failing_the_store() {
    let cluster = Cluster::start(1).await;
    let store = &cluster.stores[0];
    store.node.destroy_group(GROUP).await.expect("destroyed");
    let replica = |number| ReplicaId { store: store.id, number };
    let again = support::try_open(&store.node, GROUP, &[replica(1)], &Applied::default()).await;
    assert!(matches!(again, Err(OpenGroupError::Destroyed { .. })), "{again:?}");
    assert_eq!(store.node.log().failed(), None);
    // A replica with a higher number can be opened.
    support::open(&store.node, GROUP, &[replica(2)], &Applied::default()).await;
    cluster.propose(0, "second life").await;
    cluster.stop().await;
}
