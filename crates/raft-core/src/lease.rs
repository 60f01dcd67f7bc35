//! Optional leader leases, for reads without a round trip (Raft thesis 6.4.1). A voter that acknowledges a heartbeat
//! *promises* not to help elect another leader for the election timeout T. So a leader with recent acknowledgements
//! from a quorum is still the leader.
//!
//! **The clock assumption.** A lease starts when the heartbeat is created and lasts T minus the margin
//! (`Config::lease_margin_ms`). During that time, the clocks of two stores must not drift apart by more than the
//! margin. Also, the `now` that the host passes in must not be older than the margin; a host violates this if it reads
//! its clock, is paused, and then delivers newer messages with the old time. A host that cannot guarantee both should
//! leave leases off, and gets the same results from a heartbeat round. All voters must have leases and check-quorum
//! enabled, and the same election timeout, because a voter without leases does not suppress its vote.
//!
//! **Vote suppression.** For T after the last message from a leader, a voter neither grants votes nor campaigns,
//! *regardless of its role or term by then*: a stray message with a higher term resets the follower state, but must not
//! end the promise. The same applies for T after a start, because promises are not persisted. The only exception is an
//! election that the leader requested; after requesting one, the leader uses no lease for the rest of its term.
//!
//! A follower's acknowledgement counts towards the lease only if the heartbeat's commit index covered the latest
//! committed change of T. The follower suppresses its vote for *its own* T, and an older value may be shorter.
//!
//! **Short leases** (`Group::enable_short_leases`) suppress votes for the minimum election timeout instead of T, and the
//! lease lasts half of that. So election timeouts may differ, one clock may run twice as fast as another, and failover
//! is barely delayed. Under load, the first read that finds the lease expired renews it. A leader that relies on short leases,
//! and whose transfer has failed, has itself elected again: the next term voids its TimeoutNow, so it can use a lease again.

use std::collections::VecDeque;

use crate::config::ELECTION_TIMER_MS_MIN;
use crate::quorum::{VoteResult, joint};
use crate::raft::{Raft, RoleState};
use crate::types::{LogIndex, ReplicaId};

/// With short leader leases, the time for which a follower neither votes nor campaigns after a message from
/// its leader, in milliseconds. The lease itself lasts half as long.
pub const VOTE_SUPPRESSION_MS: u64 = ELECTION_TIMER_MS_MIN;

/// The maximum number of heartbeat rounds whose send time is kept. With more rounds per election timeout, the lease may
/// be slightly shorter.
const ROUNDS_MAX: usize = 64;

/// The leader's lease state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    /// The sequence number and creation time of recent heartbeat rounds.
    rounds: VecDeque<(u64, u64)>,
    /// The log index of the entry that set the election timeout on which this lease is based. Once a later
    /// change of the timeout commits, the heartbeat acknowledgements collected so far no longer count.
    timer_index: LogIndex,
    /// Set once this leader has sent TimeoutNow for a leader transfer. Voters grant votes in that election
    /// despite the lease, so the lease is no longer valid.
    pub(crate) given_up: bool,
}

impl Lease {
    /// Frees the recorded heartbeat times when the group quiesces, because no more responses are expected.
    pub(crate) fn shrink(&mut self) {
        self.rounds = VecDeque::new();
    }
}

impl Raft {
    /// Enables short leader leases, which last half of `VOTE_SUPPRESSION_MS` instead of almost an election
    /// timeout. If `is_bound` is set, this replica neither votes nor campaigns for `VOTE_SUPPRESSION_MS` from
    /// now, because a leader's lease may rely on an acknowledgement that it sent before a restart.
    pub(crate) fn enable_short_leases(&mut self, is_bound: bool) {
        self.has_short_leases = true;
        self.bound_since = is_bound.then_some(self.now);
        self.use_short_leases(false);
    }

    /// Sets whether this replica, as leader, uses its lease to serve reads without a heartbeat round. Has no
    /// effect unless `enable_short_leases` was called.
    pub(crate) fn use_short_leases(&mut self, relies: bool) {
        if self.has_short_leases {
            self.config.lease_margin_ms = Some(if relies { VOTE_SUPPRESSION_MS / 2 } else { u64::MAX });
        }
    }

    /// The time for which this replica neither votes nor campaigns after a message from the leader, so that
    /// the leader's lease holds.
    fn vote_suppression_ms(&self) -> u64 {
        if self.has_short_leases { VOTE_SUPPRESSION_MS } else { self.election_timer_ms }
    }

