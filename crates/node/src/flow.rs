//! Replication flow control: connects the shards to `pontoon-flow`, which makes the decisions.
//!
//! A leader takes *tokens* (bytes) from a pool for each follower's store when it sends entries. The follower
//! returns them with an *admission report*, which says how much of the log it has absorbed. A *send credit*
//! is the number of bytes that the Raft core may send to one follower. *Regular* commands are client writes;
//! *elastic* commands are bulk or background writes, which yield to them.
//!
//! Each time a shard processes a group that this store leads, it calls [`GroupFlow::begin`] (leadership and
//! follower states), [`Gate::passes`] for each waiting command, [`GroupFlow::plan`] (send credits), the
//! core's `ready`, and [`GroupFlow::end`] (appended and sent entries).

mod tokens;
pub(crate) mod wait_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_flow::{
    ASK_AFTER_MS, Admitted, BacklogLimits, Class, Controller, EntryCost, FollowerState, LargeCommandWindow,
    Limits, LogTracker, Mode, Origin, PerClass, Pools, QueueScan, StoreView, Verdict,
};
use pontoon_raft_core::Group;
use pontoon_raft_core::message::{AppendReply, Body, Entries, Message};
use pontoon_raft_core::status::FollowerState as Sends;
use pontoon_raft_core::types::{Entry, GroupId, LogIndex, ReplicaId, StoreId, Term};
use pontoon_storage::background::BackgroundBudget;
use pontoon_storage::{GroupLog, LogStore};
use pontoon_transport::Report;

use self::wait_queue::WaitQueue;
use crate::monitoring::rejections::Rejections;
use crate::shared::GroupShared;

/// A group whose commands wait for flow-control tokens is woken when tokens are returned, and also polls at
/// this interval, in milliseconds.
const POLL_INTERVAL_MS: u64 = 50;
/// The number of entries sampled to estimate the mean size of the entries that a follower has yet to be sent.
const SAMPLE_ENTRIES: u64 = 1_000;
/// The context id of a read-index request that no client made, and that only triggers heartbeats; see
/// [`GroupFlow::announce_commit`].
const COMMIT_READ_CONTEXT: u64 = u64::MAX;

/// The flow-control state that all shards of a store share.
#[derive(Debug)]
pub(crate) struct Flow {
    pools: Mutex<Pools>,
    /// A copy of the flow-control mode in `pools`, which can be read without taking the lock.
    mode: AtomicU8,
    /// The number of completed client writes; `answered_micros` is their total latency in microseconds.
    /// `passed` and `passed_micros` hold both values as of the last update of the background write rate limit
    /// (`pass`), and change only under the lock of `pools`.
    answered: AtomicU64,
    answered_micros: AtomicU64,
    passed: AtomicU64,
    passed_micros: AtomicU64,
    /// The time at which `pass` last updated the rate limit of background writes.
    passed_at: AtomicU64,
    /// The time by which `pass` must next update the rate limit of background writes, or `u64::MAX` for
    /// never. Copied from `pools`, to be read without the lock.
    next_pass: AtomicU64,
    /// The wait queue of commands that lack flow-control tokens.
    pub(crate) queue: WaitQueue,
    pub(crate) rejections: Rejections,
    pub(crate) background: BackgroundBudget,
}

