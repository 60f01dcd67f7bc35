//! Replicas that have lost their state: they count towards quorums, and fetch the state from their leader.

use crate::support;

use bytes::Bytes;
use pontoon_node::ReadError;
use support::{ALWAYS_TORN, Cluster, GROUP, TORN, until};

/// Waits until a store has recovered its lost state, and has applied the command `last`.
async fn is_back(cluster: &Cluster, at: usize, last: &'static str) {
    let node = &cluster.stores[at].node;
    let last = Bytes::from_static(last.as_bytes());
    until("the state is back", || async {
        let all = cluster.applied(at);
        (node.lost_states().is_empty() && all.last() == Some(&last)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_its_state_counts_for_the_quorum_and_gets_it_back() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..20 {
        cluster.propose(0, &format!("command {n}")).await;
    }
    let leader = cluster.leader().await;
    let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // From here on, the quorum depends on the replica that lost its state.
    cluster.kill(other).await;
    let node = cluster.stores[victim].node.clone();
    node.try_replace_state(GROUP, "a test").await.expect("there are others");
    cluster.propose(leader, "meanwhile").await;
    is_back(&cluster, victim, "meanwhile").await;
    cluster.agreed(victim, leader, "meanwhile").await;
    assert!(node.read_barrier(GROUP).await.is_ok());
    // The recovered replica also applies later commands.
    cluster.propose(victim, "after").await;
    is_back(&cluster, victim, "after").await;
    cluster.agreed(victim, leader, "after").await;
    cluster.stop().await;
}

/// A failed snapshot transfer is retried at once, without waiting for the one-minute receive timeout.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_snapshot_is_requested_again() {
    let cluster = Cluster::start(3).await;
    cluster.propose(0, TORN).await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    cluster.agreed(victim, leader, TORN).await;
    cluster.stores[victim].node.try_replace_state(GROUP, "a test").await.expect("there are others");
    is_back(&cluster, victim, TORN).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_its_state_hands_over() {
    let cluster = Cluster::start(3).await;
    cluster.propose(0, "before").await;
    let leader = cluster.leader().await;
    let node = &cluster.stores[leader].node;
    node.try_replace_state(GROUP, "a test").await.expect("there are others");
    let led_by = || node.leadership(GROUP).and_then(|(_, leader)| leader);
    until("another leader", || async { led_by().filter(|by| *by != cluster.stores[leader].id).map(|_| ()) })
        .await;
    cluster.propose((leader + 1) % 3, "after").await;
    is_back(&cluster, leader, "after").await;
    for at in 0..3 {
        is_back(&cluster, at, "after").await;
        cluster.agreed(at, leader, "after").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_to_a_follower_without_its_state_does_not_stall_commands() {
    let cluster = Cluster::start(3).await;
    cluster.propose(0, ALWAYS_TORN).await;
    let leader = cluster.leader().await;
    cluster.disable_timeouts(leader).await;
    let (node, victim) = (&cluster.stores[leader].node, &cluster.stores[(leader + 1) % 3]);
    victim.node.try_replace_state(GROUP, "a test").await.expect("there are others");
    until("the state to be lost", || async { (victim.node.lost_states() == [GROUP]).then_some(()) }).await;
    let before = node.leadership(GROUP);
    node.try_transfer_leadership(GROUP, Some(victim.id)).await.expect("the transfer begins");
    cluster.try_propose(leader, "after the transfer").await.expect("the leader has aborted the transfer");
    assert_eq!(node.leadership(GROUP), before);
    cluster.stop().await;
}

/// A failed store requests no snapshot, so an overdue request must not keep its shard busy.
#[tokio::test(flavor = "current_thread")]
async fn a_failed_store_with_a_lost_state_becomes_idle() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let node = &cluster.stores[0].node;
    node.try_replace_state(GROUP, "a test").await.expect("there are others");
    node.fail_store("injected by the test");
    // For four election timeouts, the replica postpones its ticks to let others campaign first.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let metrics = tokio::runtime::Handle::current().metrics();
    let parks = metrics.worker_park_count(0);
    until("the runtime has nothing to do", || async { (metrics.worker_park_count(0) > parks).then_some(()) })
        .await;
    cluster.stop().await;
}

/// No replica can supply the state, and an empty state is never served.
#[tokio::test(flavor = "multi_thread")]
async fn no_reads_are_served_if_all_replicas_have_lost_the_state() {
    let cluster =
        Cluster::start_with(3, |config| config.read_timeout = std::time::Duration::from_secs(2)).await;
    cluster.propose(0, "before").await;
    until("all have it", || async { (0..3).all(|at| cluster.applied(at).len() >= 2).then_some(()) }).await;
    // Repeat until all three replicas have lost their state at once. One replica may recover early, from a
    // replica that has not discarded its state yet or from a snapshot in flight.
    until("all have lost it, and nobody answers", || async {
        let lose = |at: usize| cluster.stores[at].node.try_replace_state(GROUP, "a test");
        let _ = tokio::join!(lose(0), lose(1), lose(2));
        // Wait until each replica has discarded its state, because it serves reads until then.
        for at in 0..3 {
            let is_given_up =
                || cluster.applied(at).is_empty() || cluster.stores[at].node.lost_states().is_empty();
            until("it is given up", || async { is_given_up().then_some(()) }).await;
        }
        let read = |at: usize| cluster.stores[at].node.read_barrier(GROUP);
        let (first, second, third) = tokio::join!(read(0), read(1), read(2));
        for (at, answer) in [first, second, third].into_iter().enumerate() {
            match answer {
                Ok(_) => assert_eq!(cluster.applied(at).last(), Some(&Bytes::from_static(b"before"))),
                Err(error) => assert_eq!(error, ReadError::TimedOut),
            }
        }
        cluster.stores.iter().all(|store| store.node.lost_states() == [GROUP]).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_of_the_only_replica_is_not_discarded() {
    let cluster = Cluster::start(1).await;
    let refused = cluster.stores[0].node.try_replace_state(GROUP, "a test").await;
    assert!(refused.is_err_and(|why| why.to_string().contains("no other replica")));
    cluster.propose(0, "after").await;
    cluster.stop().await;
}
