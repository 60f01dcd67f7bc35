//! Leader transfer around a partial partition: the link between the leader and one voter is down in one or both
//! directions, while a third voter can reach both.
//!
//! The other voters still have a live leader and reject the cut-off voter's campaigns (thesis 4.2.3). Its log falls
//! behind, and its host cannot serve clients until the partition heals. So the third voter takes over, or *stands in*:
//!
//! 1. A follower that has received nothing from the leader for half an election timeout, or whose requests to it are
//!    overdue, sends [`Body::PreVote`] to the other voters once per heartbeat interval. It remains a follower. It also
//!    sends them to the leader if that may still be quiesced, as when another follower's request has woken this one.
//! 2. A follower that receives these requests for longer than a heartbeat interval, while it still receives the
//!    leader's heartbeats, asks the leader for a transfer. It sends [`Body::TimeoutNow`], which has no other meaning
//!    from a follower.
//! 3. If some voter has not responded to the leader for half an election timeout, the leader transfers leadership to
//!    the requester (thesis 3.10).
//!
//! This mechanism only triggers an ordinary leader transfer, so it can cost time but cannot violate safety. If no voter
//! reaches all others, leadership could rotate forever, so a stand-in leader refuses such requests for [`STAND_IN_COOLDOWN_TIMEOUTS`]
//! election timeouts.
//!
//! A leader that receives nothing may still be able to send, so its followers would time out a full election timeout
//! after it steps down. It therefore sends TimeoutNow to the most up-to-date follower when it steps down. If that
//! message is lost too, the followers time out as usual.
//!
//! A replica of a version without this mechanism rejects the pre-vote and ignores the transfer request.

use crate::message::Body;
use crate::raft::{Raft, RoleState};
use crate::types::ReplicaId;

/// A leader that took over because of a partial partition refuses further takeover requests for this many
/// election timeouts, so that leadership does not rotate forever.
const STAND_IN_COOLDOWN_TIMEOUTS: u64 = 30;

/// After a takeover because of a partial partition, leadership should not return to the previous leader for
/// this many election timeouts. The wait is long because this replica cannot tell whether the connection
/// between the previous leader and the cut-off voter has recovered.
const STAND_IN_HOLD_TIMEOUTS: u64 = 600;

/// A follower's state for detecting a partial partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionReports {
    /// Until this time, the leader counts as unresponsive, because the application called
    /// `Group::leader_does_not_answer`.
    unanswered_until: u64,
    /// The time at which this follower last told the other voters, by pre-vote requests, that it cannot reach
    /// the leader.
    asked_at: Option<u64>,
    /// A voter that is telling this follower that it cannot reach the leader, and the time of its first
    /// report.
    asked_by: Option<(ReplicaId, u64)>,
}

/// A leader transfer that a follower requested because the previous leader could not reach all voters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Takeover {
    /// The previous leader, which could not reach all voters.
    pub(crate) instead_of: ReplicaId,
    /// The time at which this replica asked the leader to transfer leadership to it.
    since: u64,
}

impl Raft {
    /// The time at which this follower should next report the leader as unreachable, unless a message arrives first.
    pub(crate) fn partition_report_deadline(&self) -> Option<u64> {
        let RoleState::Follower(follower) = &self.role else { return None };
        if !self.config.stand_in || follower.leader.is_none() || self.doubt.is_some() || !self.is_voter() {
            return None;
        }
        let half = self.election_timer_ms / 2;
        let unanswered = (self.now < follower.help.unanswered_until).then_some(self.now);
        let silent = follower.heard_at().saturating_add(half);
        let reason =
            [Some(silent), follower.asked.before_timeout(half), unanswered].into_iter().flatten().min()?;
        let again = follower.help.asked_at.map_or(0, |at| at.saturating_add(self.heartbeat_ms()));
        Some(reason.max(again))
    }

    /// Reports the leader as unreachable by sending pre-votes to the other voters, if that is due.
    pub(crate) fn report_partition(&mut self) {
        if self.partition_report_deadline().is_none_or(|at| self.now < at) {
            return;
        }
        let (now, leader) = (self.now, self.leader());
        let RoleState::Follower(follower) = &mut self.role else { return };
        follower.help.asked_at = Some(now);
        let skipped = leader.filter(|_| !follower.may_have_quiesced_leader);
        let (term, request) = (self.term().next(), self.vote_request(false));
        for peer in self.other_voters().into_iter().filter(|peer| Some(*peer) != skipped) {
            self.send_in_term(peer, term, Body::PreVote(request));
        }
    }