impl Flow {
    pub(crate) fn new(mode: Mode, limits: Limits, background: BackgroundBudget) -> Self {
        let flow = Self {
            pools: Mutex::new(Pools::new(mode, limits)),
            mode: AtomicU8::new(0),
            answered: AtomicU64::new(0),
            answered_micros: AtomicU64::new(0),
            passed: AtomicU64::new(0),
            passed_micros: AtomicU64::new(0),
            passed_at: AtomicU64::new(u64::MAX),
            next_pass: AtomicU64::new(u64::MAX),
            queue: WaitQueue::default(),
            rejections: Rejections::default(),
            background,
        };
        flow.set_mode(mode);
        flow
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Pools> {
        // Poisoning can be ignored: a panic under this lock ends the panicking shard, and that fails the
        // whole store.
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn mode(&self) -> Mode {
        Mode::ALL[usize::from(self.mode.load(Ordering::Relaxed))]
    }

    /// Sets the flow-control mode. The caller must then make the shards process every group again.
    pub(crate) fn set_mode(&self, mode: Mode) {
        self.lock().set_mode(mode);
        let at = Mode::ALL.iter().position(|known| *known == mode).unwrap_or_default();
        self.mode.store(u8::try_from(at).unwrap_or_default(), Ordering::Relaxed);
    }

    pub(crate) fn set_limits(&self, limits: Limits) {
        self.lock().set_limits(limits);
    }

    /// Records the latency of a completed regular command.
    pub(crate) fn note_answered(&self, took: Duration) {
        self.answered.fetch_add(1, Ordering::Relaxed);
        self.answered_micros
            .fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the number of completed regular commands since the start, and their total latency in microseconds.
    pub(crate) fn answered(&self) -> (u64, u64) {
        (self.answered.load(Ordering::Relaxed), self.answered_micros.load(Ordering::Relaxed))
    }

    /// Passes the latency of the latest commands to the rate limit of elastic work and to the store's load signal. Called in each
    /// iteration of a shard's event loop. Returns the groups that the limit no longer blocks.
    pub(crate) fn pass(&self, now: u64) -> BTreeSet<GroupId> {
        if self.passed_at.swap(now, Ordering::Relaxed) == now {
            return BTreeSet::new();
        }
        // The command count and the latency total are not read atomically, so a concurrent command skews the
        // mean latency slightly.
        let mut pools = self.lock();
        let (commands, micros) = self.answered();
        let commands_before = self.passed.swap(commands, Ordering::Relaxed);
        let micros_before = self.passed_micros.swap(micros, Ordering::Relaxed);
        pools.pass(now, commands - commands_before, micros - micros_before);
        self.background.with(|budget, now_us| pools.report_to(budget, now_us));
        self.next_pass.store(pools.next_pass().unwrap_or(u64::MAX), Ordering::Relaxed);
        pools.take_wakes()
    }

    /// Returns the time by which a shard must next call `pass` to update the rate limit of background writes.
    pub(crate) fn next_pass(&self) -> Option<u64> {
        Some(self.next_pass.load(Ordering::Relaxed)).filter(|at| *at != u64::MAX)
    }

    /// Records whether a peer's disk is stalled. Groups that waited for tokens from that peer are processed
    /// again in the next event-loop iteration.
    pub(crate) fn note_disk(&self, store: StoreId, hangs: bool) {
        self.lock().set_stalled(store, hangs);
    }

    pub(crate) fn view(&self) -> FlowView {
        let pools = self.lock();
        FlowView {
            mode: pools.mode(),
            limits: pools.limits(),
            unaccounted_bytes: pools.unaccounted(),
            elastic_bytes_per_second: pools.elastic_bytes_per_second(),
            stores: pools.views().collect(),
        }
    }
}

/// A snapshot of a store's flow-control state, for status and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlowView {
    /// The classes of work that are subject to flow control.
    pub mode: Mode,
    /// The current sizes of the flow-control token pools.
    pub limits: Limits,
    /// The flow-control tokens, in bytes, that were returned to a pool without having been taken from it. Any
    /// value but 0 indicates a bug.
    pub unaccounted_bytes: u64,
    /// The rate limit of elastic (low-priority) traffic: bulk and background commands, and entries for
    /// lagging followers.
    pub elastic_bytes_per_second: u64,
    /// The flow-control token pools of each store that this one replicates to.
    pub stores: Vec<StoreView>,
}

/// The flow-control state of one group.
#[derive(Debug)]
pub(crate) struct GroupFlow {
    /// The leader's flow controller. Set while this replica leads and flow control is on.
    controller: Option<Box<Controller>>,
    /// Tracks how much of the leader's log this replica has absorbed. The replica reports that position to
    /// the leader, which then gets its flow-control tokens back.
    log: LogTracker,
    /// The time at which this follower last sent its leader a flow-control report.
    reported_at: u64,
    /// The number of bytes that the Raft core was last allowed to send to each follower.
    credits: BTreeMap<ReplicaId, Option<u64>>,
    /// The index ranges of the elastic (low-priority) entries that were proposed since the core's last
    /// `Ready`.
    elastic: Vec<Range<LogIndex>>,
    /// The time at which the group next checks for flow-control tokens, while commands wait for them.
    poll_at: Option<u64>,
    /// The log index of the group configuration that `controller` was last given.
    configured_at: LogIndex,
    /// Whether nothing that affects flow control has changed since the shard began to process the group
    /// (`begin`). If so, the remaining flow-control steps take a fast path.
    is_unchanged: bool,
    /// Limits the large commands in flight, so that they do not block small ones.
    berths: LargeCommandWindow,
    /// The commit index that `announce_commit` last announced.
    announced_commit: LogIndex,
}

impl GroupFlow {
    pub(crate) fn new(applied: LogIndex, backlog: BacklogLimits) -> Self {
        Self {
            controller: None,
            log: LogTracker::new(applied, backlog),
            reported_at: 0,
            credits: BTreeMap::new(),
            elastic: Vec::new(),
            poll_at: None,
            configured_at: LogIndex::ZERO,
            is_unchanged: false,
            berths: LargeCommandWindow::default(),
            announced_commit: LogIndex::ZERO,
        }
    }

    /// Announces the commit index with a heartbeat round while large entries are in flight. Followers
    /// normally learn it from the next append, but that append queues behind the large entries, and the
    /// followers' clients would wait for it. Heartbeats have their own connection.
    pub(crate) fn announce_commit(&mut self, core: &mut Group<GroupLog>, now: u64) {
        let commit = core.commit_index();
        if self.berths.is_busy() && core.is_leader() && commit > self.announced_commit {
            self.announced_commit = commit;
            core.read_index(now, COMMIT_READ_CONTEXT);
        }
    }

    /// Returns whether a read must trigger heartbeats even under a leader lease. That is the case while large
    /// entries are in flight, because followers then learn the commit index from heartbeats
    /// ([`GroupFlow::announce_commit`]).
    pub(crate) fn needs_heartbeats(&self) -> bool {
        self.berths.is_busy()
    }

    /// Records the entries that this leader is about to write, for the limit on large commands in flight.
    pub(crate) fn leads_with(&mut self, now: u64, entries: &[Entry]) {
        for entry in entries {
            self.berths.appended(now, entry.index, entry.size_bytes());
        }
    }

    /// Starts a scan that decides which waiting commands fit within the limit on large commands in flight.
    /// `from` selects either the local commands or those that other stores forwarded.
    pub(crate) fn scan_queue(&mut self, from: Origin) -> QueueScan {
        self.berths.look(from)
    }

    /// Releases the capacity that large commands reserved when flow control admitted them. Call it if the
    /// Raft core then rejects those commands.
    pub(crate) fn not_begun(&mut self) {
        self.berths.not_begun();
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let asks = self.controller.as_ref().and_then(|controller| controller.next_deadline());
        [asks, self.poll_at].into_iter().flatten().min()
    }

    /// Returns whether this follower should send its last flow-control report again. It does so periodically,
    /// with a heartbeat response, in case the report was lost.
    pub(crate) fn repeats_report(&self, now: u64) -> bool {
        now >= self.reported_at.saturating_add(ASK_AFTER_MS) && self.log.admitted().is_some()
    }

    pub(crate) fn note_appended(&mut self, truncate_from: Option<LogIndex>, entries: &[Entry]) {
        if let Some(from) = truncate_from {
            self.log.truncated(from);
        }
        for entry in entries {
            self.log.appended(entry.index, entry.size_bytes());
        }
    }

    pub(crate) fn note_reset(&mut self, index: LogIndex) {
        self.log.reset(index);
    }

    pub(crate) fn note_applied(&mut self, index: LogIndex) {
        self.log.applied(index);
    }

    /// Returns the approximate size of the entries that are appended but not applied.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.log.backlog_bytes()
    }

    /// Records the flow-control classes of the commands that were appended at the indexes in `range`.
    pub(crate) fn note_proposed(&mut self, range: Range<LogIndex>, classes: impl Iterator<Item = Class>) {
        for (index, class) in (range.start.0..range.end.0).zip(classes) {
            if class == Class::Elastic {
                match self.elastic.last_mut() {
                    Some(last) if last.end.0 == index => last.end = LogIndex(index + 1),
                    _ => self.elastic.push(LogIndex(index)..LogIndex(index + 1)),
                }
            }
        }
    }

    /// Schedules the group's next check for flow-control tokens, because commands wait for them.
    pub(crate) fn waits(&mut self, now: u64) {
        self.poll_at = Some(now + POLL_INTERVAL_MS);
    }

    /// Drops the flow controller, if it is idle, when the group suspends its heartbeats (quiesces). The
    /// group's next activity creates a new controller.
    pub(crate) fn quiesce(&mut self) {
        if self.controller.take_if(|controller| controller.is_idle()).is_some() {
            self.credits = BTreeMap::new();
        }
        self.log.shrink_to_fit();
    }

    /// Returns the group's flow-control tokens to the pools when the group is closed.
    pub(crate) fn close(&mut self, group: GroupId, flow: &Flow) {
        let mut pools = flow.lock();
        match self.controller.take() {
            Some(controller) => controller.close(&mut pools),
            None => pools.forget(group),
        }
    }

    /// Handles a follower's report of how much of the log it has absorbed, which returns tokens to the pools.
    /// The pools record the groups that this unblocks.
    pub(crate) fn reported(&mut self, pools: &mut Pools, now: u64, from: ReplicaId, admitted: Admitted) {
        if let Some(controller) = &mut self.controller {
            controller.admitted(pools, now, from, admitted);
        }
    }

    /// Stops streaming to these replicas: the link to their store is down, so no reports will arrive.
    pub(crate) fn link_lost(&mut self, flow: &Flow, now: u64, peers: &[ReplicaId]) {
        if let Some(controller) = &mut self.controller {
            let mut pools = flow.lock();
            for peer in peers {
                controller.follower(&mut pools, now, *peer, FollowerState::Probe);
            }
        }
    }

    /// Describes each follower's send queue and tokens, for status reports.
    pub(crate) fn describe(&self) -> Option<String> {
        self.controller.as_ref().map(ToString::to_string)
    }
}

impl GroupFlow {
    /// The first flow-control step when a shard processes the group. Creates or closes the controller after a
    /// leadership change, and tells it the state of each follower.
    pub(crate) fn begin(
        &mut self,
        core: &mut Group<GroupLog>,
        shared: &GroupShared,
        mean_entry_bytes: u64,
        flow: &Flow,
        now: u64,
    ) {
        self.poll_at = None;
        self.berths.committed(now, core.commit_index());
        let mode = flow.mode();
        let term = core.term();
        let leads = core.is_leader() && mode != Mode::Off;
        if !leads || self.controller.as_ref().is_some_and(|controller| controller.term() != term) {
            if let Some(controller) = self.controller.take() {
                controller.close(&mut flow.lock());
            }
            self.berths.clear();
            if mode == Mode::Off {
                for (replica, credit) in std::mem::take(&mut self.credits) {
                    if credit.is_some() {
                        core.send_credit(now, replica, None);
                    }
                }
            }
            if !leads {
                shared.set_waits_for_room(false);
                return;
            }
        }
        let controller = self.controller.get_or_insert_with(|| {
            let configuration = core.configuration().clone();
            let next = core.last_index().next();
            Box::new(Controller::new(shared.id, term, core.id(), next, configuration))
        });
        let configured_at = core.configuration_index();
        self.is_unchanged = self.configured_at == configured_at && {
            // Take the fast path if no follower's state has changed.
            let followers = core.followers().map(|follower| match follower.state {
                Sends::Replicate => (follower.id, FollowerState::Replicate { next: follower.next_index }),
                Sends::Probe | Sends::Snapshot => (follower.id, FollowerState::Probe),
            });
            controller.can_skip_round(now, followers)
        };
        if self.is_unchanged {
            return;
        }
        self.configured_at = configured_at;
        controller.set_mean_entry_bytes(mean_entry_bytes);
        let mut pools = flow.lock();
        controller.set_configuration(&mut pools, core.configuration());
        for follower in core.followers() {
            let state = match follower.state {
                Sends::Replicate => FollowerState::Replicate { next: follower.next_index },
                Sends::Probe => FollowerState::Probe,
                Sends::Snapshot => FollowerState::Snapshot,
            };
            controller.follower(&mut pools, now, follower.id, state);
        }
        drop(pools);
        if controller.asks(now) {
            // Flow-control reports are overdue, so resume the heartbeats. Followers attach their reports to
            // heartbeat responses, which returns the tokens of a group that has gone idle.
            controller.asked(now);
            core.wake(now);
        }
    }

