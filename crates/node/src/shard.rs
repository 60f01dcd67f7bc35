//! A shard: the event loop that owns a subset of the groups.
//!
//! ```text
//! inbox -> core -> persist (one batch for all groups of the round) -> send -> apply -> reply
//! ```
//! The loop never waits for the disk, the network or a state machine; their results arrive through the inbox. The
//! inbox is unbounded because each of its sources is bounded: proposals and reads by the node's budgets, messages by
//! the transport's receive budget, and completions by the shard's own requests.

pub(crate) mod event_queue;
mod forwarded;
mod heartbeats;
mod hosting;
pub(crate) mod outgoing;
pub(crate) mod replica_checks;
mod round;
pub(crate) mod routing;
mod snapshot_reader;
mod standing;
mod store_events;
pub(crate) mod timers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::Poll;
use std::time::Duration;

use pontoon_raft_core::confchange::{ConfigurationChange, MemberChange};
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, SnapshotMeta, StoreId, Term, Ticket};
use pontoon_raft_core::{GroupMap, ServerChangeDone, ServerChangeError, ServerPhase};
use pontoon_storage::LogStore;
use pontoon_transport::internal::ReplicaCheck;
use pontoon_transport::{ProposalReply, ReceivePermit, RelayedProposal, Report, StateWanted, Transport};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{broadcast, oneshot};

use self::event_queue::StoreEventQueue;
use self::outgoing::Outgoing;
use self::replica_checks::ReplicaChecks;
use self::snapshot_reader::ChargedReader;
use self::timers::Timers;
use crate::apply::{ApplyHandle, Done, Work};
use crate::clock::Clock;
use crate::config::NodeConfig;
use crate::dormant::Dormant;
use crate::elections::first_elections::{EarlyVotes, FirstElections};
use crate::elections::full_disks::FullDisks;
use crate::elections::hand_over::DiskHealth;
use crate::elections::pause::Pauses;
use crate::error::{ControlError, ReadError, StopReason};
use crate::failure::{FailureTest, Failures};
use crate::flow::Flow;
use crate::group_host::{ClosedReplica, GroupHost, MemberRequest, peers_on};
use crate::monitoring::activity::Activity;
use crate::monitoring::lags::{self, Lags};
use crate::monitoring::log_digest::LogDigest;
use crate::peers::origins::Origin;
use crate::peers::suspects::Suspects;
use crate::repair::doubts::DoubtTracker;
use crate::repair::lost_state::SnapshotPermit;
use crate::requests::read_leases::Leases;
use crate::requests::readers::ReadResult;
use crate::retention::catch_up;
use crate::state_machine::SnapshotReader;
use crate::status::GroupStatus;

static SNAPSHOTS: LogDigest = LogDigest::new("sends further snapshots");

/// The maximum number of inputs per event-loop iteration: enough to make good use of a disk sync, and few
/// enough that timers fire on time.
const ROUND_INPUTS_MAX: usize = 1024;
/// Processing a group can create more work for it. One event-loop iteration processes the groups with pending
/// work at most this many times.
const PASSES_PER_ROUND: usize = 4;
/// The maximum number of groups ticked per event-loop iteration. The heartbeats of all groups are due
/// together, and commands should not queue behind all of them.
const TICKS_PER_ROUND: usize = 256;

