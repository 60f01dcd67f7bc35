//! The election timeout T and the randomized deadlines derived from it (thesis 3.4). As in Open vSwitch's
//! ovsdb, T is the same for the whole group, is changed through the log and is stored in snapshots.
//!
//! A replica applies a change once it knows that the change is committed. A change may at most double T, so that
//! followers that still use the old value do not time out between the leader's heartbeats. Only one change may be
//! pending at a time.
//!
//! Under overload, a vote can take longer than T. Each new term then voids the votes of the previous one, and adds to the load. So a
//! replica backs off: its deadlines double with each further term that commits nothing. Failed pre-votes start no term, so a partition
//! does not delay the election that follows it.

use crate::config::{ELECTION_TIMER_MS_DEFAULT, ELECTION_TIMER_MS_MAX, ELECTION_TIMER_MS_MIN, PRIORITY_MAX};
use crate::error::TimerError;
use crate::raft::{Raft, RoleState};
use crate::types::{EntryId, LogIndex, Payload};

/// The terms in a row that have no back-off. They allow for split votes and lost messages.
const PROMPT_TERMS: u8 = 3;
/// The most doublings of the deadlines. It bounds the wait after the overload has ended.
const DOUBLINGS_MAX: u8 = 3;

impl Raft {
    /// Returns the election timeout with its back-off. It delays elections and check-quorum, and no safety rule depends on it.
    pub(crate) fn backed_off_timer_ms(&self) -> u64 {
        self.election_timer_ms << self.failed_terms.saturating_sub(PROMPT_TERMS).min(DOUBLINGS_MAX)
    }

    /// Ends the back-off if the current term has committed an entry.
    pub(crate) fn end_backoff(&mut self) {
        if self.failed_terms > 0
            && self.log.terms.term(self.log.commit()) == Some(self.term())
            && std::mem::take(&mut self.failed_terms) > PROMPT_TERMS
        {
            self.reset_election_deadline();
        }
    }

    pub(crate) fn propose_election_timer(
        &mut self,
        id: EntryId,
        millis: u64,
    ) -> Result<LogIndex, TimerError> {
        self.may_propose()?;
        let (min, max) = (ELECTION_TIMER_MS_MIN, ELECTION_TIMER_MS_MAX);
        if !(min..=max).contains(&millis) {
            return Err(TimerError::OutOfRange { millis, min, max });
        }
        let current = self.election_timer_ms;
        if millis > current.saturating_mul(2) {
            return Err(TimerError::TooFast { current, millis });
        }
        if self.log.pending_timer().is_some() {
            return Err(TimerError::Pending);
        }
        self.wake();
        Ok(self.append_own(id, Payload::ElectionTimer { millis }))
    }

    /// Resets the election deadline to between 1 and 1.5 election timeouts from now. That range is divided
    /// into one slot per voter, and each voter picks a random point in its own slot. A low election priority
    /// or a possibly lost log tail adds further delay.
    pub(crate) fn reset_election_deadline(&mut self) {
        let timer = self.backed_off_timer_ms();
        let turn = self.staggered_delay(timer / 2);
        let priority_delay = timer * u64::from(PRIORITY_MAX - self.config.priority.min(PRIORITY_MAX)) / 100;
        // A replica that may have lost its log tail can win only unanimously (`doubt.rs`), so let the others
        // campaign first.
        let recovery_delay = if self.doubt.is_some() { timer } else { 0 };
        self.election_deadline = self.now.saturating_add(timer + turn + priority_delay + recovery_delay);
    }

    /// Schedules an early election after the leader's store has died. Deadlines are staggered, because all followers
    /// may learn of the failure at once.
    pub(crate) fn campaign_after_leader_loss(&mut self) {
        let timer = self.election_timer_ms;
        self.election_deadline = self.now.saturating_add(timer / 20 + self.staggered_delay(timer / 3));
    }

