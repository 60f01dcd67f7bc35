//! Flow control with real stores: a lagging follower slows down only itself.
#![expect(
    clippy::await_holding_lock,
    reason = "a state machine that waits for the lock is the fault that is tested"
)]

use crate::support;

use std::sync::PoisonError;
use std::time::Duration;

use bytes::Bytes;
use pontoon_flow::{BacklogLimits, Class, Limits, Mode, StoreView};
use pontoon_node::{NodeConfig, ProposeError, ReadError, with_class};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use support::{Cluster, GROUP, until};
use tokio::task::JoinSet;

const COMMAND_BYTES: usize = 16 << 10;
const LIMITS: Limits = Limits { regular_bytes: 1 << 20, elastic_bytes: 1 << 20, forced_bytes: 4 << 20 };

fn configure(mode: Mode) -> impl Fn(&mut NodeConfig) {
    move |config| {
        config.flow = mode;
        config.flow_limits = LIMITS;
        config.flow_backlog = BacklogLimits { regular_bytes: 512 << 10, elastic_bytes: 256 << 10 };
        // The proposal timeout must exceed the longest time that a leader keeps a forwarded command in its
        // wait queue.
        config.propose_timeout = Duration::from_secs(8);
        // These tests use much CPU time. On a busy machine, a short election timeout would cause elections, and would
        // fail forwarded commands: they time out after two election timeouts without a response from the leader.
        config.election_timer_ms = 4_000;
    }
}

/// Proposes `commands` commands, 16 at a time.
async fn write(
    cluster: &Cluster,
    at: usize,
    class: Class,
    commands: usize,
) -> Vec<Result<Bytes, ProposeError>> {
    let mut results = Vec::new();
    while results.len() < commands {
        results.extend(write_at_once(cluster, at, class, 16.min(commands - results.len())).await);
    }
    results
}

async fn write_at_once(
    cluster: &Cluster,
    at: usize,
    class: Class,
    commands: usize,
) -> Vec<Result<Bytes, ProposeError>> {
    let several: Vec<_> = (0..commands)
        .map(|_| {
            let node = cluster.stores[at].node.clone();
            let data = Bytes::from(vec![7; COMMAND_BYTES]);
            tokio::spawn(with_class(class, async move { node.propose(GROUP, data).await }))
        })
        .collect();
    let mut results = Vec::new();
    for one in several {
        results.push(one.await.expect("no panic"));
    }
    results
}

fn pool(cluster: &Cluster, leader: usize, of: usize) -> Option<StoreView> {
    let view = cluster.stores[leader].node.flow();
    assert_eq!(view.unaccounted_bytes, 0);
    view.stores.into_iter().find(|pool| pool.store == cluster.stores[of].id)
}

fn is_full(pool: &StoreView) -> bool {
    let limit = |bytes: u64| i64::try_from(bytes).expect("small");
    let window = limit(LIMITS.regular_bytes.min(pool.window_bytes));
    pool.send_available.regular == limit(LIMITS.regular_bytes)
        && pool.eval_available.regular == window
        && pool.forced_bytes == 0
}

async fn last_index(cluster: &Cluster, at: usize) -> u64 {
    cluster.stores[at].node.group_status(GROUP).await.expect("a replica").core.last_index.0
}

/// Waits until all flow-control tokens have been returned, on every store.
async fn pools_fill(cluster: &Cluster) {
    until("full pools", || async {
        cluster.stores.iter().all(|store| store.node.flow().stores.iter().all(is_full)).then_some(())
    })
    .await;
}

/// Returns the leader's description of its followers' send queues.
async fn send_queues(cluster: &Cluster, leader: usize) -> Option<String> {
    cluster.stores[leader].node.group_status(GROUP).await?.flow
}

/// Waits until the leader streams to all followers. Until then, writes wait in the send queue of a follower that
/// connected late.
async fn streams_open(cluster: &Cluster, leader: usize) {
    until("streams", || async {
        let queues = send_queues(cluster, leader).await?.matches("queue [").count();
        (queues == cluster.stores.len() - 1).then_some(())
    })
    .await;
}

