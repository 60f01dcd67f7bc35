//! Fairness among groups that share an apply worker.

use crate::support;

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, StateMachine};
use pontoon_node::{Node, NodeConfig};
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, StoreId};
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_storage::{LogStore, Options};
use pontoon_transport::TransportConfig;

const BUSY: GroupId = GroupId(1);
const QUIET: GroupId = GroupId(2);
/// The group whose batches are all long-running.
const LONG: GroupId = GroupId(3);
const ME: ReplicaId = ReplicaId { store: StoreId(1), number: 1 };
/// The number of commands in the backlog, which is several apply batches.
const COMMANDS: usize = 40;
const COMMAND_BYTES: usize = 60 << 10;

/// The groups whose state machines were called, in order.
type Order = Arc<Mutex<Vec<GroupId>>>;

/// A state machine that is only in memory, so each start applies the whole log.
struct Counter {
    group: GroupId,
    index: LogIndex,
    order: Order,
    /// While set, each call to apply entries blocks until the test sends a signal or drops the sender.
    gate: Option<Receiver<()>>,
}

impl StateMachine for Counter {
    fn applied(&self) -> LogIndex {
        self.index
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.order.lock().unwrap_or_else(PoisonError::into_inner).push(self.group);
        if self.gate.as_ref().is_some_and(|gate| gate.recv().is_err()) {
            self.gate = None;
        }
        self.index = batch.last().map_or(self.index, |entry| entry.index);
        Ok(vec![Bytes::new(); batch.len()])
    }
    fn is_long_running(&self, _: &[Committed]) -> bool {
        self.group == LONG
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(LogIndex::ZERO)
    }
    crate::support::without_snapshots!();
}

fn start(disk: &MemoryDisk, run: u64) -> Node {
    let (log, _) = LogStore::open_on(Arc::new(disk.clone()), Options::default()).expect("the disk is fine");
    let mut config = NodeConfig::new(ME.store);
    (config.apply_threads, config.propose_timeout) = (1, Duration::from_secs(60));
    Node::start(config, run, log, TransportConfig::new(1, ME.store, "n1")).expect("threads")
}

async fn open(node: &Node, group: GroupId, order: &Order, gate: Option<Receiver<()>>) {
    let (node, order) = (node.clone(), Arc::clone(order));
    let machine = Counter { group, index: LogIndex::ZERO, order, gate };
    let opening = move || node.open_group(group, &[ME], Box::new(machine));
    tokio::task::spawn_blocking(opening).await.expect("no panic").expect("the group opens");
}

async fn committed(node: &Node, group: GroupId) -> LogIndex {
    node.group_status(group).await.expect("it is open").core.commit_index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_running_batch_does_not_block_other_groups() {
    let (node, order) = (start(&MemoryDisk::new(), 1), Order::default());
    let (go_on, gate) = channel();
    open(&node, LONG, &order, Some(gate)).await;
    support::until("the long-running batch", || async {
        (!order.lock().unwrap_or_else(PoisonError::into_inner).is_empty()).then_some(())
    })
    .await;
    open(&node, QUIET, &order, None).await;
    node.propose(QUIET, Bytes::new()).await.expect("the worker is free");
    drop(go_on);
    node.propose(LONG, Bytes::new()).await.expect("the state machine is back");
    node.shutdown().await;
}

/// After a restart, one group has a large backlog. The worker's other groups must not wait for all of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_apply_backlog_does_not_block_other_groups() {
    let (disk, order) = (MemoryDisk::new(), Order::default());
    let node = start(&disk, 1);
    open(&node, BUSY, &order, None).await;
    for _ in 0..COMMANDS {
        node.propose(BUSY, vec![7; COMMAND_BYTES].into()).await.expect("a group of one takes every command");
    }
    node.shutdown().await;

    let node = start(&disk.copy(), 2);
    open(&node, QUIET, &order, None).await;
    node.propose(QUIET, Bytes::new()).await.expect("it leads");
    order.lock().unwrap_or_else(PoisonError::into_inner).clear();
    let (go_on, gate) = channel();
    open(&node, BUSY, &order, Some(gate)).await;
    support::until("the busy one's turn", || async {
        (!order.lock().unwrap_or_else(PoisonError::into_inner).is_empty()).then_some(())
    })
    .await;
    let before = committed(&node, QUIET).await;
    let proposed = tokio::spawn({
        let node = node.clone();
        async move { node.propose(QUIET, Bytes::new()).await }
    });
    support::until("it is committed", || async { (committed(&node, QUIET).await > before).then_some(()) })
        .await;
    // Make one more round trip to the shard. Once it responds, it has passed the committed entry to the apply
    // worker.
    committed(&node, QUIET).await;
    drop(go_on);
    proposed.await.expect("no panic").expect("applied");
    support::until("all is applied", || async {
        let status = node.group_status(BUSY).await?;
        (status.applied == status.core.commit_index).then_some(())
    })
    .await;
    let order = order.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let quiet = order.iter().position(|group| *group == QUIET).expect("it was applied");
    assert!(order.len() > 5 && quiet < order.len() / 2, "{order:?}");
    node.shutdown().await;
}

/// An entry cannot be applied in parts, so a slow state machine must move to another thread for the worker's
/// other groups to proceed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_state_machine_does_not_block_other_groups() {
    let (node, order) = (start(&MemoryDisk::new(), 1), Order::default());
    let (go_on, gate) = channel();
    open(&node, BUSY, &order, Some(gate)).await;
    let busy_calls =
        || order.lock().unwrap_or_else(PoisonError::into_inner).iter().filter(|g| **g == BUSY).count();
    let begun = |calls| {
        support::until("its call begins", move || async move { (busy_calls() == calls).then_some(()) })
    };
    let propose = |group| {
        let node = node.clone();
        tokio::spawn(async move { node.propose(group, Bytes::new()).await })
    };
    // Wait for the state machine's first call, which applies the leader's no-op entry.
    begun(1).await;
    go_on.send(()).expect("it waits");
    open(&node, QUIET, &order, None).await;
    let mut calls = 1;
    let slow = loop {
        propose(QUIET).await.expect("no panic").expect("applied");
        let slow = propose(BUSY);
        calls += 1;
        begun(calls).await;
        if tokio::time::timeout(Duration::from_millis(100), propose(QUIET)).await.is_ok() {
            break slow;
        }
        assert!(calls < 100, "the quiet one waits for each of its calls");
        go_on.send(()).expect("it waits");
    };
    // Work that arrives while the state machine is on the slow-apply thread runs afterwards, before the node
    // stops.
    let before = committed(&node, BUSY).await;
    let _next = propose(BUSY);
    support::until("it is committed", || async { (committed(&node, BUSY).await > before).then_some(()) })
        .await;
    committed(&node, BUSY).await;
    assert!(!slow.is_finished());
    tokio::join!(node.shutdown(), async { drop(go_on) });
    assert_eq!(busy_calls(), calls + 1);
}
