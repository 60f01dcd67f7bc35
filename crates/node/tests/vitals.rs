//! The scope of failures: one replica, or the whole store.

use crate::support;

use std::sync::PoisonError;

use pontoon_node::{ProposeError, StopReason};
use pontoon_raft_core::types::GroupId;
use support::{BREAKS, Cluster, FRAGILE, GROUP, open, until};

async fn another_leader(cluster: &Cluster, than: usize) -> usize {
    until("another leader", || async { Some(cluster.leader().await).filter(|leader| *leader != than) }).await
}

/// A state machine's panic must not end the apply worker, whose other groups would stall while their leaders
/// kept leading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_machine_that_panics_stops_alone_and_can_be_opened_again() {
    let cluster = Cluster::start(3).await;
    let fragile = cluster.leader().await;
    let store = &cluster.stores[fragile];
    // Open enough other groups that one of them shares the apply worker.
    let neighbours: Vec<_> = (100..116).map(GroupId).collect();
    let own = pontoon_raft_core::types::ReplicaId { store: store.id, number: 1 };
    for group in &neighbours {
        open(&store.node, *group, &[own], &support::Applied::default()).await;
    }
    let applied = || store.applied.lock().unwrap_or_else(PoisonError::into_inner);
    applied().push(FRAGILE.into());
    let mut stopped = store.node.stopped_replicas();
    let other = (fragile + 1) % 3;
    cluster.propose(other, BREAKS).await;
    stopped.wait_for(|stopped| stopped.contains(&GROUP)).await.expect("the node lives");
    another_leader(&cluster, fragile).await;
    cluster.propose(other, "meanwhile").await;
    for group in &neighbours {
        store.node.propose(*group, "on".into()).await.expect("they have nothing to do with it");
    }
    assert_eq!(store.node.failed(), None);

    store.node.reset_group(GROUP).await;
    applied().clear();
    open(&store.node, GROUP, &[], &store.applied).await;
    assert!(store.node.stopped_replicas().borrow().is_empty());
    cluster.propose(fragile, "after").await;
    cluster.agreed(fragile, other, "after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_store_leads_nothing_and_reports_the_reason() {
    let cluster = Cluster::start(3).await;
    let failed = cluster.leader().await;
    cluster.stores[failed].node.fail_store("injected by the test");
    assert_eq!(&*cluster.stores[failed].node.until_failed().await, "injected by the test");
    let leader = another_leader(&cluster, failed).await;
    cluster.propose(leader, "goes on").await;
    let refused = cluster.try_propose(failed, "no").await;
    assert_eq!(refused, Err(ProposeError::Stopped { reason: StopReason::MachineFailed }));
    cluster.stop().await;
}