/// An event in the inbox of a shard, the event loop that runs a subset of the store's groups.
pub(crate) enum Input {
    /// A local proposal. Its caller is already registered in the group's `Waiters`.
    Propose {
        group: GroupId,
        id: EntryId,
    },
    Read {
        group: GroupId,
        reader: oneshot::Sender<ReadResult>,
    },
    Receive {
        messages: Vec<(GroupId, Message)>,
        permit: Arc<ReceivePermit>,
    },
    Relayed {
        from: StoreId,
        proposals: Vec<RelayedProposal>,
        permit: Arc<ReceivePermit>,
    },
    Replies {
        replies: Vec<ProposalReply>,
    },
    Persisted {
        tickets: Vec<(GroupId, Ticket)>,
        ok: bool,
    },
    /// A report from an apply worker.
    Machine {
        group: GroupId,
        done: Done,
    },
    SnapshotSent {
        group: GroupId,
        to: ReplicaId,
        ok: bool,
    },
    Unreachable {
        store: StoreId,
        groups: Vec<GroupId>,
    },
    LinkDown {
        store: StoreId,
        refused: bool,
    },
    LinkUp {
        store: StoreId,
    },
    /// Flow-control reports, in which remote followers say how much of the log they have absorbed.
    Reports {
        reports: Vec<Report>,
    },
    /// Remote replicas have lost their state, and request snapshots from leaders on this store.
    StatesWanted {
        wanted: Vec<StateWanted>,
    },
    /// The followers of these groups on the store `from` will not take over the leadership.
    TransfersDeclined {
        from: StoreId,
        groups: Vec<GroupId>,
    },
    Checks {
        checks: Vec<ReplicaCheck>,
    },
    /// An incoming snapshot transfer has started.
    SnapshotStarted {
        group: GroupId,
    },
    /// An incoming snapshot transfer has completed or failed.
    SnapshotEnded {
        group: GroupId,
    },
    /// Discard the local replica's state and fetch it again.
    ReplaceState {
        group: GroupId,
        reason: String,
        answer: oneshot::Sender<Result<(), ControlError>>,
    },
    /// These entries of the group's log are damaged.
    LogDamaged {
        group: GroupId,
        indexes: Vec<LogIndex>,
    },
    /// Make the state durable now.
    SyncState {
        group: GroupId,
    },
    /// Flow-control tokens have become available for these waiting groups.
    TokensFor {
        groups: Vec<GroupId>,
    },
    /// The flow-control settings have changed, so all groups must be processed again.
    FlowSwitched,
    /// The store's disk hangs.
    DiskHangs,
    Open {
        host: Box<GroupHost>,
        /// For a new group, whether this store's replica should be its first leader.
        is_first: Option<bool>,
        /// `None` if the replica's peers need no check.
        origin: Option<Origin>,
    },
    Close {
        group: GroupId,
        done: Option<oneshot::Sender<()>>,
    },
    Status {
        group: GroupId,
        answer: oneshot::Sender<Option<GroupStatus>>,
    },
    /// Asks for the milliseconds since `store` last forwarded a command of the group.
    LastForward {
        group: GroupId,
        store: StoreId,
        answer: oneshot::Sender<Option<u64>>,
    },
    Lags {
        answer: UnboundedSender<Lags>,
    },
    Transfer {
        group: GroupId,
        to: Option<StoreId>,
        /// Set if the leader transfer only serves load balancing. The transfer is then refused if its target
        /// stepped down earlier because it could not reach all voters.
        offered: bool,
        /// Gets a message if the target declines the leadership.
        declined: Option<oneshot::Sender<()>>,
        answer: oneshot::Sender<Result<(), ControlError>>,
    },
    TakeLeadership {
        group: GroupId,
        answer: oneshot::Sender<Result<(), ControlError>>,
    },
    ElectionTimer {
        group: GroupId,
        id: EntryId,
        millis: u64,
        answer: oneshot::Sender<Result<(), ControlError>>,
    },
    ChangeMembers {
        group: GroupId,
        request: MemberRequest,
        answer: oneshot::Sender<Result<ServerPhase, ServerChangeError>>,
    },
    /// Add the voter `new`, and turn `old` into a learner in the same step.
    Replace {
        group: GroupId,
        old: ReplicaId,
        new: ReplicaId,
        answer: oneshot::Sender<Result<ServerPhase, ServerChangeError>>,
    },
    /// Turn a voter into a learner.
    Demote {
        group: GroupId,
        replica: ReplicaId,
        answer: oneshot::Sender<Result<ServerPhase, ServerChangeError>>,
    },
    /// Transfer all leaderships, because the store is about to stop.
    HandOver,
    /// Fail the whole store, because a component that all groups depend on, other than the log, has failed.
    GiveUp,
}

