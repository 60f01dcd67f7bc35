//! The follower role: handles the leader's messages (thesis 3.5, 5.3).

use crate::error::StepError;
use crate::log_view::LogView;
use crate::message::{AppendEntries, AppendReply, Body, Entries, Heartbeat};
use crate::raft::{Raft, RoleState};
use crate::read_index::FollowerReads;
use crate::stand_in::PartitionReports;
use crate::types::{Entry, LogIndex, ReplicaId, SnapshotMeta};

/// The state of the follower role.
#[derive(Clone, Debug, Default)]
pub(crate) struct Follower {
    /// The leader of this term, once known.
    pub(crate) leader: Option<ReplicaId>,
    /// The time of the leader's last message. A role change or a wake-up from quiescence also resets it.
    heard_at: u64,
    /// Set from this replica's wake-up until the leader's next message.
    pub(crate) may_have_quiesced_leader: bool,
    /// The highest heartbeat sequence number received. If an older heartbeat asks this replica to quiesce
    /// (stop its timers because the group is idle), the request is ignored.
    round: u64,
    /// The highest index acknowledged to this leader.
    acknowledged: LogIndex,
    /// Reads that wait for a read index from the leader.
    pub(crate) asked: FollowerReads,
    pub(crate) help: PartitionReports,
}

impl Follower {
    pub(crate) fn new(leader: Option<ReplicaId>, now: u64, first_batch: u64) -> Self {
        Self { leader, heard_at: now, asked: FollowerReads::new(first_batch), ..Self::default() }
    }

    pub(crate) fn heard_at(&self) -> u64 {
        self.heard_at
    }

    /// Gives the leader a full election timeout to make contact after this replica wakes from quiescence.
    pub(crate) fn woken(&mut self, now: u64) {
        (self.heard_at, self.may_have_quiesced_leader) = (now, true);
    }
}

impl Raft {
    /// Whether this replica has a live leader, and must therefore ignore candidates (thesis 4.2.3).
    pub(crate) fn has_live_leader(&self) -> bool {
        if !self.config.check_quorum {
            return false;
        }
        match &self.role {
            // A leader counts as live, because check-quorum would have made it step down otherwise.
            RoleState::Leader(_) => true,
            RoleState::Follower(f) => {
                f.leader.is_some() && self.now < f.heard_at.saturating_add(self.election_timer_ms)
            }
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        }
    }

    /// Whether this replica rejects vote requests because it has a live leader or must respect a leader's
    /// lease. Requests that are part of a leader transfer are exempt.
    pub(crate) fn protects_leader(&self) -> bool {
        self.has_live_leader() || self.votes_suppressed_until().is_some()
    }

    /// Records a message from `from` as the leader of this term, and resets the election timer.
    pub(crate) fn heard_leader(&mut self, from: ReplicaId) -> Result<(), StepError> {
        let term = self.term();
        match &mut self.role {
            RoleState::Leader(_) => return Err(StepError::TwoLeaders { from, term, leader: self.id() }),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => self.become_follower(term, Some(from)),
            RoleState::Follower(follower) => {
                match follower.leader {
                    None => {
                        follower.leader = Some(from);
                        self.state_changed = true;
                    }
                    Some(leader) if leader != from => {
                        return Err(StepError::TwoLeaders { from, term, leader });
                    }
                    Some(_) => {}
                }
                (follower.heard_at, follower.may_have_quiesced_leader) = (self.now, false);
            }
        }
        self.bound_since = self.config.lease_margin_ms.map(|_| self.now);
        self.reset_election_deadline();
        Ok(())
    }

