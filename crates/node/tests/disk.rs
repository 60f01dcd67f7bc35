//! Stores whose disks fill up, or hang.

use crate::support;

use std::time::{Duration, Instant};

use pontoon_node::ProposeError;
use pontoon_storage::disk::Disk;
use pontoon_storage::{LogStore, Space};
use support::{Cluster, GROUP, until};

/// The election timer of these clusters.
const TIMER: Duration = Duration::from_millis(300);

/// Limits a store's disk to `bytes` of free space.
fn leave(cluster: &Cluster, at: usize, bytes: u64) {
    let disk = &cluster.stores[at].disk;
    let names = Disk::list(disk).expect("in memory");
    let used: u64 = names.iter().filter_map(|name| disk.read(name)).map(|file| file.len() as u64).sum();
    disk.set_capacity(Some(used + bytes));
}

fn log(cluster: &Cluster, at: usize) -> &LogStore {
    cluster.stores[at].node.log()
}

async fn space_becomes(cluster: &Cluster, at: usize, space: Space) {
    until("a look at the room", || async { (log(cluster, at).space() == space).then_some(()) }).await;
}

async fn followers_catch_up(cluster: &Cluster, leader: usize) {
    until("the followers to have the whole log", || async {
        let status = cluster.stores[leader].node.group_status(GROUP).await?.core;
        status.followers.iter().all(|follower| follower.match_index == status.last_index).then_some(())
    })
    .await;
}

fn leads(cluster: &Cluster, at: usize) -> bool {
    cluster.stores[at].node.leadership(GROUP).is_some_and(|(_, l)| l == Some(cluster.stores[at].id))
}

fn term(cluster: &Cluster, at: usize) -> u64 {
    cluster.stores[at].node.leadership(GROUP).expect("a replica").0
}