/// The state of one shard.
pub(crate) struct Shard {
    pub(crate) config: Arc<NodeConfig>,
    pub(crate) clock: Clock,
    pub(crate) log: LogStore,
    pub(crate) transport: Transport,
    pub(crate) apply: ApplyHandle,
    pub(crate) flow: Arc<Flow>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) failures: Arc<Failures>,
    /// The values are boxed, so that the map's spare capacity costs little.
    pub(crate) groups: GroupMap<Box<GroupHost>>,
    /// The counters of each replica that this process has closed, in case the group is opened here again.
    pub(crate) closed: GroupMap<ClosedReplica>,
    pub(crate) checks: ReplicaChecks,
    pub(crate) timers: Timers,
    /// The segment that the log store was writing to at the last [`Shard::check_segments`].
    pub(crate) segment: u32,
    /// The connected stores. An idle group suspends its heartbeats without waiting for followers on
    /// disconnected stores.
    pub(crate) linked: BTreeSet<StoreId>,
    /// Pending notifications to groups about a store's loss or return.
    pub(crate) waking: StoreEventQueue,
    pub(crate) dormant: Arc<Dormant>,
    pub(crate) inboxes: Inboxes,
    pub(crate) round: Round,
    pub(crate) elections: Elections,
    pub(crate) repairs: Repairs,
    pub(crate) observers: Observers,
    pub(crate) failed: bool,
}

/// The shard's inbox, and the senders to all shards.
pub(crate) struct Inboxes {
    pub(crate) receiver: UnboundedReceiver<Input>,
    pub(crate) own: UnboundedSender<Input>,
    /// The inboxes of all shards.
    pub(crate) all: Arc<[UnboundedSender<Input>]>,
}

/// The work that the current event-loop iteration has collected; see `shard/round.rs`.
#[derive(Default)]
pub(crate) struct Round {
    pub(crate) dirty: Vec<GroupId>,
    /// The messages to send at the end of this event-loop iteration.
    pub(crate) outgoing: Outgoing,
    /// The transport's memory permits for the messages received in this iteration, held until their log write
    /// is durable. A follower with a slow disk thus applies backpressure instead of buffering in memory.
    pub(crate) permits: Vec<Arc<ReceivePermit>>,
    /// Groups, of this or any other shard, to wake because flow-control tokens have become available for
    /// them.
    pub(crate) wakes: BTreeSet<GroupId>,
}

/// The state that decides whether and when the replicas campaign; see `elections.rs`.
pub(crate) struct Elections {
    /// The queue that staggers the elections of opened groups that have not found a leader yet.
    pub(crate) starting: FirstElections,
    /// Buffered vote requests for groups that are not open on this store yet.
    pub(crate) early: EarlyVotes,
    pub(crate) full_disks: Arc<FullDisks>,
    pub(crate) pauses: Pauses,
}

/// The store's trackers of replicas that recover; see `repair.rs`.
pub(crate) struct Repairs {
    pub(crate) doubts: Arc<DoubtTracker>,
    /// Lets a few groups with a lost state request a snapshot at a time.
    pub(crate) snapshot_permit: Arc<SnapshotPermit>,
}

/// The recipients of the shard's reports about its groups.
pub(crate) struct Observers {
    pub(crate) activity: Arc<Activity>,
    /// Publishes the results of membership changes.
    pub(crate) member_events: broadcast::Sender<(GroupId, ServerChangeDone)>,
    /// Counts leader and membership changes across all groups of the store.
    pub(crate) news: Arc<AtomicU64>,
    pub(crate) suspects: Arc<Suspects>,
}

