//! Flow control for one group, while this store leads it in one term.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use pontoon_raft_core::types::{Configuration, GroupId, LogIndex, ReplicaId, Term};

use crate::class::{Bytes, Class, PerClass};
use crate::follower::Admitted;
use crate::limits::{ASK_AFTER_MS, GRANT_BYTES_MIN, Mode, PROBE_GRACE_MS};
use crate::pools::{Held, Pools};
use crate::rate_limit::COMMAND_CHARGE_BYTES;
use crate::stream::{EntryCost, Force, Stream};

/// Raft's current replication mode for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerState {
    /// The leader is searching for the follower's last matching entry, or the follower is unresponsive.
    Probe,
    /// The leader pipelines appends to the follower, starting at index `next`.
    Replicate {
        /// The index of the next entry to send to the follower (Raft's `next_index`).
        next: LogIndex,
    },
    /// The follower is receiving a snapshot.
    Snapshot,
    /// The follower's store is too old to send flow-control reports, so no tokens are held for it.
    Uncontrolled,
}

/// The leader's flow-control state for one follower.
#[derive(Clone, Debug)]
pub(crate) enum Link {
    /// Entries are not being pipelined to the follower. It holds no tokens and does not count towards a
    /// quorum (invariant I6 in the crate documentation).
    Away,
    /// The follower has just dropped from replicate to probe mode. It holds no tokens. Until the grace period
    /// ends it still counts towards the quorum, so that entries are not forced onto another follower.
    Grace { until: u64 },
    /// The follower's store does not support flow control, and counts as always having tokens.
    Uncontrolled,
    /// Entries are being streamed to the follower.
    Open(Stream),
}

/// The flow controller of one group in one term. The caller reports events to it, calls
/// [`Controller::settle`] after each round of proposing and sending, and calls [`Controller::close`] before
/// dropping it.
#[derive(Debug)]
pub struct Controller {
    pub(crate) group: GroupId,
    pub(crate) term: Term,
    pub(crate) me: ReplicaId,
    /// The index after the last appended entry.
    pub(crate) next: LogIndex,
    pub(crate) configuration: Configuration,
    pub(crate) links: BTreeMap<ReplicaId, Link>,
    /// The entries appended since the last call of `settle`, which ends a round of proposing and sending.
    fresh: Vec<EntryCost>,
    /// Estimated size of the entries that were in the log before replication to a follower began, whose real
    /// sizes are unknown.
    mean_bytes: u64,
    /// For each priority class, whether commands are waiting for flow-control tokens.
    pub(crate) waits: PerClass<bool>,
    /// The number of followers that had a backlog of unsent entries when regular commands last had to wait; 0
    /// if no command waits. The group is woken as soon as fewer followers have one.
    pub(crate) awaited_backlogs: usize,
    /// Time at which entries were last sent, or a follower last reported entries as admitted (durable and
    /// within its apply backlog limit).
    moved_at: u64,
    /// Whether any sent entries still hold flow-control tokens, because their follower has not yet reported
    /// them as admitted (durable and within its apply backlog limit).
    has_sent: bool,
    /// Whether no event has been reported since the last call of `settle`, which ends a round of proposing
    /// and sending.
    settled: bool,
}

impl Controller {
    /// Creates the flow controller of leader `me` in `term`, whose log ends before `next`. No follower is in
    /// replicate mode yet.
    #[must_use]
    pub fn new(
        group: GroupId,
        term: Term,
        me: ReplicaId,
        next: LogIndex,
        configuration: Configuration,
    ) -> Self {
        let others = configuration.members().into_iter().filter(|replica| *replica != me);
        Self {
            group,
            term,
            me,
            next,
            links: others.map(|replica| (replica, Link::Away)).collect(),
            configuration,
            fresh: Vec::new(),
            mean_bytes: 0,
            waits: PerClass::default(),
            awaited_backlogs: 0,
            moved_at: 0,
            has_sent: false,
            settled: false,
        }
    }