/// Returns a cluster without timeouts, its leader, and its first choice of a successor, whose disk is full.
async fn cluster_with_a_full_successor() -> (Cluster, usize, usize) {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.disable_timeouts(leader).await;
    followers_catch_up(&cluster, leader).await;
    let full = usize::from(leader == 0);
    leave(&cluster, full, 50 << 10);
    space_becomes(&cluster, full, Space::Low).await;
    (cluster, leader, full)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_to_a_full_store_does_not_stall_commands() {
    let (cluster, leader, full) = cluster_with_a_full_successor().await;
    let (node, before) = (&cluster.stores[leader].node, term(&cluster, leader));
    let declined =
        node.begin_transfer(GROUP, Some(cluster.stores[full].id)).await.expect("the transfer begins");
    for at in 0..3 {
        cluster.try_propose(at, "after the transfer").await.expect("the leader has aborted the transfer");
    }
    assert_eq!(term(&cluster, leader), before);
    assert!(is_ready(declined).await, "the caller learns of the decline");
    cluster.stop().await;
}

async fn is_ready(future: impl Future) -> bool {
    tokio::time::timeout(Duration::ZERO, future).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_that_succeeds_is_not_reported_as_declined() {
    let (cluster, leader, full) = cluster_with_a_full_successor().await;
    let successor = 3 - leader - full;
    let declined =
        cluster.stores[leader].node.begin_transfer(GROUP, Some(cluster.stores[successor].id)).await;
    let declined = declined.expect("the transfer begins");
    until("the store with space to lead", || async { leads(&cluster, successor).then_some(()) }).await;
    cluster.stop().await;
    assert!(!is_ready(declined).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_passes_over_a_full_store() {
    let (cluster, leader, full) = cluster_with_a_full_successor().await;
    until("the store with space to lead", || async {
        cluster.stores[leader].node.transfer_all_leaderships();
        leads(&cluster, 3 - leader - full).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_full_disk_passes_over_a_full_store_without_a_timeout() {
    let (cluster, leader, full) = cluster_with_a_full_successor().await;
    let before = term(&cluster, leader);
    leave(&cluster, leader, 50 << 10);
    space_becomes(&cluster, leader, Space::Low).await;
    // A command that is proposed on any store waits for the leader transfer, and then succeeds.
    for at in [leader, full, 3 - leader - full] {
        let told = cluster.try_propose(at, format!("asked at {at}")).await;
        assert!(told.is_ok(), "asked at {at}: {told:?}");
    }
    assert_eq!(cluster.leader().await, 3 - leader - full);
    assert_eq!(term(&cluster, leader), before + 1, "the other full one was elected on the way");
    assert!((0..3).all(|at| log(&cluster, at).failed().is_none()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_all_disks_full_writes_are_rejected_and_reads_continue() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for at in 0..3 {
        leave(&cluster, at, 50 << 10);
        space_becomes(&cluster, at, Space::Low).await;
    }
    for at in [leader, (leader + 1) % 3] {
        let refused = until("the refusal", || async { cluster.try_propose(at, "no").await.err() }).await;
        let ProposeError::NoSpace { what } = &refused else { panic!("{refused:?}") };
        assert!(what.starts_with("no space on the file system of") && what.contains("reserve"), "{what}");
        assert!(what.contains("free some space"), "{what}");
    }
    for at in 0..3 {
        cluster.stores[at].node.read_barrier(GROUP).await.expect("reads need no room");
        assert_eq!(log(&cluster, at).failed(), None);
    }
    // One store with space is enough to accept writes again.
    let roomy = (cluster.leader().await + 2) % 3;
    cluster.stores[roomy].disk.set_capacity(None);
    space_becomes(&cluster, roomy, Space::Enough).await;
    cluster.propose(0, "one has room").await;
    assert!(leads(&cluster, roomy));
    for store in &cluster.stores {
        store.disk.set_capacity(None);
    }
    for at in 0..3 {
        space_becomes(&cluster, at, Space::Enough).await;
        cluster.propose(at, "all have room").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_store_rejects_writes_on_a_full_disk_and_recovers() {
    let cluster = Cluster::start(1).await;
    leave(&cluster, 0, 50 << 10);
    space_becomes(&cluster, 0, Space::Low).await;
    // The proposal is rejected at once, because there is no other voter that could take over the leadership.
    assert!(matches!(cluster.try_propose(0, "no").await, Err(ProposeError::NoSpace { .. })));
    cluster.stores[0].disk.set_capacity(None);
    space_becomes(&cluster, 0, Space::Enough).await;
    cluster.try_propose(0, "yes").await.expect("there is room");
    cluster.stop().await;
}

/// Appending would use up the remaining space. The follower drops appends instead, and catches up later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_a_nearly_full_disk_drops_appends_until_it_has_space() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let full = (leader + 1) % 3;
    leave(&cluster, full, 20 << 10);
    space_becomes(&cluster, full, Space::AlmostNone).await;
    let before = term(&cluster, leader);
    for n in 0..40 {
        cluster.try_propose(leader, vec![n; 16 << 10]).await.expect("two of three have room");
    }
    assert_eq!(log(&cluster, full).failed(), None, "40 x 16 KiB are more than it has room for");
    assert!(cluster.applied(full).len() < 10);
    assert_eq!(term(&cluster, leader), before, "it hears its leader all the time");
    cluster.stores[full].disk.set_capacity(None);
    space_becomes(&cluster, full, Space::Enough).await;
    cluster.agreed(full, leader, [39; 16 << 10]).await;
    cluster.stop().await;
}

/// The leader's own disk has space, so it must learn from its followers that theirs are full, and reject
/// puts. A put that the followers dropped would never commit, and would block the later deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_the_followers_disks_full_puts_are_rejected_and_deletions_commit() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    for at in followers {
        leave(&cluster, at, 20 << 10);
        space_becomes(&cluster, at, Space::AlmostNone).await;
    }
    for at in [leader, followers[0]] {
        let error = until("a rejection", || async { cluster.try_propose(at, "put").await.err() }).await;
        let ProposeError::NoSpace { what } = &error else { panic!("{error:?}") };
        assert!(what.contains("other stores that this group needs for a quorum"), "{what}");
        cluster.try_propose(at, "delete").await.expect("a deletion commits");
    }
    cluster.stores[followers[1]].disk.set_capacity(None);
    cluster.propose(leader, "two of three have space").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_the_leaders_disk_hangs_the_others_go_on() {
    let cluster = Cluster::start(3).await;
    let hung = cluster.leader().await;
    let others = [(hung + 1) % 3, (hung + 2) % 3];
    cluster.stores[hung].disk.hang(true);
    let began = Instant::now();
    // The first write is in flight when the hang starts. Later ones wait for its sync or for a new leader.
    for n in 0..10 {
        cluster.try_propose(others[n % 2], format!("while it hangs {n}")).await.expect("a leader is found");
    }
    eprintln!("ten writes took {:?} with the leader's disk hanging", began.elapsed());
    assert!(others.iter().any(|at| leads(&cluster, *at)));
    let led_in = term(&cluster, others[0]);
    // For ten seconds, writes succeed, and the store with the hanging disk causes no election.
    while began.elapsed() < Duration::from_secs(10) {
        cluster.try_propose(others[0], "and on").await.expect("the new leader leads on");
    }
    assert_eq!(term(&cluster, others[0]), led_in);
    assert_eq!(log(&cluster, hung).failed(), None, "a hang is no failure");
    cluster.stores[hung].disk.hang(false);
    let all = cluster.applied(others[0]);
    until("the store to catch up", || async { (cluster.applied(hung).len() >= all.len()).then_some(()) })
        .await;
    assert_eq!(cluster.applied(hung)[..all.len()], all);
    cluster.try_propose(hung, "here again").await.expect("it is a normal member");
    assert_eq!(term(&cluster, others[0]), led_in, "its return starts no election");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stays_while_all_disks_hang() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for store in &cluster.stores {
        store.disk.hang(true);
    }
    let began = term(&cluster, leader);
    let node = cluster.stores[leader].node.clone();
    let waiting = tokio::spawn(async move { node.propose(GROUP, "stuck".into()).await });
    // No store could persist a vote, so an election would only add to the outage.
    tokio::time::sleep(7 * TIMER).await;
    assert!(leads(&cluster, leader));
    assert_eq!([0, 1, 2].map(|at| term(&cluster, at)), [began; 3]);
    for store in &cluster.stores {
        store.disk.hang(false);
    }
    // The outcome of the command proposed during the hang may be unknown, but the next command succeeds.
    let _ = waiting.await.expect("no panic");
    cluster.propose(leader, "after it").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_whose_last_sync_hung_declines_a_transfer_until_it_has_tested_its_disk() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    // An election would make the follower sync again, so a stall of the machine must not cause one.
    let timer = cluster.double_election_timer(leader, 3).await;
    let (node, follower) = (&cluster.stores[leader].node, (leader + 1) % 3);
    let (target, before) = (&cluster.stores[follower], term(&cluster, leader));
    cluster.propose(leader, "before the hang").await;
    followers_catch_up(&cluster, leader).await;
    target.disk.hang(true);
    cluster.propose(leader, "during the hang").await;
    let hangs = || Duration::from_micros(log(&cluster, follower).sync_pending_micros()) > timer + TIMER;
    until("the sync to hang", || async { hangs().then_some(()) }).await;
    target.disk.hang(false);
    followers_catch_up(&cluster, leader).await;

    let declined = node.begin_transfer(GROUP, Some(target.id)).await.expect("the transfer begins");
    tokio::select! {
        () = declined => assert_eq!(term(&cluster, leader), before),
        () = until("a decline", || async { leads(&cluster, follower).then_some(()) }) => panic!("the store has accepted"),
    }
    // Nothing is written, so only the store's own test shows that its disk has recovered.
    until("the store to accept", || async {
        let _ = node.try_transfer_leadership(GROUP, Some(target.id)).await;
        leads(&cluster, follower).then_some(())
    })
    .await;
    cluster.stop().await;
}