/// A group accepts no commands during a leader transfer, so a transfer to a lagging store would stall it for an
/// election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_to_a_lagging_follower_is_rejected() {
    let cluster = Cluster::start_with(3, configure(Mode::All)).await;
    let leader = cluster.leader().await;
    let slow = (leader + 1) % 3;
    streams_open(&cluster, leader).await;
    let id = cluster.stores[slow].id;
    {
        let _stuck = cluster.stores[slow].applied.lock().unwrap_or_else(PoisonError::into_inner);
        write(&cluster, leader, Class::Regular, 256).await;
        let refused = cluster.stores[leader].node.try_transfer_leadership(GROUP, Some(id)).await;
        assert!(refused.as_ref().is_err_and(|why| why.to_string().contains("lacks")), "{refused:?}");
        assert!(write(&cluster, leader, Class::Regular, 1).await[0].is_ok());
    }
    until("another leader", || async {
        let _ = cluster.stores[leader].node.try_transfer_leadership(GROUP, Some(id)).await;
        (cluster.stores[slow].node.leadership(GROUP)?.1 == Some(id)).then_some(())
    })
    .await;
    cluster.stop().await;
}

/// The leader keeps a slow follower's backlog as a range of log indexes, and only that follower's
/// flow-control tokens run out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_follower_gets_a_send_queue_and_does_not_slow_the_others() {
    let cluster = Cluster::start_with(3, configure(Mode::All)).await;
    let leader = cluster.leader().await;
    let (slow, quick) = ((leader + 1) % 3, (leader + 2) % 3);
    streams_open(&cluster, leader).await;
    pools_fill(&cluster).await;
    let stuck = cluster.stores[slow].applied.lock().unwrap_or_else(PoisonError::into_inner);
    let told = write(&cluster, leader, Class::Regular, 256).await;
    assert!(told.iter().all(Result::is_ok), "{:?}", told.iter().find(|one| one.is_err()));
    // Of the 4 MiB written, the slow follower was sent only what it has absorbed, plus its pool of tokens,
    // plus one batch by which the pool may be overdrawn.
    let (all, sent) = (last_index(&cluster, leader).await, last_index(&cluster, slow).await);
    assert!(all - sent >= 64, "it was sent {sent} of {all}");
    let tokens = pool(&cluster, leader, slow).expect("it was sent to");
    assert!(tokens.send_available.regular <= 0, "{tokens:?}");
    let why = send_queues(&cluster, leader).await;
    assert!(why.is_some_and(|why| why.contains("queue [")), "status says who waits");
    until("the quick one's tokens", || async { pool(&cluster, leader, quick).filter(is_full).map(|_| ()) })
        .await;
    drop(stuck);
    until("the slow one", || async {
        (cluster.applied(slow).len() == cluster.applied(leader).len()).then_some(())
    })
    .await;
    pools_fill(&cluster).await;
    cluster.stop().await;
}

/// Elastic (low-priority) writes are throttled to the slowest follower, and rejected before they time out.
/// Regular writes are unaffected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elastic_work_waits_for_the_slowest_and_regular_work_does_not() {
    for mode in [Mode::All, Mode::ElasticOnly] {
        let cluster = Cluster::start_with(3, configure(mode)).await;
        let leader = cluster.leader().await;
        let (slow, other) = ((leader + 1) % 3, (leader + 2) % 3);
        // Low-priority writes wait only for followers to which the leader streams entries.
        streams_open(&cluster, leader).await;
        until("full pools", || async { pool(&cluster, leader, slow).filter(is_full) }).await;
        let stuck = cluster.stores[slow].applied.lock().unwrap_or_else(PoisonError::into_inner);
        // Write enough to block low-priority writes: more than the slow follower's backlog limit and its
        // low-priority tokens together.
        let (here, elsewhere, regular) = tokio::join!(
            write_at_once(&cluster, leader, Class::Elastic, 160),
            write_at_once(&cluster, other, Class::Elastic, 16),
            write(&cluster, leader, Class::Regular, 32),
        );
        let why = send_queues(&cluster, leader).await;
        assert!(regular.iter().all(Result::is_ok), "{mode:?}: {regular:?}");
        let overloaded =
            |one: &Result<Bytes, ProposeError>| matches!(one, Err(ProposeError::Overloaded { .. }));
        assert!(here.iter().any(overloaded), "{mode:?}: {why:?}: {here:?}");
        assert!(
            here.iter().chain(&elsewhere).all(|one| one.is_ok() || overloaded(one)),
            "{mode:?}: {elsewhere:?}"
        );
        drop(stuck);
        until("elastic work", || async {
            write(&cluster, other, Class::Elastic, 1).await.iter().all(Result::is_ok).then_some(())
        })
        .await;
        pools_fill(&cluster).await;
        cluster.stop().await;
    }
}

