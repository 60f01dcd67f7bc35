//! The node's implementation of the transport's callbacks: dispatches incoming traffic to the shards.
//!
//! When a leader's process dies, its sockets close and the next dial is refused (`link_down(refused)`). Its followers
//! then campaign within two fifths of the election timeout. When a whole machine fails, no socket closes, and the
//! followers wait for the full timeout.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{Entry, GroupId, LogIndex, ReplicaId, StoreId, Term};
use pontoon_storage::background::BackgroundBudget;
use pontoon_storage::{LogStore, Space};
use pontoon_transport::internal::ReplicaCheck;
use pontoon_transport::{
    Claim, EntrySource, Inbound, OnDisk, PeerRejected, ProposalReply, ReceivePermit, Refused,
    RelayedProposal, Report, SnapshotSink, StateWanted,
};
use tokio::sync::mpsc::UnboundedSender;

use crate::apply::{ApplyHandle, Work};
use crate::elections::full_disks::FullDisks;
use crate::flow::Flow;
use crate::lineage::{Fenced, Lineages};
use crate::peers::callers::{Callers, Role};
use crate::peers::features::Features;
use crate::shard::Input;

/// Delivers the messages from other stores to the shards that own their groups.
pub(crate) struct Delivery {
    pub(crate) shards: Arc<[UnboundedSender<Input>]>,
    pub(crate) apply: ApplyHandle,
    pub(crate) lineages: Arc<Lineages>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) flow: Arc<Flow>,
    pub(crate) features: Arc<Features>,
    pub(crate) full_disks: Arc<FullDisks>,
    /// A peer whose disk sync takes longer than this counts as stalled, and flow control does not wait for
    /// it.
    pub(crate) timeout: Duration,
}

/// Returns the shard that owns a group. Group ids are sequential, so this spreads them evenly.
pub(crate) fn shard_of(group: GroupId, shards: usize) -> usize {
    (group.0 % shards as u64) as usize
}

impl Delivery {
    fn send(&self, shard: usize, input: Input) {
        // Fails only while the node stops.
        let _ = self.shards[shard].send(input);
    }

    /// Splits `items` by the shard of their group and sends each part.
    fn spread<T>(&self, items: Vec<T>, group: impl Fn(&T) -> GroupId, input: impl Fn(Vec<T>) -> Input) {
        let n = self.shards.len();
        let Some(first) = items.first() else { return };
        let shard = shard_of(group(first), n);
        if items.iter().all(|item| shard_of(group(item), n) == shard) {
            self.send(shard, input(items));
            return;
        }
        let mut parts: Vec<Vec<T>> = (0..n).map(|_| Vec::new()).collect();
        for item in items {
            parts[shard_of(group(&item), n)].push(item);
        }
        for (shard, part) in parts.into_iter().enumerate() {
            if !part.is_empty() {
                self.send(shard, input(part));
            }
        }
    }

    /// Stops this store, because `by` has rejected it permanently.
    fn rejected(&self, by: StoreId, reason: String, removed: bool) {
        match self.callers.role(by) {
            None => self.lineages.fence(Fenced { by: Some(by), reason, removed }),
            Some(_) => self.lineages.dispute(Some(by), reason),
        }
    }

    fn everywhere(&self, input: impl Fn() -> Input) {
        for shard in 0..self.shards.len() {
            self.send(shard, input());
        }
    }
}

impl Inbound for Delivery {
    fn receive(&self, _from: StoreId, messages: Vec<(GroupId, Message)>, permit: ReceivePermit) {
        let permit = Arc::new(permit);
        self.spread(
            messages,
            |(group, _)| *group,
            |messages| Input::Receive { messages, permit: Arc::clone(&permit) },
        );
    }

    fn proposals(&self, from: StoreId, proposals: Vec<RelayedProposal>, permit: ReceivePermit) {
        let permit = Arc::new(permit);
        self.spread(
            proposals,
            |p| p.group,
            |proposals| Input::Relayed { from, proposals, permit: Arc::clone(&permit) },
        );
    }

    fn proposal_replies(&self, _from: StoreId, replies: Vec<ProposalReply>) {
        self.spread(replies, |r| r.group, |replies| Input::Replies { replies });
    }

    fn reports(&self, _from: StoreId, reports: Vec<Report>) {
        self.spread(reports, |r| r.group, |reports| Input::Reports { reports });
    }

    fn states_wanted(&self, _from: StoreId, wanted: Vec<StateWanted>) {
        self.spread(wanted, |w| w.group, |wanted| Input::StatesWanted { wanted });
    }

    fn transfers_declined(&self, from: StoreId, groups: Vec<GroupId>) {
        self.spread(groups, |group| *group, |groups| Input::TransfersDeclined { from, groups });
    }

    fn replica_checks(&self, _from: StoreId, checks: Vec<ReplicaCheck>) {
        self.spread(checks, |check| check.group, |checks| Input::Checks { checks });
    }

    fn features(&self, store: StoreId, features: u64) {
        self.features.note(store, features);
    }

    fn unreachable(&self, store: StoreId, groups: Vec<GroupId>) {
        self.spread(groups, |group| *group, |groups| Input::Unreachable { store, groups });
    }

    fn link_down(&self, store: StoreId, refused: bool) {
        if !refused {
            self.lineages.lost(store);
        }
        self.everywhere(|| Input::LinkDown { store, refused });
    }

    fn link_up(&self, store: StoreId) {
        self.lineages.accepted(store);
        self.everywhere(|| Input::LinkUp { store });
    }