/// Yields to the runtime's other tasks. tokio's `yield_now` would also poll the I/O driver, which costs a system call
/// per round.
async fn yield_to_runtime() {
    let mut has_waited = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Shard {
    /// Runs the event loop until the node aborts the task. Cancellation between two rounds loses only state that a
    /// crash would lose too.
    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::with_capacity(ROUND_INPUTS_MAX);
        let sleep = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(sleep);
        let mut armed = None;
        loop {
            let deadlines = [
                self.timers.next(),
                self.waking.next(),
                self.elections.starting.next(),
                self.flow.next_pass(),
            ];
            let next = deadlines.into_iter().flatten().min();
            if next != armed {
                armed = next;
                if let Some(at) = next {
                    sleep.as_mut().reset(self.clock.instant(at));
                }
            }
            tokio::select! {
                biased;
                n = self.inboxes.receiver.recv_many(&mut inputs, ROUND_INPUTS_MAX) => if n == 0 { return },
                () = &mut sleep, if armed.is_some() => armed = None,
            }
            // Yield, so that other runnable tasks can queue their inputs for this event-loop iteration. An
            // idle store has no such tasks and loses no time, while on a busy store the batches grow with the
            // load.
            yield_to_runtime().await;
            while inputs.len() < ROUND_INPUTS_MAX {
                match self.inboxes.receiver.try_recv() {
                    Ok(input) => inputs.push(input),
                    Err(_) => break,
                }
            }
            let now = self.clock.now();
            self.elections.pauses.note_iteration(now, next, self.config.election_timer_ms);
            for input in inputs.drain(..) {
                self.handle(now, input);
            }
            let disk = DiskHealth::of(&self.log);
            self.elections.full_disks.note_space(disk.space);
            self.check_disk(disk);
            self.check_segments();
            self.wake_some(now);
            self.start_some(now, disk);
            self.tick_groups(now, disk, TICKS_PER_ROUND);
            // The inputs may have returned flow-control tokens that other groups are waiting for.
            self.wake_token_waiters(now);
            // Processing a group can create more work for it, for example when its leader appends a command.
            // A few passes suffice, and the rest waits for the next iteration of the loop.
            for _ in 0..PASSES_PER_ROUND {
                if self.round.dirty.is_empty() && self.round.outgoing.is_empty() {
                    break;
                }
                let applies = self.finish_round(now);
                if applies.may_run_in_place() {
                    // Let the connections send this round's messages first.
                    yield_to_runtime().await;
                }
                self.apply.submit(applies);
            }
            self.round.permits.clear();
            if let Some(group) = self.round.dirty.first()
                && let Some(host) = self.groups.get_mut(group)
            {
                self.timers.set(*group, &mut host.timer, Some(now));
            }
        }
    }

    fn handle(&mut self, now: u64, input: Input) {
        match input {
            Input::Propose { group, id } => self.on(group, |host| host.commands.arrived.push(id)),
            Input::Read { group, reader } => match self.groups.get_mut(&group) {
                Some(host) => {
                    host.reads.waiting.push(reader);
                    mark(&mut self.round.dirty, host);
                }
                None => drop(reader.send(Err(ReadError::NoReplica { group }))),
            },
            // Failure injection: drop all incoming group traffic.
            Input::Receive { .. }
            | Input::Relayed { .. }
            | Input::Replies { .. }
            | Input::Reports { .. }
            | Input::StatesWanted { .. }
            | Input::Checks { .. }
                if self.failures.drops_all_messages() => {}
            Input::Receive { messages, permit } => {
                for (group, message) in messages {
                    self.receive(now, group, message);
                }
                self.round.permits.push(permit);
            }
            Input::Relayed { from, proposals, permit } => self.relayed(now, from, proposals, &permit),
            Input::Replies { replies } => self.replies(replies),
            Input::Persisted { tickets, ok } => self.persisted(now, tickets, ok),
            Input::Machine { group, done } => match done {
                Done::Applied { index, term } => self.applied(group, index, term),
                Done::Synced { index } => self.on(group, |host| {
                    host.retention.syncing = false;
                    host.retention.synced = host.retention.synced.max(index);
                }),
                Done::Unreadable { index } => self.entry_unreadable(now, group, index),
                Done::Failed => self.on(group, |host| host.core.persist_failed()),
                Done::SnapshotMade { to, meta, reader } => self.send_snapshot(group, to, meta, reader),
            },
            Input::SnapshotSent { group, to, ok } => {
                let config = Arc::clone(&self.config);
                self.on(group, |host| {
                    catch_up::snapshot_sent(host, &config, to, ok);
                    host.core.snapshot_sent(now, to, ok);
                });
            }
            Input::Unreachable { store, groups } => {
                for group in groups {
                    self.on(group, |host| {
                        for peer in peers_on(host, store) {
                            host.core.unreachable(now, peer);
                        }
                    });
                }
            }
            Input::LinkDown { store, refused } => self.link_down(now, store, refused),
            Input::LinkUp { store } => self.link_up(store),
            Input::Reports { reports } => self.reports(now, reports),
            Input::StatesWanted { wanted } => {
                for wanted in wanted {
                    self.state_wanted(now, wanted);
                }
            }
            Input::TransfersDeclined { from, groups } => {
                for group in groups {
                    self.on(group, |host| host.hand_over.note_declined(&mut host.core, group, now, from));
                }
            }
            Input::Checks { checks } => self.receive_checks(now, checks),
            Input::SnapshotStarted { group } => self.snapshot_started(now, group),
            Input::SnapshotEnded { group } => self.snapshot_ended(now, group),
            Input::ReplaceState { group, reason, answer } => self.replace_state(now, group, &reason, answer),
            Input::LogDamaged { group, indexes } => self.log_damaged(now, group, &indexes),
            Input::SyncState { group } => self.sync_state(group),
            Input::TokensFor { groups } => {
                for group in groups {
                    self.tokens_for(group);
                }
            }
            Input::DiskHangs => self.disk_hangs(),
            Input::FlowSwitched => {
                let all: Vec<_> = self.groups.keys().copied().collect();
                for group in all {
                    self.on(group, |_| ());
                }
            }
            Input::Open { host, is_first, origin } => self.open(now, host, is_first, origin),
            Input::Close { group, done } => self.close(group, done),
            Input::Status { group, answer } => {
                let status = self.groups.get(&group).map(|host| GroupStatus::of(host, now));
                let _ = answer.send(status);
            }
            Input::LastForward { group, store, answer } => {
                let at = self.groups.get(&group).and_then(|host| host.commands.ledgers.last_used(store));
                let _ = answer.send(at.map(|at| now.saturating_sub(at)));
            }
            Input::Lags { answer } => drop(answer.send(lags::of_shard(&self.groups))),
            Input::Transfer { group, to, offered, declined, answer } => {
                let result = match self.groups.get_mut(&group) {
                    Some(host) if offered && host.core.stands_in_for().map(|before| before.store) == to => {
                        Err(ControlError::PartlyPartitioned { group })
                    }
                    Some(host) => {
                        transfer(host, now, to).map(|()| host.hand_over.watch(&host.core, declined))
                    }
                    None => Err(ControlError::NoReplica { group }),
                };
                self.on(group, |_| {});
                let _ = answer.send(result);
            }
            Input::TakeLeadership { group, answer } => {
                let _ = answer.send(self.campaign(now, group));
            }
            Input::ElectionTimer { group, id, millis, answer } => {
                let mut result = Err(ControlError::NoReplica { group });
                self.on(group, |host| {
                    let proposed = host.core.propose_election_timer(now, id, millis);
                    result = proposed.map(|_| ()).map_err(ControlError::from);
                });
                let _ = answer.send(result);
            }
            // If the group is not open, the response channel is dropped, which the caller reports as
            // `NoReplica`.
            Input::ChangeMembers { group, request, answer } => {
                let failures = Arc::clone(&self.failures);
                self.on(group, |host| {
                    failures.asked_to_change(host);
                    let _ = answer.send(request.ask(host, now));
                });
            }
            Input::Replace { group, old, new, answer } => {
                let failures = Arc::clone(&self.failures);
                self.on(group, |host| {
                    failures.asked_to_change(host);
                    let _ = answer.send(host.core.replace_server(now, old, new));
                });
            }
            Input::Demote { group, replica, answer } => {
                let change = ConfigurationChange::Change(vec![MemberChange::AddLearner(replica)]);
                self.on(group, |host| {
                    let result = if host.core.configuration().is_voter(replica) {
                        host.core.propose_configuration(now, EntryId::NONE, &change).map_err(Into::into)
                    } else {
                        Err(ServerChangeError::AlreadyGone)
                    };
                    let _ = answer.send(result.map(|_| ServerPhase::Committing));
                });
            }
            Input::GiveUp => self.fail(StopReason::MachineFailed),
            Input::HandOver => {
                let led: Vec<_> =
                    self.groups.iter().filter(|(_, h)| h.core.is_leader()).map(|(id, _)| *id).collect();
                for group in led {
                    self.on(group, |host| {
                        if let Err(error) = host.core.transfer_leadership(now, None) {
                            tracing::debug!(group = %host.shared.id, %error, "cannot transfer leadership");
                        }
                    });
                }
            }
        }
    }

    /// Runs `f` on a group, and marks the group for processing at the end of this event-loop iteration.
    pub(crate) fn on(&mut self, group: GroupId, f: impl FnOnce(&mut GroupHost)) {
        if let Some(host) = self.groups.get_mut(&group) {
            f(host);
            mark(&mut self.round.dirty, host);
        }
    }

    /// Starts an election in a group, even if it has a leader.
    fn campaign(&mut self, now: u64, group: GroupId) -> Result<(), ControlError> {
        let host = self.groups.get_mut(&group).ok_or(ControlError::NoReplica { group })?;
        if DiskHealth::of(&self.log).hangs(&host.core) {
            return Err(ControlError::DiskStalled { group });
        }
        if host.repair.lost.is_some() {
            return Err(ControlError::StateLost { group });
        }
        host.leadership.asked_to_lead = true;
        host.core.campaign(now);
        mark(&mut self.round.dirty, host);
        Ok(())
    }

    fn persisted(&mut self, now: u64, tickets: Vec<(GroupId, Ticket)>, ok: bool) {
        if !ok {
            if !self.failed {
                tracing::error!(
                    "the log store failed; this store takes no part in any group until it is restarted"
                );
            }
            self.fail(StopReason::DiskFailed);
            return;
        }
        for (group, ticket) in tickets {
            let Some(host) = self.groups.get_mut(&group) else { continue };
            if let Some((_, restore)) =
                host.restoring.take_if(|restoring| restoring.0 <= ticket).map(|it| *it)
            {
                self.failures.crash_if(FailureTest::CrashBeforeSendingInstallSnapshotReply);
                // Queue the snapshot's activation before notifying the core, which may then release the
                // entries that follow the snapshot for applying.
                self.apply.send(host.shared.worker, Work::Activate(group, restore));
            }
            host.core.persisted(now, ticket);
            if host.commands.appending.is_some_and(|appending| appending <= ticket) {
                host.commands.appending = None;
            }
            mark(&mut self.round.dirty, host);
        }
    }

    fn applied(&mut self, group: GroupId, index: LogIndex, term: Term) {
        let Some(host) = self.groups.get_mut(&group) else { return };
        host.core.applied(index);
        host.flow.note_applied(index);
        Self::finish_state_recovery(host, &self.repairs.snapshot_permit, index);
        if term > host.applied_term {
            host.applied_term = term;
            // An entry of a later term has been applied. A command that was sent to a leader of an earlier
            // term and is not applied by now never will be, so retry it.
            for (id, waiter) in host.shared.waiters.lock().iter_mut() {
                if waiter.attempt.settled(term) {
                    host.commands.arrived.push(*id);
                }
            }
        }
        mark(&mut self.round.dirty, host);
    }

    fn send_snapshot(
        &mut self,
        group: GroupId,
        to: ReplicaId,
        meta: SnapshotMeta,
        reader: Box<dyn SnapshotReader>,
    ) {
        let Some(host) = self.groups.get_mut(&group) else { return };
        if !host.core.is_leader() {
            host.retention.sending.retain(|(replica, _)| *replica != to);
            return;
        }
        let index = meta.index;
        debug_assert!(meta.term <= host.core.term(), "a snapshot is of a later term than its sender");
        let message = Message {
            from: host.core.id(),
            to,
            term: host.core.term(),
            doubt: None,
            body: Body::InstallSnapshot(meta),
        };
        if SNAPSHOTS.should_log() {
            tracing::info!(%group, %to, %index, "sends a snapshot");
        }
        host.retention.sending.retain(|(replica, _)| *replica != to);
        host.retention.sending.push((to, index));
        let reader = ChargedReader { reader, background: self.log.background().clone() };
        self.transport.send_snapshot(to.store, group, message, Box::new(reader));
    }

    /// Handles a failure of the store: no replica votes or acknowledges from now on.
    fn fail(&mut self, reason: StopReason) {
        self.failed = true;
        for host in self.groups.values_mut() {
            host.core.persist_failed();
            host.shared.stop(reason);
            mark(&mut self.round.dirty, host);
        }
    }
}