    /// Records that the leader's store has not answered a request in time; see
    /// `Group::leader_does_not_answer`.
    pub(crate) fn leader_does_not_answer(&mut self) {
        let until = self.now.saturating_add(self.election_timer_ms);
        if let RoleState::Follower(follower) = &mut self.role {
            follower.help.unanswered_until = until;
        }
        self.report_partition();
    }

    /// Records that the leader's store has responded again; see `Group::leader_answers`.
    pub(crate) fn leader_answers(&mut self) {
        if let RoleState::Follower(follower) = &mut self.role {
            follower.help.unanswered_until = 0;
        }
    }

    /// Handles a pre-vote request that this follower rejected, as a report that `from` cannot reach the
    /// leader. If the reports persist while this follower can reach the leader, it asks the leader to
    /// transfer leadership to it.
    pub(crate) fn handle_partition_report(&mut self, from: ReplicaId) {
        let (now, timer, heartbeat) = (self.now, self.election_timer_ms, self.heartbeat_ms());
        let votes = self.is_voter() && self.log.configuration().is_voter(from) && self.doubt.is_none();
        let RoleState::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader.filter(|leader| *leader != from) else { return };
        // This follower counts as connected to the leader if it heard from it within the last heartbeat
        // interval, plus a quarter of an interval for delays.
        let hears = now <= follower.heard_at().saturating_add(heartbeat + heartbeat / 4);
        if !self.config.stand_in || !votes || !hears {
            return;
        }
        match follower.help.asked_by {
            Some((first, at)) if first == from && now <= at.saturating_add(timer) => {
                // Ask for the leadership only after the other voter has reported the leader as unreachable
                // for 1.5 heartbeat intervals. A voter that was only paused or reconnecting stops reporting
                // when the next heartbeat arrives.
                if now >= at.saturating_add(heartbeat + heartbeat / 2) {
                    self.takeover_request = Some(Takeover { instead_of: leader, since: now });
                    self.send(leader, Body::TimeoutNow);
                }
            }
            _ => follower.help.asked_by = Some((from, now)),
        }
    }

    /// Handles a follower's request for a leader transfer. Grants it if another voter is unresponsive.
    pub(crate) fn handle_takeover_request(&mut self, from: ReplicaId) {
        let (now, timer) = (self.now, self.election_timer_ms);
        let RoleState::Leader(leader) = &mut self.role else { return };
        if self.config.stand_in {
            // Keep the group from quiescing (stopping its heartbeats) for now, so that heartbeats can detect
            // unresponsive voters.
            leader.asked(now);
        }
        let keeps =
            |stands_in: Takeover| now < stands_in.since.saturating_add(STAND_IN_COOLDOWN_TIMEOUTS * timer);
        if !self.config.stand_in || self.quiesced || leader.stands_in.is_some_and(keeps) {
            return;
        }
        let voters = &self.log.configuration().voters;
        let is_missed = leader.followers.iter().any(|(id, progress)| {
            *id != from && voters.contains(id) && leader.heard(progress).saturating_add(timer / 2) <= now
        });
        if is_missed {
            // Ignore a rejected leader transfer: the obstacle (a lagging follower, another transfer) may be
            // gone by the follower's next request.
            let _ = self.transfer_leadership(Some(from));
        }
    }

    /// Chooses a successor for a leader that fails check-quorum: the most up-to-date voter among those that
    /// were live when the leader last received a response.
    pub(crate) fn successor_after_lost_quorum(&self) -> Option<ReplicaId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        if !self.config.stand_in {
            return None;
        }
        let voters = &self.log.configuration().voters;
        let heard = leader.followers.iter().filter(|(id, _)| voters.contains(id));
        self.best_successor_at(heard.filter_map(|(_, progress)| progress.heard_at).max()?)
    }

    /// Called on becoming leader. Takes this replica's request to take over around a partial partition, if it
    /// made one within the last two election timeouts.
    pub(crate) fn take_takeover_request(&mut self) -> Option<Takeover> {
        let retransmit = 2 * self.election_timer_ms;
        self.takeover_request.take().filter(|asked| self.now <= asked.since.saturating_add(retransmit))
    }

    /// The previous leader, if this replica recently took over from it because of a partial partition; see
    /// `Group::stands_in_for`.
    pub(crate) fn stands_in_for(&self) -> Option<ReplicaId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let stands_in = leader.stands_in?;
        let until = stands_in.since.saturating_add(STAND_IN_HOLD_TIMEOUTS * self.election_timer_ms);
        (self.now < until).then_some(stands_in.instead_of)
    }
}
