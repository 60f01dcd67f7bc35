//! The leader role: heartbeats, commit, check-quorum, quiescence and configuration changes.

use std::collections::VecDeque;

use crate::candidate::Cause;
use crate::commands::Proposal;
use crate::confchange::{self, ConfigurationChange};
use crate::error::{ConfigurationError, ProposeError};
use crate::lease::Lease;
use crate::message::{Body, Heartbeat};
use crate::quorum::{VoteResult, joint};
use crate::raft::{NUMBER_MAX, Raft, RoleState};
use crate::read_index::LeaderReads;
use crate::server_change::ServerChanges;
use crate::stand_in::Takeover;
use crate::tracker::{ByReplica, Progress};
use crate::transfer::Transfer;
use crate::types::{Configuration, Entry, EntryId, LogIndex, Payload, ReplicaId, StoreId};

/// The state of the leader role.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    /// The progress of every other member, including learners.
    pub(crate) followers: ByReplica<Progress>,
    /// The time of the election, or of the last wake-up from quiescence. Every follower gets a full election
    /// timeout from then to respond.
    pub(crate) since: u64,
    /// The sequence number of the latest heartbeat round.
    pub(crate) round: u64,
    heartbeat_due: u64,
    pub(crate) reads: LeaderReads,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) lease: Lease,
    /// Servers that are being added or removed.
    pub(crate) changes: ServerChanges,
    /// The index of this term's no-op. The leader's commit index is up to date only once this entry is committed.
    pub(crate) first_index: LogIndex,
    /// The last index and the size in bytes of each uncommitted batch of proposals.
    uncommitted: VecDeque<(LogIndex, u64)>,
    /// The sum of the bytes in `uncommitted`.
    pub(crate) uncommitted_bytes: u64,
    /// The time of the last activity, from which the idle timeout for quiescing runs. `None` if no request
    /// has arrived since the election or the last wake-up.
    busy_at: Option<u64>,
    /// The time at which the group last quiesced (stopped its heartbeats because it was idle).
    pub(crate) silent_at: u64,
    /// Whether the leader may have messages to build for its followers at the next `Ready`.
    pub(crate) dirty: bool,
    /// Set if this leader took over because of a partial partition (`stand_in.rs`).
    pub(crate) stands_in: Option<Takeover>,
    /// Whether a committed configuration has removed this replica from the voters. The leader then sends the
    /// new commit index and steps down (thesis 4.2.2).
    pub(crate) resigns: bool,
}

impl Leader {
    /// Records protocol activity, such as a follower's response, and marks that there may be messages to
    /// send. Restarts the idle timer after which the group quiesces, but only if that timer is running.
    pub(crate) fn touched(&mut self, now: u64) {
        self.busy_at = self.busy_at.map(|_| now);
        self.dirty = true;
    }

    /// Records a client request, and marks that there may be messages to send. Starts or restarts the idle
    /// timer after which the group quiesces, because more requests may follow.
    pub(crate) fn asked(&mut self, now: u64) {
        self.busy_at = Some(now);
        self.dirty = true;
    }

    pub(crate) fn woken(&mut self, now: u64) {
        self.since = now;
        self.heartbeat_due = now;
        self.touched(now);
    }

    /// The time of the follower's last response, but no earlier than this leader's election or last wake-up.
    pub(crate) fn heard(&self, follower: &Progress) -> u64 {
        follower.heard_at.unwrap_or(0).max(self.since)
    }

    /// Whether the commit index `commit` covers an entry of this leader's term, and is therefore up to date.
    pub(crate) fn commits(&self, commit: LogIndex) -> bool {
        commit >= self.first_index
    }

    pub(crate) fn has_work(&self) -> bool {
        self.dirty
    }
}

