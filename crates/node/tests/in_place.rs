//! Shards apply small batches themselves, and leave to the apply worker whatever would block.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, NonBlocking, StateMachine};
use pontoon_node::{Node, NodeConfig};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{LogStore, Options};
use pontoon_transport::TransportConfig;

use crate::support::until;

const GROUP: GroupId = GroupId(1);
const ME: ReplicaId = ReplicaId { store: StoreId(1), number: 1 };

/// Commands that would block in the first and in the second phase of applying.
const READS_DISK: &str = "reads the disk";
const WAITS_FOR_LOCK: &str = "waits for a lock";

/// Each published command, and whether an apply thread published it.
type Published = Arc<Mutex<Vec<(Bytes, bool)>>>;

struct Machine {
    applied: LogIndex,
    prepared: Vec<Committed>,
    published: Published,
    /// Publishing [`WAITS_FOR_LOCK`] blocks until the test drops the sender.
    lock: Receiver<()>,
}

fn has(batch: &[Committed], command: &str) -> bool {
    batch.iter().any(|entry| entry.command.as_deref() == Some(command.as_bytes()))
}

impl Machine {
    fn prepare_all(&mut self, batch: &[Committed]) -> Vec<Bytes> {
        assert!(self.prepared.is_empty() && batch[0].index == self.applied.next(), "out of order");
        self.prepared = batch.to_vec();
        vec![Bytes::new(); batch.len()]
    }
}

impl NonBlocking for Machine {
    fn try_prepare(&mut self, batch: &[Committed]) -> Option<Vec<Bytes>> {
        (!has(batch, READS_DISK)).then(|| self.prepare_all(batch))
    }
    fn try_write(&mut self) -> bool {
        !has(&self.prepared, WAITS_FOR_LOCK)
    }
}

impl StateMachine for Machine {
    fn applied(&self) -> LogIndex {
        self.applied
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let replies = self.prepare_all(batch);
        self.publish().map(|()| replies)
    }
    fn publish(&mut self) -> Result<(), MachineError> {
        if has(&self.prepared, WAITS_FOR_LOCK) {
            let _ = self.lock.recv();
        }
        let is_on_worker = std::thread::current().name().is_some_and(|name| name.starts_with("apply"));
        for entry in std::mem::take(&mut self.prepared) {
            self.applied = entry.index;
            let mut published = self.published.lock().unwrap_or_else(PoisonError::into_inner);
            published.extend(entry.command.map(|command| (command, is_on_worker)));
        }
        Ok(())
    }
    fn non_blocking(&mut self) -> Option<&mut dyn NonBlocking> {
        Some(self)
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(LogIndex::ZERO)
    }
    crate::support::without_snapshots!();
}

async fn start(lock: Receiver<()>) -> (Node, Published) {
    let (log, _) = LogStore::open_on(Arc::new(MemoryDisk::new()), Options::default()).expect("an empty disk");
    let mut config = NodeConfig::new(ME.store);
    config.propose_timeout = std::time::Duration::from_secs(60);
    let node = Node::start(config, 1, log, TransportConfig::new(1, ME.store, "n1")).expect("threads");
    let (opener, published) = (node.clone(), Published::default());
    let machine =
        Machine { applied: LogIndex::ZERO, prepared: Vec::new(), published: Arc::clone(&published), lock };
    let opening = move || opener.open_group(GROUP, &[ME], Box::new(machine));
    tokio::task::spawn_blocking(opening).await.expect("no panic").expect("the group opens");
    (node, published)
}

/// Proposes a command, and returns whether an apply thread published it.
async fn goes_to_worker(node: &Node, published: &Published, command: Bytes) -> bool {
    node.propose(GROUP, command).await.expect("a group of one takes every command");
    published.lock().unwrap_or_else(PoisonError::into_inner).last().expect("it was published").1
}

async fn until_in_place(node: &Node, published: &Published) {
    let is_in_place = || async { (!goes_to_worker(node, published, "small".into()).await).then_some(()) };
    until("a command is applied in place", is_in_place).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_small_commands_that_do_not_block_are_applied_in_place() {
    let (node, published) = start(channel().1).await;
    for command in [READS_DISK.into(), WAITS_FOR_LOCK.into(), Bytes::from(vec![7; 9 << 10])] {
        until_in_place(&node, &published).await;
        assert!(goes_to_worker(&node, &published, command).await);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_write_stalls_no_shard_and_is_not_overtaken() {
    let (unlock, lock) = channel();
    let (node, published) = start(lock).await;
    until_in_place(&node, &published).await;
    let mut proposals = Vec::new();
    for command in [WAITS_FOR_LOCK, "later"] {
        let committed = || async { node.group_status(GROUP).await.expect("it is open").core.commit_index };
        let (before, proposer) = (committed().await, node.clone());
        proposals.push(tokio::spawn(async move { proposer.propose(GROUP, command.into()).await }));
        until("the shard commits it", || async { (committed().await > before).then_some(()) }).await;
    }
    drop(unlock);
    for proposal in proposals {
        proposal.await.expect("no panic").expect("it is applied");
    }
    let published = published.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(published[published.len() - 2].0, WAITS_FOR_LOCK);
    assert_eq!(published[published.len() - 1].0, "later");
    node.shutdown().await;
}