    fn admit(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        let is_trusted = |role| role == Role::Provisional && self.lineages.accepted_by().contains(&from);
        if !self.callers.role(from).is_none_or(is_trusted) {
            let reason = format!("store {from} is not in this store's registry");
            return Err(PeerRejected { final_: false, reason });
        }
        self.lineages.admit(from, claim)
    }

    fn meet(&self, from: StoreId, claim: Option<Claim>) -> Result<(), PeerRejected> {
        self.lineages.meet(from, claim)
    }

    fn reached(&self, from: StoreId, batch: u64) {
        self.lineages.reached(from, batch);
    }

    fn disk_waits(&self, from: StoreId, length: Duration) {
        self.flow.note_disk(from, length > self.timeout);
    }

    fn disk_full(&self, from: StoreId, is_full: bool) {
        self.full_disks.set_peer(from, is_full);
    }

    fn fenced(&self, by: StoreId, reason: String) {
        self.rejected(by, reason, false);
    }

    fn may_fence(&self, by: StoreId) -> bool {
        self.callers.role(by).is_none_or(|role| role == Role::Witness)
    }

    fn unexpected_hello(&self, from: StoreId, name: String, address: String, is_same_cluster: bool) {
        self.callers.record(from, name, address, is_same_cluster);
    }

    fn removed(&self, store: StoreId) -> Option<String> {
        self.lineages.removed(store)
    }

    fn advertised(&self, from: StoreId, address: &str) {
        self.lineages.advertise(from, address);
    }

    fn removed_by(&self, by: StoreId, reason: String) {
        self.rejected(by, reason, true);
    }

    fn snapshot_begin(
        &self,
        _from: StoreId,
        group: GroupId,
        message: Message,
    ) -> Result<Box<dyn SnapshotSink>, Refused> {
        let Body::InstallSnapshot(meta) = &message.body else {
            return Err(Refused::Failed {
                reason: "the header is not an InstallSnapshot message".to_owned(),
            });
        };
        let (answer, staged) = pontoon_platform::mpsc::channel();
        let worker = worker_of(group, self.apply.workers());
        self.apply.send(worker, Work::Stage(group, meta.index, answer));
        match staged.recv() {
            Ok(Ok(sink)) => {
                let shard = self.shards[shard_of(group, self.shards.len())].clone();
                // Ignore send errors here and in the sink: the shard's inbox is closed only while the node stops.
                let _ = shard.send(Input::SnapshotStarted { group });
                Ok(Box::new(NotifyingSink {
                    sink,
                    background: self.flow.background.clone(),
                    _end: End { group, shard },
                }))
            }
            Ok(Err(error)) => Err(Refused::Failed { reason: error.to_string() }),
            Err(_) => Err(Refused::Failed { reason: "the store is stopping".to_owned() }),
        }
    }

    fn snapshot_sent(&self, _to: StoreId, group: GroupId, replica: ReplicaId, ok: bool) {
        self.send(shard_of(group, self.shards.len()), Input::SnapshotSent { group, to: replica, ok });
    }
}

/// A snapshot sink that tells the store's background budget of its work, and the group's shard when the transfer completes or fails.
struct NotifyingSink {
    sink: Box<dyn SnapshotSink>,
    background: BackgroundBudget,
    _end: End,
}

struct End {
    group: GroupId,
    shard: UnboundedSender<Input>,
}

impl Drop for End {
    fn drop(&mut self) {
        let _ = self.shard.send(Input::SnapshotEnded { group: self.group });
    }
}

impl SnapshotSink for NotifyingSink {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.background.note_repair();
        self.sink.write(chunk)
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        self.sink.finish()
    }
}

/// Returns the apply worker that owns a group's state machine.
pub(crate) fn worker_of(group: GroupId, workers: usize) -> usize {
    (group.0 % workers as u64) as usize
}

/// Reads Raft log entries for the transport when it serializes an append message.
pub(crate) struct LogEntries {
    pub(crate) log: LogStore,
    /// The number of groups that this store leads, which the transport advertises to peers.
    pub(crate) leads: Arc<AtomicU64>,
}

impl LogEntries {
    /// Returns the `entries` that were read for an append message, unless the log was truncated after the
    /// message was built. The term is checked after the read: a truncation would have changed the term at
    /// `last`, and equal terms at one index imply equal logs up to it.
    fn of_term(
        &self,
        group: GroupId,
        last: LogIndex,
        last_term: Term,
        entries: Option<Vec<Entry>>,
    ) -> Option<Vec<Entry>> {
        entries.filter(|_| self.log.term(group, last) == Some(last_term))
    }
}

impl EntrySource for LogEntries {
    fn entries(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Option<Vec<Entry>> {
        let entries = self.log.entries(group, prev.next()..last.next(), bytes_max).ok();
        self.of_term(group, last, last_term, entries)
    }

    fn entries_at_hand(
        &self,
        group: GroupId,
        prev: LogIndex,
        last: LogIndex,
        last_term: Term,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, OnDisk> {
        let entries = match self.log.cached_entries(group, prev.next()..last.next(), bytes_max) {
            Ok(Some(entries)) => Some(entries),
            Ok(None) => return Err(OnDisk),
            Err(_) => None,
        };
        Ok(self.of_term(group, last, last_term, entries))
    }

    fn durable(&self) -> u64 {
        self.log.durable_batch().0
    }

    fn disk_waits(&self) -> Duration {
        crate::peers::health::reported_disk_wait(&self.log)
    }

    fn is_disk_full(&self) -> bool {
        self.log.space() == Space::AlmostNone
    }

    fn leads(&self) -> u64 {
        self.leads.load(Ordering::Relaxed)
    }
}