impl Raft {
    pub(crate) fn become_leader(&mut self) {
        self.end_role();
        let now = self.now;
        let first_index = self.log.last().next();
        let stands_in = self.take_takeover_request();
        self.role = RoleState::Leader(Box::new(Leader {
            followers: ByReplica::default(),
            since: now,
            round: 0,
            heartbeat_due: self.next_heartbeat(),
            reads: LeaderReads::default(),
            transfer: None,
            lease: Lease::default(),
            changes: ServerChanges::new(),
            first_index,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            busy_at: None,
            silent_at: now,
            dirty: true,
            stands_in,
            resigns: false,
        }));
        self.state_changed = true;
        self.sync_followers();
        // A leader commits by counting replicas only for an entry of its own term, which then commits all earlier
        // entries (thesis 3.6.2).
        self.append_own(EntryId::NONE, Payload::Noop);
    }

    /// Appends an entry in this leader's term and returns its index.
    pub(crate) fn append_own(&mut self, id: EntryId, payload: Payload) -> LogIndex {
        let entry = Entry { index: self.log.last().next(), term: self.term(), id, payload };
        let (index, is_wanted) = (entry.index, entry.payload != Payload::Noop);
        if self.log.append(entry) {
            self.configuration_changed();
            // The entry changed the configuration. If it removed voters, the existing acknowledgements may
            // already form a quorum.
            self.maybe_commit();
        }
        if let RoleState::Leader(leader) = &mut self.role {
            if is_wanted { leader.asked(self.now) } else { leader.touched(self.now) }
        }
        index
    }

    /// Adds and removes `Progress` entries to match the current configuration.
    pub(crate) fn sync_followers(&mut self) {
        let (id, next, now) = (self.id(), self.log.last().next(), self.now);
        let members = self.log.configuration().members();
        let RoleState::Leader(leader) = &mut self.role else { return };
        leader.followers.retain(|follower| members.contains(follower));
        for member in members.iter().filter(|member| **member != id) {
            leader.followers.or_insert_with(*member, || Progress::new(next, now));
        }
        if leader.transfer.is_some_and(|transfer| !members.contains(&transfer.to)) {
            leader.transfer = None;
        }
        leader.dirty = true;
    }

    /// Checks the preconditions that all proposals share.
    pub(crate) fn may_propose(&self) -> Result<&Leader, ProposeError> {
        if self.failed {
            return Err(ProposeError::Failed);
        }
        let RoleState::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        };
        if let Some(transfer) = leader.transfer {
            return Err(ProposeError::Transferring { to: transfer.to });
        }
        if leader.resigns {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if self.log.last().0 >= NUMBER_MAX - (1 << 32) {
            return Err(ProposeError::LogFull);
        }
        Ok(leader)
    }

