//! A group that was destroyed on a store stays destroyed.

use crate::support;

use pontoon_node::OpenGroupError;
use pontoon_raft_core::types::ReplicaId;
use support::{Applied, Cluster, GROUP};

/// A stale registry may ask a store to open a destroyed replica again. That must not fail the log store,
/// because the failure would recur at every start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destroyed_replica_is_refused_and_costs_the_store_nothing() {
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
