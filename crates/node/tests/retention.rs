//! Busy groups compact their logs before the log store has to copy the entries out of its journal.

use crate::support;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, StateMachine};
use pontoon_node::{Node, NodeConfig};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
use pontoon_storage::LogStore;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_transport::TransportConfig;

/// A state machine that holds only its applied index, and reports it as durable at every sync.
struct Counter {
    applied: LogIndex,
    /// Whether all but the last entry are durable without a sync.
    has_checkpoints: bool,
    syncs: Arc<AtomicU64>,
}

impl StateMachine for Counter {
    fn applied(&self) -> LogIndex {
        self.applied
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.applied = batch.last().map_or(self.applied, |entry| entry.index);
        Ok(vec![Bytes::new(); batch.len()])
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(self.applied)
    }
    fn durable_index(&mut self) -> LogIndex {
        if self.has_checkpoints { LogIndex(self.applied.0.saturating_sub(1)) } else { LogIndex::ZERO }
    }
    crate::support::without_snapshots!();
}

const GROUPS: u64 = 20;
const ROUNDS: u64 = 200;

/// No group reaches its own compaction threshold, but together they fill the log store's journal many times.
/// Copying every entry from the journal to the log store's database (sled) would cost several times as much
/// as writing it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_small_groups_compact_before_the_journal_is_recycled() {
    assert!(fill_journal(false).await >= GROUPS);
}

/// A sync for each group and segment would make an engine that the groups share write checkpoints all the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_entries_that_are_durable_in_the_state_cause_no_sync() {
    assert_eq!(fill_journal(true).await, 0);
}

/// Fills the journal many times, checks that the logs were compacted, and returns the number of syncs.
async fn fill_journal(has_checkpoints: bool) -> u64 {
    let syncs = Arc::<AtomicU64>::default();
    let me = ReplicaId { store: StoreId(1), number: 1 };
    let (log, _) = LogStore::open_on(Arc::new(MemoryDisk::new()), support::options()).expect("an empty disk");
    let links = TransportConfig::new(1, me.store, "n1");
    let node = Node::start(NodeConfig::new(me.store), 1, log, links).expect("threads");
    for group in 1..=GROUPS {
        let node = node.clone();
        let machine = Counter { applied: LogIndex::ZERO, has_checkpoints, syncs: Arc::clone(&syncs) };
        let open = move || node.open_group(GroupId(group), &[me], Box::new(machine));
        tokio::task::spawn_blocking(open).await.expect("no panic").expect("the group opens");
    }
    // Write 4 MiB in total, which fills 64 segments.
    for _ in 0..ROUNDS {
        let all = (1..=GROUPS).map(|group| {
            let node = node.clone();
            tokio::spawn(async move { node.propose(GroupId(group), Bytes::from(vec![7; 1 << 10])).await })
        });
        for one in all.collect::<Vec<_>>() {
            one.await.expect("no panic").expect("a group of one takes every command");
        }
    }
    let stats = node.log().stats();
    // Allow some copied entries: on a busy machine, the log store may checkpoint a segment before the groups
    // have compacted it.
    assert!(stats.checkpoint_entries < GROUPS * ROUNDS / 4, "{stats:?}");
    let cut = (1..=GROUPS).filter_map(|group| node.log().group(GroupId(group)));
    assert!(cut.into_iter().all(|group| group.first_index > LogIndex(ROUNDS / 4)), "{stats:?}");
    node.shutdown().await;
    syncs.load(Ordering::Relaxed)
}