    /// Appends commands to the leader's log, either all or none.
    pub(crate) fn propose(
        &mut self,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Result<std::ops::Range<LogIndex>, ProposeError> {
        let waiting = self.may_propose()?.uncommitted_bytes;
        // Compare only the bytes already uncommitted with the limit, without the new proposals. Otherwise an
        // entry larger than the limit could never be proposed.
        if waiting >= self.config.uncommitted_bytes_max {
            return Err(ProposeError::Overloaded { bytes: waiting });
        }
        self.wake();
        let (start, before) = (self.log.last().next(), self.log.unstable_bytes());
        for Proposal { id, data, prerequisite } in proposals {
            if let Some(prerequisite) = prerequisite {
                let current = self.log.last_command().id;
                if prerequisite != current {
                    if start <= self.log.last() {
                        self.log.truncate(start);
                    }
                    return Err(ProposeError::BadPrerequisite { current });
                }
            }
            let entry = Entry {
                index: self.log.last().next(),
                term: self.term(),
                id,
                payload: Payload::Command(data),
            };
            self.log.append(entry);
        }
        let (end, bytes) = (self.log.last().next(), self.log.unstable_bytes() - before);
        if start < end
            && let RoleState::Leader(leader) = &mut self.role
        {
            leader.asked(self.now);
            leader.uncommitted.push_back((end.prev(), bytes));
            leader.uncommitted_bytes += bytes;
            self.skip_waking_heartbeat(start.prev());
        }
        Ok(start..end)
    }

    pub(crate) fn propose_configuration(
        &mut self,
        id: EntryId,
        change: &ConfigurationChange,
    ) -> Result<LogIndex, ConfigurationError> {
        let leader = self.may_propose()?;
        // Until it commits an entry of its own term, a new leader does not know whether the last change is committed.
        // Two overlapping changes can split the group (the single-server membership bug found in 2015; thesis 4.1).
        if !leader.commits(self.log.commit()) {
            return Err(ConfigurationError::NotReady);
        }
        if self.log.configuration_index() > self.log.commit() {
            return Err(ConfigurationError::Pending { index: self.log.configuration_index() });
        }
        let new = confchange::apply(self.log.configuration(), change)?;
        self.check_reachable(&new)?;
        self.wake();
        Ok(self.append_own(id, Payload::Configuration(new)))
    }

    /// Rejects a configuration whose quorum is already unreachable. A rejection also wakes a quiesced leader,
    /// so that its heartbeats detect voters that have returned before the caller retries.
    pub(crate) fn check_reachable(&mut self, new: &Configuration) -> Result<(), ConfigurationError> {
        let RoleState::Leader(leader) = &self.role else { return Ok(()) };
        let moment = self.last_awake();
        let alive = |id: &&ReplicaId| {
            **id == self.id()
                || leader
                    .followers
                    .get(id)
                    .filter(|p| p.doubt.is_none())
                    .and_then(|p| p.heard_at)
                    .is_some_and(|at| at.saturating_add(self.election_timer_ms) > moment)
        };
        let (reachable, voters) = (new.voters.iter().filter(alive).count(), new.voters.len());
        if reachable > voters / 2 {
            return Ok(());
        }
        self.wake();
        Err(ConfigurationError::WouldLoseQuorum { reachable, voters })
    }

    /// The reference time for follower liveness: now, or the time at which the leader quiesced. Followers send nothing
    /// while the group is quiesced, so that period does not count against them.
    pub(crate) fn last_awake(&self) -> u64 {
        match &self.role {
            RoleState::Leader(leader) if self.quiesced => leader.silent_at,
            _ => self.now,
        }
    }

    /// Commits the highest index that a quorum has, if its entry is from this term (thesis 3.6.2 and figure 3.7).
    pub(crate) fn maybe_commit(&mut self) {
        let id = self.id();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let stable = self.log.stable().0;
        // The leader's own entries count towards the quorum only once they are durable, as a follower's do.
        let reached = joint::reached(self.log.configuration(), |voter| {
            if voter == id { stable } else { leader.followers.get(&voter).map_or(0, |p| p.counted_match().0) }
        });
        let reached = LogIndex(reached);
        if reached <= self.log.commit() || self.log.terms.term(reached) != Some(self.hard_state.term) {
            return;
        }
        self.log.commit_to(reached);
        leader.touched(self.now);
        while let Some((last, bytes)) = leader.uncommitted.front() {
            if *last > reached {
                break;
            }
            leader.uncommitted_bytes -= bytes;
            leader.uncommitted.pop_front();
        }
        self.after_commit();
        self.configuration_committed();
    }

    /// Once the current configuration is committed, leaves it if it is joint with `auto_leave`, or schedules stepping
    /// down if this replica is no longer a voter.
    fn configuration_committed(&mut self) {
        let configuration = self.log.configuration();
        if self.log.configuration_index() > self.log.commit() {
            return;
        }
        if configuration.is_joint() {
            if configuration.auto_leave
                && let Ok(new) = confchange::apply(configuration, &ConfigurationChange::Leave)
            {
                self.append_own(EntryId::NONE, Payload::Configuration(new));
            }
        } else if !self.is_voter()
            && let RoleState::Leader(leader) = &mut self.role
        {
            leader.resigns = true;
        }
    }

    pub(crate) fn leader_deadline(&self, leader: &Leader) -> Option<u64> {
        if leader.followers.is_empty() && leader.reads.is_empty() && leader.transfer.is_none() {
            return None;
        }
        let transfer = leader.transfer.map_or(u64::MAX, |transfer| transfer.deadline);
        Some(leader.heartbeat_due.min(transfer).min(leader.reads.hedge_at.unwrap_or(u64::MAX)))
    }

    pub(crate) fn tick_leader(&mut self, reaches: &dyn Fn(StoreId) -> bool) {
        let (now, next) = (self.now, self.next_heartbeat());
        let RoleState::Leader(leader) = &mut self.role else { return };
        if leader.transfer.is_some_and(|transfer| now >= transfer.deadline) {
            leader.transfer = None;
        }
        let is_hedge_due = leader.reads.hedge_at.take_if(|at| now >= *at).is_some();
        if now < leader.heartbeat_due {
            if is_hedge_due {
                self.broadcast_heartbeat();
            }
            return;
        }
        leader.heartbeat_due = next;
        // The next read asks all followers, in case another one has become quicker.
        leader.reads.quickest = None;
        if self.config.check_quorum && !self.has_quorum_contact() {
            // No quorum has responded, so step down: another leader may exist, and this one cannot commit
            // (thesis 6.2). Then campaign immediately, as Open vSwitch's ovsdb does. With pre-vote that is
            // not disruptive, and if no other replica was elected, the group has a leader again as soon as a
            // quorum is reachable. Also send TimeoutNow, so that a follower that can still receive need not
            // wait for its election timeout.
            let successor = self.successor_after_lost_quorum();
            self.become_follower(self.term(), None);
            if let Some(successor) = successor {
                self.send(successor, Body::TimeoutNow);
            }
            if self.config.pre_vote {
                self.start_election(Cause::Timeout);
            }
            return;
        }
        if self.should_renew_term() {
            self.become_follower(self.term(), None);
            return self.start_election(Cause::Leader);
        }
        if let RoleState::Leader(leader) = &mut self.role {
            // Retry pending membership changes: they may be waiting for a voter to become reachable.
            leader.dirty |= !leader.changes.is_empty();
        }
        self.expire_reads();
        if !self.try_quiesce(reaches) && !self.is_heartbeat_redundant() {
            self.advance_doubts();
            self.broadcast_heartbeat();
            self.advance_transfer();
        }
    }

    fn may_skip_heartbeats(&self) -> bool {
        self.appends_are_heartbeats
            && 4 * self.heartbeat_ms() < self.election_timer_ms
            && (self.config.lease_margin_ms.is_none() || self.has_short_leases)
    }

    /// Whether appends have done the work of the heartbeat that is due. Entries that a follower acknowledged within the
    /// last interval were sent after the previous heartbeat was due, or else that heartbeat was not skipped. Either
    /// way, the follower has heard from the leader since then.
    fn is_heartbeat_redundant(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let (last, interval) = (self.log.last(), self.heartbeat_ms());
        let is_fresh = |p: &Progress| {
            p.has_all(last)
                && p.awaited_since > leader.since
                && self.now < p.awaited_since.saturating_add(interval)
        };
        self.may_skip_heartbeats()
            && leader.reads.is_empty()
            && leader.transfer.is_none()
            && leader.followers.values().all(is_fresh)
    }

    /// Drops the heartbeat that is due because the group has just woken, if the append of new entries will wake the
    /// followers instead. `before` is the last index without those entries.
    fn skip_waking_heartbeat(&mut self, before: LogIndex) {
        let RoleState::Leader(leader) = &self.role else { return };
        let has_just_woken = leader.heartbeat_due == leader.since && leader.since == self.now;
        if has_just_woken
            && self.may_skip_heartbeats()
            && leader.followers.values().all(|progress| progress.has_all(before))
        {
            let next = self.next_heartbeat();
            if let RoleState::Leader(leader) = &mut self.role {
                leader.heartbeat_due = next;
            }
        }
    }

    /// Whether a quorum responded within the last election timeout.
    fn has_quorum_contact(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let heard = joint::reached(self.log.configuration(), |voter| {
            if voter == self.id() {
                self.now
            } else {
                // A follower that may have lost its log tail (`doubt.rs`) cannot help commit entries. It
                // therefore counts for check-quorum only for one election timeout after the leader learned of
                // the possible loss, which leaves time for its recovery.
                let followers = &leader.followers;
                followers
                    .get(&voter)
                    .map_or(0, |p| p.doubt.map_or_else(|| leader.heard(p), |doubt| doubt.since))
            }
        });
        self.now < heard.saturating_add(self.backed_off_timer_ms())
    }

    /// Sends a heartbeat round, which asserts leadership, carries the commit index and confirms pending reads.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        self.heartbeat_round(&|_| true);
    }

