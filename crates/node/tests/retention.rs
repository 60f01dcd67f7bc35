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

type SyncResult = fn() -> Result<LogIndex, MachineError>;

/// A state machine that holds only its applied index, and reports it as durable at every sync.
struct Counter {
    applied: LogIndex,
    /// Whether all but the last entry are durable without a sync.
    has_checkpoints: bool,
    /// The result of every sync, in place of the applied index.
    sync_result: Option<SyncResult>,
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
        self.sync_result.map_or(Ok(self.applied), |result| result())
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

/// A sync that is repeated as soon as it ends would keep the shard and the apply worker busy for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_makes_nothing_durable_is_repeated_only_when_the_log_has_grown_again() {
    let results: [SyncResult; 2] = [|| Err(MachineError::new("the disk is full")), || Ok(LogIndex::ZERO)];
    for result in results {
        let (me, syncs) = (ReplicaId { store: StoreId(1), number: 1 }, Arc::<AtomicU64>::default());
        let (log, _) =
            LogStore::open_on(Arc::new(MemoryDisk::new()), support::options()).expect("an empty disk");
        let mut config = NodeConfig::new(me.store);
        config.compact_after_entries = 10;
        let node = Node::start(config, 1, log, TransportConfig::new(1, me.store, "n1")).expect("threads");
        let machine = Counter {
            applied: LogIndex::ZERO,
            has_checkpoints: false,
            sync_result: Some(result),
            syncs: Arc::clone(&syncs),
        };
        let opener = node.clone();
        let open = move || opener.open_group(GroupId(1), &[me], Box::new(machine));
        tokio::task::spawn_blocking(open).await.expect("no panic").expect("the group opens");
        for _ in 0..100 {
            node.propose(GroupId(1), Bytes::from_static(b"a"))
                .await
                .expect("a group of one takes every command");
        }
        node.shutdown().await;
        let syncs = syncs.load(Ordering::Relaxed);
        assert!((2..=10).contains(&syncs), "{syncs} syncs for 100 entries");
    }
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
        let machine = Counter {
            applied: LogIndex::ZERO,
            has_checkpoints,
            sync_result: None,
            syncs: Arc::clone(&syncs),
        };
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