/// The limit on unapplied entries applies to the leader too. Otherwise its backlog would grow without bound
/// while other stores reply to the clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_apply_backlog_limit_applies_to_the_leader_too() {
    for mode in [Mode::All, Mode::Off] {
        let cluster = Cluster::start_with(3, configure(mode)).await;
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        assert!(write(&cluster, other, Class::Regular, 1).await[0].is_ok());
        let stuck = cluster.stores[leader].applied.lock().unwrap_or_else(PoisonError::into_inner);
        let before = last_index(&cluster, leader).await;
        let told = write(&cluster, other, Class::Regular, 96).await;
        let taken = last_index(&cluster, leader).await - before;
        drop(stuck);
        let done = told.iter().filter(|one| one.is_ok()).count();
        let wrong = told.iter().find(|one| !matches!(one, Ok(_) | Err(ProposeError::Overloaded { .. })));
        assert!(wrong.is_none(), "{mode:?}: {wrong:?}");
        // The backlog limit of 512 KiB admits 32 commands, and up to 32 more may have been in flight.
        assert!((16..=64).contains(&done), "{mode:?}: {done}");
        assert!(taken <= 64, "{mode:?}: {taken}");
        until("room", || async { write(&cluster, other, Class::Regular, 1).await[0].is_ok().then_some(()) })
            .await;
        cluster.stop().await;
    }
}

/// A follower of an idle group restarts its election timer when it forwards a command. The leader must resume
/// its heartbeats, or the follower would start an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_wakes_for_a_command_that_has_to_wait() {
    let cluster = Cluster::start_with(3, |config| {
        configure(Mode::All)(config);
        config.election_timer_ms = 1000;
        config.quiesce_after = Some(Duration::from_millis(100));
    })
    .await;
    let leader = cluster.leader().await;
    let (node, other) = (&cluster.stores[leader].node, (leader + 1) % 3);
    let stuck = cluster.stores[leader].applied.lock().unwrap_or_else(PoisonError::into_inner);
    until("a refusal", || async {
        write(&cluster, other, Class::Regular, 16).await.iter().any(Result::is_err).then_some(())
    })
    .await;
    until("silence", || async { node.group_status(GROUP).await.filter(|status| status.core.quiesced) }).await;
    let before = node.leadership(GROUP);
    // This command may wait for tokens for longer than two election timeouts, and must not cause an election
    // meanwhile.
    let told = write(&cluster, other, Class::Elastic, 1).await;
    assert!(matches!(told[..], [Err(ProposeError::Overloaded { .. })]), "{told:?}");
    assert_eq!(node.leadership(GROUP), before);
    drop(stuck);
    cluster.stop().await;
}