/// Marks a group as having pending work, so that the shard processes it at the end of this event-loop
/// iteration.
pub(crate) fn mark(dirty: &mut Vec<GroupId>, host: &mut GroupHost) {
    if !std::mem::replace(&mut host.dirty, true) {
        dirty.push(host.shared.id);
    }
}

pub(crate) fn set_timer(timers: &mut Timers, host: &mut GroupHost) {
    let deadlines = [host.core.next_deadline(), deadline(host)];
    let hold = host.hand_over.hold_until.unwrap_or(0);
    let deadline = deadlines.into_iter().flatten().min().map(|at| at.max(hold));
    timers.set(host.shared.id, &mut host.timer, deadline);
    host.shrink_if_quiesced();
}

/// Returns the group's next deadline outside its Raft core.
pub(crate) fn deadline(host: &GroupHost) -> Option<u64> {
    let lost = host.repair.lost.as_ref().map(|lost| lost.next_deadline());
    let deadlines = [host.retry_at, host.commands.relay.next_deadline(), host.flow.next_deadline(), lost];
    deadlines.into_iter().flatten().min()
}

fn transfer(host: &mut GroupHost, now: u64, to: Option<StoreId>) -> Result<(), ControlError> {
    let group = host.shared.id;
    let to = match to {
        None => None,
        Some(store) => {
            let replica = peers_on(host, store).first().copied();
            let to = replica.ok_or(ControlError::TargetHasNoReplica { group, store })?;
            // Reject a leader transfer to a target that has not been sent every entry yet. The group would
            // accept no commands until that target had caught up, which flow control may slow down.
            let next = host.core.last_index().next();
            let lacks = host.core.followers().find(|follower| follower.id == to);
            let lacks = lacks.map_or(0, |follower| next.0.saturating_sub(follower.next_index.0));
            if lacks > 0 {
                return Err(ControlError::TargetLags { group, store, entries: lacks });
            }
            Some(to)
        }
    };
    host.core.transfer_leadership(now, to).map_err(ControlError::from)
}