    /// The margin for clock error, if leader leases are enabled. Leases require check-quorum, without which
    /// voters do not reject candidates while they have a live leader.
    fn leases(&self) -> Option<u64> {
        self.config.lease_margin_ms.filter(|_| self.config.check_quorum)
    }

    /// The time until which this replica must neither vote nor campaign, because a leader's lease may rely on
    /// it. `None` if no such period is running.
    pub(crate) fn votes_suppressed_until(&self) -> Option<u64> {
        self.leases()?;
        let until = self.bound_since?.saturating_add(self.vote_suppression_ms());
        (self.now < until).then_some(until)
    }

    /// Records the creation time of a heartbeat round. The leader lease runs from that time once a quorum has
    /// acknowledged the round.
    pub(crate) fn lease_round(&mut self, round: u64) {
        if self.leases().is_none() {
            return;
        }
        let (commit, timer_index) = (self.log.commit(), self.log.election_timer_index());
        let RoleState::Leader(leader) = &mut self.role else { return };
        let lease = &mut leader.lease;
        if lease.timer_index != timer_index {
            // The election timeout changed, so the heartbeat acknowledgements collected under the old one no
            // longer support the leader lease. Discard them.
            lease.timer_index = timer_index;
            lease.rounds.clear();
            for progress in leader.followers.values_mut() {
                (progress.lease_from, progress.lease_round) = (0, None);
            }
        }
        if lease.rounds.len() >= ROUNDS_MAX {
            lease.rounds.pop_front();
        }
        lease.rounds.push_back((round, self.now));
        for progress in leader.followers.values_mut() {
            if progress.lease_round.is_none() && commit.min(progress.match_index) >= timer_index {
                progress.lease_round = Some(round);
            }
        }
    }

    /// Records a follower's response to heartbeat `round`. The follower now supports the lease from the time
    /// at which that heartbeat was created.
    pub(crate) fn lease_answer(&mut self, from: ReplicaId, round: u64) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.followers.get_mut(&from) else { return };
        if progress.doubt.is_some() || progress.lease_round.is_none_or(|first| round < first) {
            return;
        }
        if let Some((_, at)) = leader.lease.rounds.iter().find(|(number, _)| *number == round) {
            progress.lease_from = progress.lease_from.max(*at);
        }
    }

    pub(crate) fn has_given_up_lease(&self) -> bool {
        self.has_short_leases && matches!(&self.role, RoleState::Leader(leader) if leader.lease.given_up)
    }

    /// Whether this leader needs a new term to use its short lease again, and can expect to win it at once: a quorum has
    /// responded within the last two heartbeat intervals.
    pub(crate) fn should_renew_term(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let relies =
            self.has_short_leases && self.leases().is_some_and(|margin| margin < VOTE_SUPPRESSION_MS);
        let is_ready = |voter: ReplicaId| {
            let is_recent = |at: u64| self.now <= at.saturating_add(2 * self.heartbeat_ms());
            let follower = leader.followers.get(&voter).filter(|p| p.doubt.is_none());
            Some(voter == self.id() || follower.is_some_and(|p| p.heard_at.is_some_and(is_recent)))
        };
        relies
            && leader.lease.given_up
            && leader.transfer.is_none()
            && !leader.resigns
            && leader.changes.is_empty()
            && joint::vote(self.log.configuration(), is_ready) == VoteResult::Won
    }

    /// Whether this leader holds a valid lease, and may serve a read without a round trip.
    pub(crate) fn holds_lease(&self) -> bool {
        let (Some(margin), RoleState::Leader(leader)) = (self.leases(), &self.role) else { return false };
        let lease = &leader.lease;
        if lease.given_up || lease.timer_index != self.log.election_timer_index() {
            return false;
        }
        let id = self.id();
        let since = joint::reached(self.log.configuration(), |voter| {
            if voter == id { self.now } else { leader.followers.get(&voter).map_or(0, |p| p.lease_from) }
        });
        // `since` is the creation time of the latest heartbeat that a quorum acknowledged, or 0 if there is
        // none. If the clock starts at 0, a heartbeat at that instant yields no lease, which is safe.
        since > 0 && self.now.saturating_add(margin) < since.saturating_add(self.vote_suppression_ms())
    }
}