    /// Tells the Raft core how many bytes it may send to each follower.
    pub(crate) fn plan(&mut self, core: &mut Group<GroupLog>, flow: &Flow, now: u64) {
        let Some(controller) = &mut self.controller else { return };
        self.is_unchanged &= controller.next_index() == core.last_index().next();
        if self.is_unchanged {
            return;
        }
        let credits = &mut self.credits;
        let tell = |replica, credit: Option<u64>| {
            // Pass the follower's send credit (the bytes that it may be sent) to the Raft core if it has
            // changed. Pass an unchanged positive credit too, because the core may have used it up.
            if credits.insert(replica, credit) != Some(credit) || credit.is_some_and(|bytes| bytes > 0) {
                core.send_credit(now, replica, credit);
            }
        };
        controller.plan(&mut flow.lock(), !self.elastic.is_empty(), tell);
    }

    /// The last flow-control step when a shard processes the group. On a follower, returns the report to send
    /// to the leader, if one is due. If tokens return to the pools, adds the groups that were waiting for
    /// them to `wakes`.
    pub(crate) fn end(
        &mut self,
        core: &Group<GroupLog>,
        flow: &Flow,
        log: &LogStore,
        now: u64,
        effects: &ReadyEffects,
        wakes: &mut BTreeSet<GroupId>,
    ) -> Option<Report> {
        self.elastic.clear();
        if let Some(controller) = &mut self.controller {
            if self.is_unchanged && effects.is_nothing() && !controller.has_waiting() {
                return None;
            }
            let mut pools = flow.lock();
            controller.appended(&mut pools, &effects.appended);
            let fresh = effects.appended.first().map_or(LogIndex(u64::MAX), |entry| entry.index);
            for (to, range) in &effects.sent {
                // A lagging follower is being sent older entries, which may differ in size from the new ones.
                // Update the mean entry size from the entries that are actually sent.
                if range.start < fresh {
                    let bytes = log.size_bytes(effects.group, range.clone());
                    controller.set_mean_entry_bytes(bytes / (range.end.0 - range.start.0).max(1));
                }
                controller.sent(&mut pools, now, *to, range.clone());
            }
            if let Some(queue) = controller.unsized_backlog(&pools) {
                let some = (queue.end.0 - queue.start.0).min(SAMPLE_ENTRIES);
                let bytes = log.size_bytes(effects.group, queue.start..queue.start + some);
                controller.set_mean_entry_bytes(bytes / some);
            }
            controller.settle(&mut pools);
            wakes.append(&mut pools.take_wakes());
            return None;
        }
        let (from, term) = (core.id(), core.term());
        let to = core.leader().filter(|leader| *leader != from)?;
        let again = effects.answered && self.repeats_report(now);
        let admitted = self.log.news().or_else(|| self.log.admitted().filter(|_| again))?;
        self.reported_at = now;
        (admitted.term == term && term > Term::ZERO).then_some(Report {
            group: effects.group,
            from,
            to,
            admitted,
        })
    }
}

/// Decides which of a group's waiting commands flow control admits, each time the shard processes the group.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    commit: LogIndex,
    /// The bytes that may still be admitted for each class of writes (regular or elastic). `None` until the
    /// group's flow controller has been asked.
    room: PerClass<Option<u64>>,
}