    /// Returns the Raft term that this flow controller was created for.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.term
    }

    /// Returns the group's membership, as last reported to this flow controller.
    #[must_use]
    pub const fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Sets the size that is assumed for old entries: those that were in the log before replication to a
    /// follower began, whose sizes the controller does not know. Call it before [`sent`](Self::sent) with the
    /// mean size of the entries being sent, or the rate limit is charged wrongly. Call it before
    /// [`settle`](Self::settle) with the mean size of the entries in
    /// [`unsized_backlog`](Self::unsized_backlog).
    pub const fn set_mean_entry_bytes(&mut self, bytes: u64) {
        self.mean_bytes = bytes;
    }

    /// Applies a new group configuration, and releases the flow-control tokens held for removed members.
    pub fn set_configuration(&mut self, pools: &mut Pools, configuration: &Configuration) {
        if self.configuration == *configuration {
            return;
        }
        let members: BTreeSet<_> =
            configuration.members().into_iter().filter(|replica| *replica != self.me).collect();
        let gone: Vec<_> = self.links.keys().filter(|replica| !members.contains(replica)).copied().collect();
        for replica in gone {
            self.disconnect(pools, replica, Link::Away);
            self.links.remove(&replica);
        }
        for replica in members {
            self.links.entry(replica).or_insert(Link::Away);
        }
        self.configuration = configuration.clone();
    }

    /// Reports Raft's current replication mode for `replica`.
    pub fn follower(&mut self, pools: &mut Pools, now: u64, replica: ReplicaId, state: FollowerState) {
        let next = self.next;
        self.settled = false;
        let Some(link) = self.links.get_mut(&replica) else { return };
        match (state, link) {
            (FollowerState::Replicate { next: sends }, Link::Open(stream)) if stream.from == sends => {}
            (FollowerState::Replicate { next: sends }, _) => {
                // Replication has just begun, or Raft has moved its next index, so the record of entries in
                // flight is no longer valid. Start a new one.
                self.disconnect(pools, replica, Link::Open(Stream::new(sends.min(next), next)));
            }
            (FollowerState::Probe, Link::Open(stream)) => {
                let has_queue = stream.from < next;
                let grace = Link::Grace { until: now.saturating_add(PROBE_GRACE_MS) };
                self.disconnect(pools, replica, if has_queue { Link::Away } else { grace });
            }
            (FollowerState::Probe, Link::Grace { until }) if *until > now => {}
            (FollowerState::Uncontrolled, Link::Uncontrolled) => {}
            (FollowerState::Uncontrolled, _) => self.disconnect(pools, replica, Link::Uncontrolled),
            (FollowerState::Probe | FollowerState::Snapshot, Link::Away) => {}
            (FollowerState::Probe | FollowerState::Snapshot, _) => {
                self.disconnect(pools, replica, Link::Away);
            }
        }
    }

    /// Reports entries appended to the leader's log, in order. For each follower in replicate mode, deducts
    /// their size from its store's evaluation tokens, which limit proposals.
    pub fn appended(&mut self, pools: &mut Pools, entries: &[EntryCost]) {
        self.settled = false;
        let (mut cost, mut charge) = (Bytes::ZERO, 0);
        for entry in entries {
            if entry.index < self.next {
                continue;
            }
            *cost.get_mut(entry.class) += entry.bytes;
            if entry.class == Class::Elastic {
                charge += entry.bytes + COMMAND_CHARGE_BYTES;
            }
            self.next = entry.index.next();
            self.fresh.push(*entry);
        }
        pools.spend(charge);
        for (replica, link) in &mut self.links {
            if let Link::Open(stream) = link {
                stream.fresh += cost;
                pools.take_eval(replica.store, cost);
            }
        }
    }

    /// Reports that Raft sends the entries `range` to `to`. They hold send tokens until the follower reports
    /// them as admitted (durable and within its apply backlog limit).
    pub fn sent(&mut self, pools: &mut Pools, now: u64, to: ReplicaId, range: Range<LogIndex>) {
        self.settled = false;
        let range = range.start..range.end.min(self.next);
        let Some(Link::Open(stream)) = self.links.get(&to) else { return };
        if range.is_empty() {
            return;
        }
        if stream.from != range.start {
            // Raft has rewound or skipped ahead, so restart the token accounting for this follower.
            let stream = Stream::new(range.start, self.next);
            self.disconnect(pools, to, Link::Open(stream));
        }
        let Some(Link::Open(stream)) = self.links.get_mut(&to) else { return };
        let last = range.end.prev();
        let cost = stream.take(range, self.next, &self.fresh, self.mean_bytes);
        // Tokens that were granted in advance to the follower's backlog of unsent entries are already
        // deducted from the pool, so use those first.
        let from_grant = stream.granted.min(cost.waited);
        stream.granted -= from_grant;
        // The bytes sent from the follower's backlog can exceed the tokens granted to it, because a single
        // entry may be larger than the grant.
        let beyond = cost.waited - from_grant;
        let mut taken = cost.fresh;
        taken.elastic += beyond;
        let forced = if stream.force.is_some() { taken.total() } else { 0 };
        stream.note_sent(last, &cost, forced);
        // Entries without a payload hold no tokens, so no flow-control report is expected for them.
        self.has_sent |= stream.has_sent();
        pools.take_send(to.store, taken, forced);
        // Count these bytes against the rate limit for background work only if that limit applies to them. It
        // does not apply to sends that a quorum needs, or in the other flow-control modes. Counting those
        // would stall background commands until the limit had absorbed them.
        if forced == 0 && pools.mode() == Mode::All {
            pools.spend(beyond);
        }
        self.moved_at = now;
    }

    /// Handles a follower's report of the entries that it has admitted (durable and within its apply backlog
    /// limit), and returns their tokens to the pools. A report from another term refers to another log and is
    /// ignored.
    pub fn admitted(&mut self, pools: &mut Pools, now: u64, from: ReplicaId, admitted: Admitted) {
        if admitted.term != self.term {
            return;
        }
        let Some(Link::Open(stream)) = self.links.get_mut(&from) else { return };
        let mut held = Held::default();
        for class in Class::ALL {
            let freed = stream.admit(class, *admitted.upto.get(class));
            held.eval += freed.eval;
            held.send += freed.send;
            held.forced += freed.forced;
        }
        if held != Held::default() {
            self.moved_at = now;
            pools.admitted(from.store, held);
            self.look_for_sent();
        }
    }

    /// Finishes a round of proposing and sending for this group. Entries that could not be sent join their
    /// followers' backlogs (send queues), backlogs without flow-control tokens start to wait for them, and
    /// the next group that waits for the same store's tokens is woken.
    pub fn settle(&mut self, pools: &mut Pools) {
        let paced = pools.mode() == Mode::All;
        for (replica, link) in &mut self.links {
            let Link::Open(stream) = link else { continue };
            let fresh = std::mem::take(&mut stream.fresh);
            if !fresh.is_zero() {
                pools.eval_becomes_elastic(replica.store, fresh.regular);
                stream.queued += fresh.total();
            }
            if stream.force == Some(Force::Deny) {
                stream.force = None;
            }
            let key = (self.group, *replica);
            let empty = stream.from == self.next;
            if empty || !paced {
                stream.force = None;
            }
            if empty || !paced || stream.force.is_some() || stream.granted < GRANT_BYTES_MIN {
                let unused = std::mem::take(&mut stream.granted);
                if unused > 0 {
                    pools.give_grant(replica.store, unused);
                }
            }
            if empty || !paced || stream.force.is_some() {
                pools.leave_queue(key);
            } else if stream.granted == 0 && !pools.waits_to_send(key) {
                let before = stream.initial.0.saturating_sub(stream.from.0);
                let wants = stream.queued.saturating_add(before.saturating_mul(self.mean_bytes));
                // Request 10 % more tokens than the estimated size of the follower's backlog. If the estimate
                // is slightly low, the last few entries would otherwise have to wait for tokens again.
                pools.wait_to_send(key, wants.saturating_add(wants / 10));
            }
        }
        self.fresh.clear();
        self.settled = true;
        if self.awaited_backlogs > 0 && self.backlogs() < self.awaited_backlogs {
            self.awaited_backlogs = 0;
            pools.wake(self.group);
        }
        pools.end_turns(self.group);
        pools.dispatch_all();
    }

    /// Returns whether the caller can skip the full round of flow-control calls for this group (the fast
    /// path). That is the case if every follower is still in replicate mode with no backlog, no report is
    /// overdue, and no command waits. `followers` must be sorted by id.
    ///
    /// The caller then only needs to call [`evaluate`](Self::evaluate). It must run the full round if that
    /// returns [`Verdict::Wait`](crate::Verdict::Wait), if entries were appended, or if the configuration
    /// changed. Most rounds only process acknowledgements and take the fast path.
    #[must_use]
    pub fn can_skip_round(
        &self,
        now: u64,
        mut followers: impl Iterator<Item = (ReplicaId, FollowerState)>,
    ) -> bool {
        let next = FollowerState::Replicate { next: self.next };
        let as_before = |(replica, link): (&ReplicaId, &Link)| {
            followers.next() == Some((*replica, next))
                && matches!(link, Link::Open(stream)
                    if stream.from == self.next && stream.granted == 0 && stream.force.is_none())
        };
        self.settled
            && !self.has_waiting()
            && !self.asks(now)
            && self.links.iter().all(as_before)
            && followers.next().is_none()
    }

    /// Returns whether the controller holds no tokens and nothing waits. It may then be dropped without being
    /// [closed](Self::close), and a new one may replace it in the same term.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let is_idle = |link: &Link| match link {
            Link::Open(stream) => stream.from == self.next && stream.granted == 0 && !stream.has_sent(),
            Link::Away | Link::Grace { .. } | Link::Uncontrolled => true,
        };
        self.settled && !self.has_waiting() && self.links.values().all(is_idle)
    }

    /// Returns the index after the last log entry that was reported to this flow controller.
    #[must_use]
    pub const fn next_index(&self) -> LogIndex {
        self.next
    }

    /// Returns the longest range of entries that is about to wait for send tokens and whose sizes the
    /// controller does not know, because they were in the log before replication to their follower began. The
    /// caller must supply their mean size. The result is usually `None`.
    #[must_use]
    pub fn unsized_backlog(&self, pools: &Pools) -> Option<Range<LogIndex>> {
        let queues = self.links.iter().filter_map(|(replica, link)| match link {
            Link::Open(stream)
                if stream.from < stream.initial
                    && stream.granted < GRANT_BYTES_MIN
                    && !pools.waits_to_send((self.group, *replica)) =>
            {
                Some(stream.from..stream.initial)
            }
            _ => None,
        });
        queues.min_by_key(|queue| queue.start)
    }

    /// Whether any commands wait for flow-control tokens.
    #[must_use]
    pub const fn has_waiting(&self) -> bool {
        self.waits.regular || self.waits.elastic
    }

    /// Returns whether the leader should ask its followers for flow-control reports, because it holds tokens
    /// and has had no report for a while. The Raft group should not quiesce while this is true.
    #[must_use]
    pub fn asks(&self, now: u64) -> bool {
        self.next_deadline().is_some_and(|at| at <= now)
    }

    /// Returns the time at which the caller must next process the group, to ask its followers for overdue
    /// flow-control reports. `None` if no sent entries hold tokens.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        self.has_sent.then(|| self.moved_at.saturating_add(ASK_AFTER_MS))
    }

    /// Records that the leader has asked its followers for flow-control reports.
    pub const fn asked(&mut self, now: u64) {
        self.moved_at = now;
    }

    /// Releases all flow-control tokens to the pools. Call it when the term or the leadership ends.
    pub fn close(mut self, pools: &mut Pools) {
        let replicas: Vec<_> = self.links.keys().copied().collect();
        for replica in replicas {
            self.disconnect(pools, replica, Link::Away);
        }
        pools.forget(self.group);
    }

    pub(crate) const fn is_settled(&self) -> bool {
        self.settled
    }

    pub(crate) const fn unsettle(&mut self) {
        self.settled = false;
    }

    /// Returns the log index at which the followers' backlogs of unsent entries end. Entries appended since
    /// the last `settle` are not part of them yet.
    pub(crate) fn queue_end(&self) -> LogIndex {
        self.fresh.first().map_or(self.next, |entry| entry.index)
    }

    /// Returns the number of followers that have a backlog of unsent entries.
    pub(crate) fn backlogs(&self) -> usize {
        let end = self.queue_end();
        self.links.values().filter(|link| matches!(link, Link::Open(stream) if stream.from < end)).count()
    }

    /// Releases all flow-control tokens held for the follower `replica` to the pools, and replaces its
    /// flow-control state with `link`.
    fn disconnect(&mut self, pools: &mut Pools, replica: ReplicaId, link: Link) {
        let Some(place) = self.links.get_mut(&replica) else { return };
        if let Link::Open(stream) = std::mem::replace(place, link) {
            pools.leave_queue((self.group, replica));
            if stream.granted > 0 {
                pools.give_grant(replica.store, stream.granted);
            }
            pools.disconnected(replica.store, stream.held());
            self.look_for_sent();
        }
    }

    fn look_for_sent(&mut self) {
        let holds = |link: &Link| matches!(link, Link::Open(stream) if stream.has_sent());
        self.has_sent = self.links.values().any(holds);
    }
}