    /// Schedules an early election after this leaderless follower has rejected a candidate with an outdated log. Never
    /// postpones the existing deadline.
    pub(crate) fn campaign_soon(&mut self) {
        let waits = matches!(&self.role, RoleState::Follower(follower) if follower.leader.is_none());
        if !waits || self.doubt.is_some() {
            return;
        }
        let deadline = self.election_deadline;
        self.campaign_after_leader_loss();
        self.election_deadline = self.election_deadline.min(deadline);
    }

    /// Returns a random delay below `width` before this replica campaigns. The range is divided into one slot
    /// per voter except the leader, so that two voters rarely campaign at once. The order of the slots
    /// rotates with the term and with a per-group offset, so that no store wins every group's election.
    fn staggered_delay(&mut self, width: u64) -> u64 {
        let leader = self.leader();
        let (mut place, mut n) = (0, 0);
        for voter in &self.log.configuration().voters {
            if *voter == self.id() {
                place = n;
            } else if leader == Some(*voter) {
                continue;
            }
            n += 1;
        }
        let n = n.max(1);
        let slot = (place + self.term().0 % n + self.election_offset % n) % n;
        let start = width * slot / n;
        self.rng.between(start, (width * (slot + 1) / n).max(start + 1))
    }

    /// Schedules an early retry of a lost election. There is no leader, so a full timeout would only prolong the
    /// outage.
    pub(crate) fn retry_election_soon(&mut self) {
        if self.doubt.is_some() {
            return self.reset_election_deadline();
        }
        let timer = self.backed_off_timer_ms();
        self.election_deadline = self.now.saturating_add(self.rng.between(timer / 10, timer / 2));
    }

    /// Applies the committed election timeout, or else the configured or default one.
    pub(crate) fn refresh_election_timer(&mut self) {
        let committed =
            [self.log.election_timer_ms(), self.config.election_timer_ms, ELECTION_TIMER_MS_DEFAULT];
        let timer = committed.into_iter().find(|millis| *millis > 0).unwrap_or(ELECTION_TIMER_MS_DEFAULT);
        // An election timeout that came with a snapshot is untrusted. Clamp it so that deadline arithmetic
        // cannot overflow.
        let timer = timer.clamp(10, ELECTION_TIMER_MS_MAX);
        if timer != self.election_timer_ms {
            self.election_timer_ms = timer;
            self.reset_election_deadline();
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::message::{Body, Heartbeat, Message};
    use crate::*;

    fn replica(n: u64) -> ReplicaId {
        ReplicaId { store: StoreId(n), number: 1 }
    }

    /// The time at which replica `n` campaigns after the store of its leader, replica 1, has died.
    fn campaigns_at(n: u64, election_offset: u64) -> u64 {
        let configuration = Configuration::of_voters((1..=3).map(replica));
        let snapshot = SnapshotMeta { configuration, ..SnapshotMeta::default() };
        let config = Config { id: replica(n), seed: n, ..Config::default() };
        let initial = InitialState { snapshot, ..InitialState::default() };
        let mut group =
            Group::new(config, initial, MemLog::new(LogIndex::ZERO, Term::ZERO), 0).expect("a new group");
        group.set_election_offset(election_offset);
        let heartbeat = Heartbeat { leader_commit: LogIndex::ZERO, round: 1, quiesce: false };
        let message = Message {
            from: replica(1),
            to: replica(n),
            term: Term(1),
            doubt: None,
            body: Body::Heartbeat(heartbeat),
        };
        group.step(10, message).expect("an honest leader");
        group.leader_lost(20);
        group.next_deadline().expect("the replica campaigns")
    }

    /// The groups that a failed store led must not all elect the same successor.
    #[test]
    fn the_first_candidate_differs_between_groups() {
        let first = |group| campaigns_at(2, group) < campaigns_at(3, group);
        let stands: Vec<_> = (0..6).map(first).collect();
        assert!(stands[0] != stands[1], "{stands:?}");
        assert_eq!(stands, [stands[0], stands[1]].repeat(3));
    }
}