impl Gate {
    /// Creates the flow-control admission check for the waiting commands of a leader whose commit index is
    /// `commit`.
    pub(crate) fn at(commit: LogIndex) -> Self {
        Self { commit, room: PerClass::default() }
    }

    pub(crate) fn passes(
        &mut self,
        own: &mut GroupFlow,
        flow: &Flow,
        turn: &mut QueueScan,
        class: Class,
        bytes: usize,
    ) -> bool {
        if !turn.passes(&mut own.berths, bytes as u64) {
            return false;
        }
        let room = self.room.get_mut(class).get_or_insert_with(|| {
            if own.log.lags(class, self.commit) {
                return 0;
            }
            let Some(controller) = &mut own.controller else { return u64::MAX };
            match controller.evaluate(&mut flow.lock(), class) {
                Verdict::Go { bytes } => bytes,
                Verdict::Wait => 0,
            }
        });
        let passes = *room > 0;
        if !passes {
            turn.stays(&mut own.berths, bytes as u64);
        }
        *room = room.saturating_sub(bytes as u64);
        passes
    }
}

/// The appended entries and sent messages of one Raft `Ready`, as far as they matter to flow control.
#[derive(Debug)]
pub(crate) struct ReadyEffects {
    group: GroupId,
    appended: Vec<EntryCost>,
    sent: Vec<(ReplicaId, Range<LogIndex>)>,
    answered: bool,
}