/// A quorum of replicas applies nothing, so flow control blocks the group. Commands that are already in the
/// log complete. The rest are rejected before they time out, on any store, and are never applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_a_quorum_does_not_admit_are_rejected_and_not_applied() {
    let cluster = Cluster::start_with(5, configure(Mode::All)).await;
    let leader = cluster.leader().await;
    let other = (leader + 4) % 5;
    streams_open(&cluster, leader).await;
    let stuck: Vec<_> = (1..4)
        .map(|n| {
            let applied = &cluster.stores[(leader + n) % 5].applied;
            applied.lock().unwrap_or_else(PoisonError::into_inner)
        })
        .collect();
    let (here, elsewhere) = tokio::join!(
        write_at_once(&cluster, leader, Class::Regular, 160),
        write_at_once(&cluster, other, Class::Regular, 32),
    );
    let why = send_queues(&cluster, leader).await;
    drop(stuck);
    let overloaded = |one: &&Result<Bytes, ProposeError>| matches!(one, Err(ProposeError::Overloaded { .. }));
    for (at, results) in [("here", &here), ("elsewhere", &elsewhere)] {
        let wrong = results.iter().find(|one| one.is_err() && !overloaded(one));
        assert!(wrong.is_none(), "{at}: {wrong:?}: {why:?}");
    }
    assert!(here.iter().any(|one| overloaded(&one)), "{why:?}");
    let done = here.iter().chain(&elsewhere).filter(|one| one.is_ok()).count();
    assert!(done > 0, "nothing began: {why:?}");
    // Every store applies exactly the commands that succeeded.
    write(&cluster, leader, Class::Regular, 1).await.remove(0).expect("there is room again");
    until("all stores", || async {
        // Do not count the cluster's start-up command, "first". It may have been proposed twice, and
        // applied late.
        let count = |at| cluster.applied(at).iter().filter(|command| *command != "first").count();
        (0..5).all(|at| count(at) == done + 1).then_some(())
    })
    .await;
    pools_fill(&cluster).await;
    cluster.stop().await;
}

/// Leaders, flow-control limits and the flow-control mode change under load. No write fails, and all tokens
/// are returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_limits_and_the_mode_change_under_load() {
    let cluster = Cluster::start_with(3, configure(Mode::All)).await;
    for (round, mode) in [Mode::Off, Mode::All, Mode::ElasticOnly, Mode::All].into_iter().enumerate() {
        let upset = async {
            for store in &cluster.stores {
                store.node.set_flow_mode(mode);
                store.node.set_flow_limits(Limits { regular_bytes: 2 << 20, ..LIMITS });
            }
            let leader = cluster.leader().await;
            let to = cluster.stores[(leader + 1) % 3].id;
            let _ = cluster.stores[leader].node.try_transfer_leadership(GROUP, Some(to)).await;
        };
        let (regular, elastic, ()) = tokio::join!(
            write(&cluster, round % 3, Class::Regular, 64),
            write(&cluster, (round + 1) % 3, Class::Elastic, 64),
            upset,
        );
        for one in regular.iter().chain(&elastic) {
            assert!(one.is_ok(), "round {round}: {one:?}");
        }
    }
    for store in &cluster.stores {
        store.node.set_flow_limits(LIMITS);
    }
    pools_fill(&cluster).await;
    for store in &cluster.stores {
        assert_eq!(store.node.flow().limits, LIMITS);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_a_quorum_leaves_pending_writes_and_reads_for_others() {
    const STUCK: GroupId = GroupId(4242);
    let cluster = Cluster::start_with(1, |config| {
        (config.proposals_max, config.proposal_bytes_max, config.reads_max) = (16, 16 * COMMAND_BYTES, 16);
        (config.propose_timeout, config.read_timeout) = (Duration::from_secs(60), Duration::from_secs(60));
    })
    .await;
    let store = &cluster.stores[cluster.leader().await];
    let (node, data) = (&store.node, Bytes::from(vec![7; COMMAND_BYTES]));
    let voters = [store.id, StoreId(98), StoreId(99)].map(|store| ReplicaId { store, number: 1 });
    support::open(node, STUCK, &voters, &support::Applied::default()).await;
    let mut stuck = JoinSet::new();
    for _ in 0..16 {
        let (node, data) = (node.clone(), data.clone());
        stuck.spawn(async move { tokio::join!(node.propose(STUCK, data), node.read_barrier(STUCK)) });
    }
    until("full shares", || async { (node.load().proposals == 16 && node.load().reads == 16).then_some(()) })
        .await;
    assert!(matches!(node.propose(STUCK, data.clone()).await, Err(ProposeError::Overloaded { .. })));
    assert!(matches!(node.read_barrier(STUCK).await, Err(ReadError::Overloaded { .. })));
    node.propose(GROUP, data).await.expect("another group writes");
    node.read_barrier(GROUP).await.expect("another group reads");
    stuck.shutdown().await;
    cluster.stop().await;
}