    pub(crate) fn handle_append(
        &mut self,
        view: &dyn LogView,
        from: ReplicaId,
        append: AppendEntries,
    ) -> Result<(), StepError> {
        let AppendEntries { prev_log_index, prev_log_term, leader_commit, entries } = append;
        let entries = match entries {
            Entries::Inline(entries) => entries,
            Entries::Interval { .. } => Vec::new(),
        };
        let empty = entries.is_empty();
        let commit = self.log.commit();
        let matched = if prev_log_index < commit {
            // The append starts below this replica's commit index. The leader has every committed entry
            // (thesis 3.6.3), so the logs match up to that index, and only later entries are new.
            let end = entries.last().map_or(prev_log_index, |entry| entry.index);
            let known = entries.iter().take_while(|entry| entry.index <= commit).count();
            for entry in &entries[..known] {
                self.check_against_committed(entry)?;
            }
            self.append_all(view, entries.into_iter().skip(known))?;
            end.max(commit)
        } else if self.log.terms.term(prev_log_index) == Some(prev_log_term) {
            let end = entries.last().map_or(prev_log_index, |entry| entry.index);
            self.append_all(view, entries.into_iter())?;
            end
        } else {
            // Reject the append, with a hint of the last index at which the logs may match. The leader then
            // needs only one round trip per conflicting term to find the match (thesis 3.5).
            let (hint_index, hint_term) = self.log.terms.last_at_most(prev_log_index, prev_log_term);
            let reply = AppendReply::Rejected {
                prev_log_index,
                hint_index,
                hint_term: hint_term.unwrap_or_default(),
            };
            self.send(from, Body::AppendReply(reply));
            return Ok(());
        };
        // Advance the commit index only as far as this append proves that the logs match. The leader's commit
        // index may be beyond these entries.
        let rose = self.log.commit_to(leader_commit.min(matched));
        if rose {
            self.after_commit();
        }
        let RoleState::Follower(follower) = &mut self.role else { return Ok(()) };
        // Do not respond to a pure commit notification: an empty append that advances the commit index at a
        // position that is already acknowledged. If that acknowledgement was lost, the leader probes again.
        // The probe does not advance the commit index, so it gets a response.
        let acknowledged = matched <= follower.acknowledged;
        follower.acknowledged = follower.acknowledged.max(matched);
        if !(empty && rose && acknowledged) {
            self.send(from, Body::AppendReply(AppendReply::Accepted { match_index: matched }));
        }
        Ok(())
    }

    fn check_against_committed(&self, entry: &Entry) -> Result<(), StepError> {
        // Compacted entries cannot be compared with the leader's, because their terms are no longer known.
        if entry.index >= self.log.first() && self.log.terms.term(entry.index) != Some(entry.term) {
            return Err(StepError::ContradictsCommitted { index: entry.index });
        }
        Ok(())
    }

    /// Appends entries whose predecessor matches. Skips entries that are already present, and truncates the log at the
    /// first conflict.
    fn append_all(
        &mut self,
        view: &dyn LogView,
        entries: impl Iterator<Item = Entry>,
    ) -> Result<(), StepError> {
        let mut configuration_changed = false;
        let result = self.try_append_all(view, entries, &mut configuration_changed);
        if configuration_changed {
            self.configuration_changed();
        }
        result
    }

    fn try_append_all(
        &mut self,
        view: &dyn LogView,
        entries: impl Iterator<Item = Entry>,
        configuration_changed: &mut bool,
    ) -> Result<(), StepError> {
        for entry in entries {
            if entry.index <= self.log.last() {
                if self.log.terms.term(entry.index) == Some(entry.term) {
                    continue;
                }
                if entry.index <= self.log.commit() {
                    return Err(StepError::ContradictsCommitted { index: entry.index });
                }
                *configuration_changed |= self.truncate(view, entry.index);
            }
            if entry.term < self.log.terms.last_term() {
                return Err(StepError::EntryTerm { index: entry.index, term: entry.term });
            }
            *configuration_changed |= self.log.append(entry);
        }
        Ok(())
    }

    fn truncate(&mut self, view: &dyn LogView, from: LogIndex) -> bool {
        if let Some(overwritten) = &mut self.overwritten {
            overwritten.cut(&self.log, view, from);
        }
        self.tickets.truncated(from);
        if let RoleState::Follower(follower) = &mut self.role {
            follower.acknowledged = follower.acknowledged.min(from.prev());
        }
        self.log.truncate(from)
    }

