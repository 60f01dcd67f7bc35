//! A proposal gets the reply of its own entry.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use bytes::Bytes;
use pontoon_node::state_machine::{Committed, MachineError, StateMachine};
use pontoon_node::{Node, NodeConfig, ProposeError, StopReason};
use pontoon_raft_core::types::{LogIndex, ReplicaId, StoreId};
use pontoon_storage::LogStore;
use pontoon_storage::disk::memory::MemoryDisk;
use pontoon_transport::TransportConfig;

use crate::support::{self, GROUP, until};

/// Replies to each command with the command itself, except to `missing` and `extra`, which get too few and too many replies.
#[derive(Default)]
struct Echo {
    applied: LogIndex,
    /// Uses `prepare` and `publish` instead of `apply`.
    prepares: bool,
    /// If set, `apply` blocks until the test drops this channel's sender.
    gate: Option<Receiver<()>>,
}

impl StateMachine for Echo {
    fn applied(&self) -> LogIndex {
        self.applied
    }
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        if let Some(gate) = self.gate.take() {
            let _ = gate.recv();
        }
        self.applied = batch.last().map_or(self.applied, |entry| entry.index);
        let replies = |entry: &Committed| match entry.command.clone().unwrap_or_default() {
            command if command == "missing" => vec![],
            command if command == "extra" => vec![command; 2],
            command => vec![command],
        };
        Ok(batch.iter().flat_map(replies).collect())
    }
    fn prepare(&mut self, batch: &[Committed]) -> Result<Option<Vec<Bytes>>, MachineError> {
        self.prepares.then(|| self.apply(batch)).transpose()
    }
    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        Ok(LogIndex::ZERO)
    }
    crate::support::without_snapshots!();
}

/// Starts a single store. Every start passes the same `origin` to `Node::start`.
async fn start(disk: MemoryDisk, machine: Echo) -> Node {
    let me = ReplicaId { store: StoreId(1), number: 1 };
    let (log, _) = LogStore::open_on(Arc::new(disk), support::options()).expect("the disk is fine");
    let mut config = NodeConfig::new(me.store);
    config.propose_timeout = std::time::Duration::from_secs(60);
    let node = Node::start(config, 1, log, TransportConfig::new(1, me.store, "n1")).expect("threads");
    let opening = node.clone();
    let open = move || opening.open_group(GROUP, &[me], Box::new(machine));
    tokio::task::spawn_blocking(open).await.expect("no panic").expect("the group opens");
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_after_a_restart_does_not_get_the_reply_of_a_replayed_entry() {
    let disk = MemoryDisk::new();
    let node = start(disk.clone(), Echo::default()).await;
    // The first entry fills an apply batch, so the worker reads the second only after the test has unblocked
    // `apply`.
    let earlier = [Bytes::from(vec![7; 40 << 10]), "a".into()];
    for command in &earlier {
        assert_eq!(node.propose(GROUP, command.clone()).await.as_ref(), Ok(command));
    }
    let crashed = disk.copy();
    node.shutdown().await;

    let (open_gate, gate) = channel();
    let node = start(crashed, Echo { gate: Some(gate), ..Echo::default() }).await;
    let replay_after_both_wait = async {
        until("two waiting proposals", || async { (node.load().proposals == 2).then_some(()) }).await;
        drop(open_gate);
    };
    let (x, y, ()) = tokio::join!(
        node.propose(GROUP, "x".into()),
        node.propose(GROUP, "y".into()),
        replay_after_both_wait
    );
    assert!(x == Ok("x".into()) && y == Ok("y".into()), "a proposal got the reply of an earlier one");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_number_of_replies_stops_the_replica() {
    for (command, prepares) in [("missing", false), ("extra", false), ("missing", true), ("extra", true)] {
        let node = start(MemoryDisk::new(), Echo { prepares, ..Echo::default() }).await;
        assert_eq!(node.propose(GROUP, "a".into()).await, Ok("a".into()));
        let stopped = Err(ProposeError::Stopped { reason: StopReason::MachineFailed });
        assert_eq!(node.propose(GROUP, command.into()).await, stopped, "{command}, prepares: {prepares}");
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_no_follower_could_receive_is_rejected() {
    let node = start(MemoryDisk::new(), Echo::default()).await;
    let replied = node.propose(GROUP, vec![0; 16 << 20].into()).await.map(|reply| reply.len());
    let error = replied.expect_err("it exceeds one message");
    assert!(error.to_string().contains("raise `message_bytes_max`"), "{error}");
    assert_eq!(error.status().executed(), Some(false));
    assert_eq!(node.propose(GROUP, "a".into()).await, Ok("a".into()));
    node.shutdown().await;
}