    /// Sends a heartbeat round to the followers that `is_asked` selects.
    pub(crate) fn heartbeat_round(&mut self, is_asked: &dyn Fn(&ReplicaId) -> bool) {
        let now = self.now;
        let commit = self.log.commit();
        let RoleState::Leader(leader) = &mut self.role else { return };
        leader.round += 1;
        let round = leader.round;
        if leader.commits(commit) {
            leader.reads.join(round, commit, now);
        }
        self.lease_round(round);
        self.send_heartbeats(round, is_asked);
        self.confirm_reads();
    }

    fn send_heartbeats(&mut self, round: u64, is_asked: &dyn Fn(&ReplicaId) -> bool) {
        let RoleState::Leader(leader) = &self.role else { return };
        let commit = self.log.commit();
        let heartbeats: Vec<_> = leader
            .followers
            .iter()
            .filter(|(id, _)| is_asked(id))
            .map(|(id, p)| {
                (*id, Heartbeat { leader_commit: commit.min(p.match_index), round, quiesce: false })
            })
            .collect();
        for (to, heartbeat) in heartbeats {
            self.send(to, Body::Heartbeat(heartbeat));
        }
    }

    /// Quiesces the group if it is idle and all reachable followers are up to date; returns whether it did. Unreachable
    /// followers do not prevent this as long as the rest form a quorum. They catch up when they reconnect
    /// ([`Raft::link_established`]).
    fn try_quiesce(&mut self, reaches: &dyn Fn(StoreId) -> bool) -> bool {
        let Some(after) = self.config.quiesce_after_ms else { return false };
        let (last, own) = (self.log.last(), self.id());
        let RoleState::Leader(leader) = &self.role else { return false };
        // If no request has arrived since the election or the last wake-up, do not wait for the idle timeout.
        // Quiesce as soon as the reachable followers have responded.
        let rests = match leader.busy_at {
            Some(at) => self.now >= at.saturating_add(after),
            None => {
                leader.followers.iter().all(|(id, p)| p.heard_at >= Some(leader.since) || !reaches(id.store))
            }
        };
        let idle = rests
            && self.log.commit() == last
            && self.log.stable() == last
            && leader.reads.is_empty()
            && leader.transfer.is_none()
            && !leader.resigns
            && leader.changes.is_empty()
            && leader.followers.iter().all(|(id, p)| p.has_all(last) || !reaches(id.store));
        if !idle {
            return false;
        }
        let reached = leader.followers.keys().copied().filter(|id| reaches(id.store)).collect::<Vec<_>>();
        let agrees = |voter: ReplicaId| Some(voter == own || reached.contains(&voter));
        if reached.len() < leader.followers.len()
            && joint::vote(self.log.configuration(), agrees) != VoteResult::Won
        {
            // Without a reachable quorum another leader may be elected, so do not quiesce: check-quorum must
            // keep running.
            return false;
        }
        self.send_quiesce(&reached);
        if let RoleState::Leader(leader) = &mut self.role {
            leader.busy_at = None;
            leader.silent_at = self.now;
            leader.uncommitted.shrink_to_fit();
            leader.lease.shrink();
            leader.followers.values_mut().for_each(|progress| progress.inflights.shrink());
        }
        self.log.shrink();
        self.quiesced = true;
        true
    }

    /// Sends the up-to-date followers in `to` a heartbeat that tells them to quiesce. A follower that cannot
    /// quiesce responds, which wakes the leader.
    pub(crate) fn send_quiesce(&mut self, to: &[ReplicaId]) {
        let leader_commit = self.log.commit();
        let RoleState::Leader(leader) = &mut self.role else { return };
        leader.round += 1;
        let round = leader.round;
        for follower in to {
            self.send(*follower, Body::Heartbeat(Heartbeat { leader_commit, round, quiesce: true }));
        }
    }
}
