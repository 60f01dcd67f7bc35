//! Tests idle groups that have suspended their heartbeats (quiesced), when their leader's store is lost or
//! its disk hangs.

use crate::support;

use std::time::Duration;

use pontoon_node::{Node, NodeConfig};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use support::{Applied, Cluster, GROUP, open, until};

const SILENT: std::ops::Range<u64> = 100..160;

fn configure(config: &mut NodeConfig) {
    config.quiesce_after = Some(Duration::from_millis(300));
}

async fn open_all(node: &Node) {
    let voters: Vec<_> = (1..=3).map(|store| ReplicaId { store: StoreId(store), number: 1 }).collect();
    for group in SILENT {
        open(node, GroupId(group), &voters, &Applied::default()).await;
    }
}

/// Waits until every replica is quiesced and knows a leader.
async fn until_all_quiesced(cluster: &Cluster) {
    for store in &cluster.stores {
        for group in SILENT {
            until("silence", || async {
                let status = store.node.group_status(GroupId(group)).await?;
                (status.core.quiesced && status.core.leader.is_some()).then_some(())
            })
            .await;
        }
    }
}

/// Starts a cluster whose first store leads all groups, with the idle ones quiesced on every store.
async fn quiesced_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, configure).await;
    for store in &cluster.stores {
        open_all(&store.node).await;
    }
    for group in SILENT.map(GroupId).chain([GROUP]) {
        until("the first store to lead", || async {
            if led_by(&cluster, 0, group) == Some(0) {
                return Some(());
            }
            let _ = cluster.stores[0].node.try_take_leadership(group).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
            None
        })
        .await;
    }
    until_all_quiesced(&cluster).await;
    cluster
}

/// Returns a group's leader, as the store `at` sees it.
fn led_by(cluster: &Cluster, at: usize, group: GroupId) -> Option<usize> {
    let (_, leader) = cluster.stores[at].node.leadership(group)?;
    cluster.stores.iter().position(|store| Some(store.id) == leader)
}

async fn others_lead_all(cluster: &Cluster) {
    for group in SILENT {
        until("another leader", || async {
            led_by(cluster, 1, GroupId(group)).filter(|leader| *leader != 0).map(|_| ())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiesced_groups_get_new_leaders_while_the_leaders_disk_hangs() {
    let cluster = quiesced_cluster().await;
    cluster.stores[0].disk.hang(true);
    // This write makes the store sync, and so detect that its disk hangs.
    let node = cluster.stores[0].node.clone();
    let waiting = tokio::spawn(async move { node.propose(GROUP, "stuck".into()).await });
    others_lead_all(&cluster).await;
    cluster.stores[0].disk.hang(false);
    let _ = waiting.await.expect("no panic");
    cluster.propose(0, "after it").await;
    cluster.stop().await;
}

/// A quiesced leader without a quorum must step down. Otherwise its watchers would silently miss the new leader's
/// writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_without_a_quorum_steps_down() {
    let mut cluster = quiesced_cluster().await;
    cluster.kill(2).await;
    cluster.kill(1).await;
    for group in SILENT {
        until("the leader to find out", || async {
            let (_, leader) = cluster.stores[0].node.leadership(GroupId(group))?;
            leader.is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiesced_groups_wake_when_the_leaders_store_is_lost_and_when_it_returns() {
    let mut cluster = quiesced_cluster().await;
    let disk = cluster.kill(0).await;
    others_lead_all(&cluster).await;
    cluster.restart(0, disk).await;
    open_all(&cluster.stores[0].node).await;
    until_all_quiesced(&cluster).await;
    cluster.stop().await;
}

/// The replica learns its leader without an append, and the idle group has no further event.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_waits_for_a_restarted_replica_to_find_its_leader_completes() {
    let mut cluster = quiesced_cluster().await;
    let voters: Vec<_> = (1..=3).map(|store| ReplicaId { store: StoreId(store), number: 1 }).collect();
    let disk = cluster.kill(2).await;
    cluster.restart(2, disk).await;
    let mut reads = tokio::task::JoinSet::new();
    for group in SILENT.map(GroupId) {
        let node = cluster.stores[2].node.clone();
        open(&node, group, &voters, &Applied::default()).await;
        reads.spawn(async move { node.read_barrier(group).await });
    }
    for read in reads.join_all().await {
        read.expect("the group has a leader and a quorum");
    }
    cluster.stop().await;
}

/// If thousands of groups kept campaigning, the return of their quorum would start all their elections at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowded_shard_suspends_the_elections_of_idle_groups_until_a_request_needs_one() {
    let mut cluster = Cluster::start_with(3, |config| config.shards = 1).await;
    cluster.kill(2).await;
    let disk = cluster.kill(1).await;
    let voters: Vec<_> = (1..=3).map(|store| ReplicaId { store: StoreId(store), number: 1 }).collect();
    let (node, crowd) = (cluster.stores[0].node.clone(), (100..2300).map(GroupId));
    for group in crowd.clone() {
        open(&node, group, &voters, &Applied::default()).await;
    }
    let suspended = until("a suspended election", || async {
        for group in crowd.clone() {
            if node.group_status(group).await?.core.quiesced {
                return Some(group);
            }
        }
        None
    })
    .await;
    cluster.restart(1, disk).await;
    open(&cluster.stores[1].node, suspended, &voters, &Applied::default()).await;
    until("a write", || async { node.propose(suspended, "needed".into()).await.ok() }).await;
}