    pub(crate) fn handle_heartbeat(&mut self, from: ReplicaId, heartbeat: Heartbeat) {
        // A replica that may have lost its log tail (`doubt.rs`) may lack entries that the leader believes it
        // has. It therefore takes the commit index only from appends, which verify that the logs match.
        if self.doubt.is_none() && self.log.commit_to(heartbeat.leader_commit) {
            self.after_commit();
        }
        let nothing_to_do = self.doubt.is_none()
            && !self.log.has_work()
            && self.log.last() == self.log.stable()
            && self.log.last() == self.log.commit()
            && self.log.last() == heartbeat.leader_commit;
        let RoleState::Follower(follower) = &mut self.role else { return };
        let fresh = heartbeat.round > follower.round;
        follower.round = follower.round.max(heartbeat.round);
        if heartbeat.quiesce && fresh && nothing_to_do && follower.asked.is_empty() {
            // The group is quiescing. Do not respond, because a response would wake the leader.
            self.quiesced = true;
            self.log.shrink();
            return;
        }
        // Do not respond to a stale heartbeat that asks this replica to quiesce (stop its timers), because a
        // response could wake the idle leader.
        if heartbeat.quiesce && !fresh && self.quiesced {
            return;
        }
        self.wake();
        self.send(from, Body::HeartbeatReply { round: heartbeat.round });
    }

    /// Handles a completely received snapshot (thesis 5.3).
    pub(crate) fn handle_install_snapshot(
        &mut self,
        view: &dyn LogView,
        from: ReplicaId,
        snapshot: SnapshotMeta,
    ) {
        let index = snapshot.index;
        let accepted = |match_index| Body::AppendReply(AppendReply::Accepted { match_index });
        if index <= self.log.commit() {
            // The snapshot is stale, because this replica has already committed its last entry.
            return self.send(from, accepted(self.log.commit()));
        }
        if self.log.terms.term(index) == Some(snapshot.term) {
            // The log already has the snapshot's last entry. Keep the log, and only advance the commit index.
            if self.log.commit_to(index) {
                self.after_commit();
            }
            return self.send(from, accepted(index));
        }
        if let Some(overwritten) = &mut self.overwritten {
            overwritten.replaced(&self.log, view, index, &mut self.dropped);
        }
        self.tickets.replaced();
        self.log.restore(snapshot);
        self.refresh_election_timer();
        self.configuration_changed();
        self.send(from, accepted(index));
    }

    /// Suspends the election timer of a leaderless replica until a message arrives or the application wakes
    /// it.
    pub(crate) fn suspend_elections(&mut self) {
        if self.failed || self.doubt.is_some() || self.leader().is_some() {
            return;
        }
        if !matches!(self.role, RoleState::Follower(_)) {
            self.become_follower(self.term(), None);
        }
        self.quiesced = true;
    }

    pub(crate) fn are_elections_suspended(&self) -> bool {
        self.quiesced && self.leader().is_none()
    }

    /// Handles the application's report that the leader's store has died: forgets the leader and schedules an
    /// early election.
    pub(crate) fn leader_lost(&mut self) {
        if matches!(self.role, RoleState::Leader(_)) {
            return;
        }
        self.wake();
        if self.leader().is_none() {
            return;
        }
        self.campaign_after_leader_loss();
        self.forget_leader();
    }

    /// Whether this replica, which does not campaign, must forget its leader after an election timeout without a message. That
    /// applies to a learner and to a new replica. A removed replica keeps its leader, whose host can then tell it of its removal.
    pub(crate) fn forgets_silent_leader(&self) -> bool {
        let configuration = self.log.configuration();
        self.leader().is_some()
            && (configuration.voters.is_empty() || configuration.learners.contains(&self.id()))
    }

    /// Makes a follower leaderless, and fails the reads that wait for its leader.
    pub(crate) fn forget_leader(&mut self) {
        if let RoleState::Follower(follower) = &mut self.role
            && follower.leader.take().is_some()
        {
            self.state_changed = true;
            follower.asked.fail(&mut self.reads);
        }
    }
}
