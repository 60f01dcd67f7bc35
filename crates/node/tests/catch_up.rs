//! A follower that needs a snapshot while clients write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId};

use crate::support::{self, Cluster, until};

const GROUP: GroupId = GroupId(8);

#[derive(Default)]
struct State {
    applied: AtomicU64,
    snapshots_staged: AtomicU64,
    /// A snapshot transfer does not finish until the test sets this.
    may_finish: AtomicBool,
}

/// A machine whose whole state is its applied index, and always durable.
struct Machine(Arc<State>);

impl StateMachine for Machine {
    fn applied(&self) -> LogIndex {
        LogIndex(self.0.applied.load(SeqCst))
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.0.applied.store(batch.last().expect("a batch is not empty").index.0, SeqCst);
        Ok(vec![Bytes::new(); batch.len()])
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(self.applied())
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Self(Arc::clone(&self.0))))
    }
    fn stage(&mut self, _: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.0.snapshots_staged.fetch_add(1, SeqCst);
        Ok(Box::new(Self(Arc::clone(&self.0))))
    }
    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        self.0.applied.store(index.0, SeqCst);
        Ok(())
    }
}

impl SnapshotReader for Machine {
    fn read(&mut self) -> std::io::Result<Option<Bytes>> {
        Ok(None)
    }
}

impl SnapshotSink for Machine {
    fn write(&mut self, _: Bytes) -> std::io::Result<()> {
        Ok(())
    }
    fn finish(self: Box<Self>) -> std::io::Result<()> {
        // Stop waiting if the test has failed. It has then dropped all other references to the shared state,
        // so the `Arc`'s count is 1.
        while !self.0.may_finish.load(SeqCst) && Arc::strong_count(&self.0) > 1 {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

async fn start() -> Cluster {
    let mut options = support::options();
    options.segment_bytes = 8 << 20;
    Cluster::start_with_log(3, options, |config| {
        (config.compact_after_bytes, config.keep_bytes) = (256 << 10, 256 << 10);
        config.keep_bytes_for_slow_follower = 512 << 10;
        // Use a long election timeout, so that a busy machine causes no election. A new leader would not know
        // of the snapshot transfer.
        config.election_timer_ms = 5_000;
    })
    .await
}

async fn open(cluster: &Cluster, at: usize) -> Arc<State> {
    let voters: Vec<_> =
        cluster.stores.iter().map(|store| ReplicaId { store: store.id, number: 1 }).collect();
    let (node, state) = (cluster.stores[at].node.clone(), Arc::<State>::default());
    let machine = Box::new(Machine(Arc::clone(&state)));
    let open = move || node.open_group(GROUP, &voters, machine);
    tokio::task::spawn_blocking(open).await.expect("no panic").expect("the group opens");
    state
}

async fn write_mib(cluster: &Cluster, mib: usize) {
    write(cluster, mib * 32).await;
}

async fn write(cluster: &Cluster, commands: usize) {
    let command = Bytes::from(vec![7; 32 << 10]);
    for _ in 0..commands {
        until("a write", || async { cluster.stores[0].node.propose(GROUP, command.clone()).await.ok() })
            .await;
    }
}

fn first_index(cluster: &Cluster, at: usize) -> u64 {
    cluster.stores[at].node.log().group(GROUP).expect("open").first_index.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_during_a_snapshot_transfer_do_not_cause_another_snapshot() {
    let cluster = start().await;
    let (first, _second) = (open(&cluster, 0).await, open(&cluster, 1).await);
    write_mib(&cluster, 4).await;
    let logs_start_at = || first_index(&cluster, 0).min(first_index(&cluster, 1));
    until("compaction", || async { (logs_start_at() > 10).then_some(()) }).await;

    let late = open(&cluster, 2).await;
    until("a snapshot", || async { (late.snapshots_staged.load(SeqCst) > 0).then_some(()) }).await;
    write_mib(&cluster, 12).await;
    let staged = late.snapshots_staged.load(SeqCst);
    late.may_finish.store(true, SeqCst);
    write_mib(&cluster, 2).await;
    let goal = first.applied.load(SeqCst);
    until("the catch-up", || async { (late.applied.load(SeqCst) >= goal).then_some(()) }).await;
    assert_eq!(late.snapshots_staged.load(SeqCst), staged);
    until("compaction afterwards", || async {
        write_mib(&cluster, 1).await;
        (logs_start_at() > goal).then_some(())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_compacts_its_log_at_the_usual_size_after_a_snapshot() {
    let cluster = start().await;
    let (first, _second) = (open(&cluster, 0).await, open(&cluster, 1).await);
    write_mib(&cluster, 1).await;
    let follower = open(&cluster, 2).await;
    follower.may_finish.store(true, SeqCst);
    let caught_up = async || {
        let goal = first.applied.load(SeqCst);
        until("the catch-up", || async { (follower.applied.load(SeqCst) >= goal).then_some(()) }).await;
    };
    // The follower stays so close to its leader that it needs no snapshot.
    let write_in_step = async |mib| {
        for _ in 0..mib * 8 {
            caught_up().await;
            write(&cluster, 4).await;
        }
    };
    write_in_step(4).await;

    let (staged, others) = (follower.snapshots_staged.load(SeqCst), &cluster.stores[..2]);
    others.iter().for_each(|store| store.node.transport().remove_peer(cluster.stores[2].id));
    write_mib(&cluster, 3).await;
    others.iter().for_each(|store| store.node.transport().set_peer(cluster.stores[2].id, cluster.address(2)));
    caught_up().await;
    assert!(follower.snapshots_staged.load(SeqCst) > staged, "the follower needs a snapshot");

    let after_snapshot = first_index(&cluster, 2);
    write_in_step(3).await;
    until("compaction", || async { (first_index(&cluster, 2) > after_snapshot).then_some(()) }).await;
    cluster.stop().await;
}
