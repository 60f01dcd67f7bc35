//! Leader transfer (thesis 3.10).

use crate::candidate::Cause;
use crate::error::TransferError;
use crate::leader::Leader;
use crate::message::Body;
use crate::raft::{Raft, RoleState};
use crate::types::{ReplicaId, StoreId};

/// A follower that has declined a transfer is the last choice as a successor for this many election timeouts.
const DECLINED_ELECTION_TIMEOUTS: u64 = 10;

/// A leader transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// The replica that is to become the leader.
    pub(crate) to: ReplicaId,
    /// The time at which the leader transfer is aborted and proposals are accepted again.
    pub(crate) deadline: u64,
}

impl Raft {
    pub(crate) fn transfer_leadership(&mut self, to: Option<ReplicaId>) -> Result<(), TransferError> {
        if self.failed {
            return Err(TransferError::Failed);
        }
        let RoleState::Leader(leader) = &self.role else {
            return Err(TransferError::NotLeader { leader: self.leader() });
        };
        let to = match to {
            Some(to) if !self.log.configuration().voters.contains(&to) => {
                return Err(TransferError::NotVoter(to));
            }
            Some(to) if to == self.id() => return Ok(()),
            Some(to) if self.is_silent(leader, to) => {
                // The target of the leader transfer may have come back since the idle group stopped its
                // heartbeats (quiesced). Resume them, so that a retry of the transfer can succeed.
                self.wake();
                return Err(TransferError::Silent(to));
            }
            Some(to) => to,
            None => {
                match self.best_successor().filter(|best| !self.expects_better_successor(leader, *best)) {
                    Some(successor) => successor,
                    None => {
                        self.wake();
                        return Err(TransferError::Nobody);
                    }
                }
            }
        };
        match leader.transfer {
            Some(running) if running.to == to => return Ok(()),
            Some(running) => return Err(TransferError::InProgress { to: running.to }),
            None => {}
        }
        self.wake();
        let (now, deadline) = (self.now, self.now.saturating_add(self.election_timer_ms));
        if let RoleState::Leader(leader) = &mut self.role {
            leader.transfer = Some(Transfer { to, deadline });
            leader.asked(now);
        }
        self.advance_transfer();
        Ok(())
    }

    pub(crate) fn transfer_declined(&mut self, by: StoreId) -> bool {
        let until = self.now.saturating_add(DECLINED_ELECTION_TIMEOUTS * self.election_timer_ms);
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let Some(transfer) = leader.transfer.take_if(|transfer| transfer.to.store == by) else {
            return false;
        };
        if let Some(progress) = leader.followers.get_mut(&transfer.to) {
            progress.declines_until = until;
        }
        true
    }

    /// Whether `voter` has not responded for an election timeout. Under a one-way partition it could receive TimeoutNow
    /// but never win.
    fn is_silent(&self, leader: &Leader, voter: ReplicaId) -> bool {
        let progress = leader.followers.get(&voter);
        let heard = if self.quiesced {
            progress.and_then(|p| p.heard_at).unwrap_or(0)
        } else {
            progress.map_or(0, |p| leader.heard(p))
        };
        heard.saturating_add(self.election_timer_ms) <= self.last_awake()
    }

    /// Whether `best` has declined a transfer, and a voter that has not may still respond because this leader has just woken.
    fn expects_better_successor(&self, leader: &Leader, best: ReplicaId) -> bool {
        let has_declined = |id| leader.followers.get(&id).is_some_and(|p| p.declines_until > self.now);
        has_declined(best)
            && self.now < leader.since.saturating_add(self.election_timer_ms / 2)
            && self.best_successor_at(leader.silent_at).is_some_and(|other| !has_declined(other))
    }

    /// The best successor to this leader: the voter with the highest match index among those that responded
    /// within the election timeout and are not recovering from a possibly lost log tail. One that has recently
    /// declined a transfer comes last.
    pub(crate) fn best_successor(&self) -> Option<ReplicaId> {
        self.best_successor_at(self.last_awake())
    }

    /// Like `best_successor`, with liveness evaluated at the time `moment`.
    pub(crate) fn best_successor_at(&self, moment: u64) -> Option<ReplicaId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let voters = &self.log.configuration().voters;
        let alive =
            |heard: Option<u64>| heard.is_some_and(|at| at.saturating_add(self.election_timer_ms) > moment);
        leader
            .followers
            .iter()
            .filter(|(id, p)| voters.contains(id) && p.doubt.is_none() && alive(p.heard_at))
            .max_by_key(|(id, p)| (p.declines_until <= self.now, p.match_index, std::cmp::Reverse(**id)))
            .map(|(id, _)| *id)
    }

    /// Sends TimeoutNow to the target of the leader transfer once it has the whole log. Repeats with each
    /// heartbeat, because the message may be lost.
    pub(crate) fn advance_transfer(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let Some(transfer) = leader.transfer else { return };
        if leader.followers.get(&transfer.to).is_some_and(|p| p.counted_match() == self.log.last()) {
            if let RoleState::Leader(leader) = &mut self.role {
                leader.lease.given_up = true;
            }
            self.send(transfer.to, Body::TimeoutNow);
        }
    }

    /// Handles TimeoutNow: an order from the leader to campaign, or a follower's request for a transfer
    /// (`stand_in.rs`).
    pub(crate) fn handle_timeout_now(&mut self, from: ReplicaId) {
        match &self.role {
            RoleState::Follower(follower) if follower.leader.is_none_or(|leader| leader == from) => {
                self.start_election(Cause::Leader);
            }
            // Ignore the TimeoutNow: its sender is not the leader, or an election is already in progress.
            RoleState::Follower(_) | RoleState::Candidate(_) => {}
            RoleState::Leader(_) => self.handle_takeover_request(from),
            RoleState::PreCandidate(_) => self.start_election(Cause::Leader),
        }
    }
}