impl ReadyEffects {
    /// Creates the effects of a group's `Ready`, with no appended entries or sent messages yet.
    pub(crate) fn in_group(group: GroupId) -> Self {
        Self { group, appended: Vec::new(), sent: Vec::new(), answered: false }
    }

    fn is_nothing(&self) -> bool {
        self.appended.is_empty() && self.sent.is_empty()
    }

    /// Records the flow-control cost of entries that a leader is about to write.
    pub(crate) fn appended(&mut self, own: &GroupFlow, entries: &[Entry]) {
        if own.controller.is_none() {
            return;
        }
        let class = |index: LogIndex| {
            let elastic = own.elastic.iter().any(|range| range.contains(&index));
            if elastic { Class::Elastic } else { Class::Regular }
        };
        self.appended.extend(entries.iter().map(|entry| EntryCost {
            index: entry.index,
            class: class(entry.index),
            bytes: entry.size_bytes(),
        }));
    }

    /// Records what flow control needs to know about an outgoing Raft message, such as the entries that it
    /// sends to a follower.
    pub(crate) fn sent(&mut self, own: &mut GroupFlow, message: &Message) {
        match &message.body {
            Body::AppendEntries(append) if own.controller.is_some() => {
                if let Entries::Interval { last, .. } = append.entries
                    && last > append.prev_log_index
                {
                    self.sent.push((message.to, append.prev_log_index.next()..last.next()));
                }
            }
            Body::AppendReply(AppendReply::Accepted { match_index }) => {
                own.log.accepted(message.term, *match_index);
            }
            Body::HeartbeatReply { .. } => self.answered = true,
            _ => {}
        }
    }
}
