//! Elections (thesis 3.4): requesting, granting and counting votes.

use crate::doubt::{self, VoteResponses};
use crate::message::{Body, VoteRequest};
use crate::quorum::VoteResult;
use crate::raft::{NUMBER_MAX, Raft, RoleState};
use crate::types::{DoubtId, HardState, ReplicaId};

/// The votes received in one election or pre-vote.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    pub(crate) votes: VoteResponses,
}

/// One voter's response to a vote or pre-vote request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteResponse {
    pub(crate) granted: bool,
    /// Set if the voter may have lost its log tail in a crash (`doubt.rs`). Its vote then counts only if all
    /// voters grant theirs.
    pub(crate) doubt: Option<DoubtId>,
}

impl Election {
    pub(crate) fn of(own: ReplicaId, doubt: Option<DoubtId>) -> Self {
        Self { votes: [(own, VoteResponse { granted: true, doubt })].into() }
    }

    /// Records a vote. Only a voter's first response counts, so a duplicate cannot change it. The tally ignores
    /// non-voters.
    pub(crate) fn answer(&mut self, from: ReplicaId, granted: bool, doubt: Option<DoubtId>) {
        self.votes.entry(from).or_insert(VoteResponse { granted, doubt });
    }
}

/// The reason for an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The election timeout expired.
    Timeout,
    /// The application called `Group::campaign`.
    Host,
    /// The leader sent TimeoutNow.
    Leader,
}

impl Raft {
    /// Campaigns immediately if this replica is the only voter: it needs no other votes, so it need not wait for a
    /// timeout.
    pub(crate) fn campaign_if_alone(&mut self) {
        let configuration = self.log.configuration();
        if !configuration.is_joint() && configuration.voters.len() == 1 && self.is_voter() {
            self.become_candidate(false);
        }
    }

    /// Starts a pre-vote or an election, if this replica may campaign. `cause` decides whether voters are
    /// asked to vote even though they have a live leader.
    pub(crate) fn start_election(&mut self, cause: Cause) {
        if !self.may_campaign() || matches!(self.role, RoleState::Leader(_)) {
            return;
        }
        if self.doubt.is_some() && cause != Cause::Timeout {
            // A replica that may have lost its log tail (`doubt.rs`) can win only unanimously. It campaigns
            // only on its own timeout, because a forced election would disrupt a live leader and almost
            // always be lost.
            return;
        }
        if cause != Cause::Leader
            && let Some(until) = self.votes_suppressed_until()
        {
            // The leader's lease relies on this replica not campaigning before `until` (`lease.rs`).
            self.election_deadline = until;
            return;
        }
        // `overrides` asks voters to vote even though they have a live leader. With leader leases, that is
        // safe only in an election that the leader itself requested.
        let overrides = match cause {
            Cause::Timeout => false,
            Cause::Host => self.config.lease_margin_ms.is_none(),
            Cause::Leader => true,
        };
        if self.config.pre_vote && !overrides {
            self.become_pre_candidate();
        } else {
            self.become_candidate(overrides);
        }
    }

    pub(crate) fn become_candidate(&mut self, leadership_transfer: bool) {
        if self.term().0 + 1 >= NUMBER_MAX {
            // Only a faulty peer can raise the term this high. No further term is available for an election.
            self.reset_election_deadline();
            return;
        }
        self.end_role();
        self.set_hard_state(HardState { term: self.term().next(), voted_for: Some(self.id()) });
        self.role = RoleState::Candidate(Election::of(self.id(), self.doubt.map(|own| own.id)));
        self.state_changed = true;
        self.set_candidate_deadline();
        let request = self.vote_request(leadership_transfer);
        for peer in self.other_voters() {
            self.send(peer, Body::RequestVote(request));
        }
        self.count_votes();
    }

    /// Sets a randomized deadline after which an undecided election is retried.
    pub(crate) fn set_candidate_deadline(&mut self) {
        let timer = self.backed_off_timer_ms();
        self.election_deadline = self.now.saturating_add(self.rng.between(timer / 2, timer));
    }

    pub(crate) fn other_voters(&self) -> Vec<ReplicaId> {
        if self.met_doubt || self.doubt.is_some() {
            // If a voter may have lost its log tail, the election may have to be unanimous (`doubt.rs`). So
            // ask every voter of the last committed configuration and of all later ones.
            return self.log.voters_until_commit().into_iter().filter(|id| *id != self.id()).collect();
        }
        let configuration = self.log.configuration();
        configuration
            .voters
            .union(&configuration.outgoing_voters)
            .copied()
            .filter(|id| *id != self.id())
            .collect()
    }

    pub(crate) fn vote_request(&self, leadership_transfer: bool) -> VoteRequest {
        VoteRequest {
            last_log_index: self.log.last(),
            last_log_term: self.log.terms.last_term(),
            leadership_transfer,
        }
    }

    /// Whether the candidate's log is at least as up to date as the local log (thesis 3.6.1).
    pub(crate) fn is_up_to_date(&self, request: &VoteRequest) -> bool {
        (request.last_log_term, request.last_log_index) >= (self.log.terms.last_term(), self.log.last())
    }

    /// Handles a vote request in the current term. A learner responds too, because it may have been promoted without
    /// knowing it yet.
    pub(crate) fn handle_request_vote(&mut self, from: ReplicaId, request: VoteRequest) {
        let free = match self.hard_state.voted_for {
            Some(candidate) => candidate == from,
            None => self.leader().is_none(),
        };
        let bound = !request.leadership_transfer && self.votes_suppressed_until().is_some();
        let granted = free && !bound && self.is_up_to_date(&request);
        if granted {
            self.set_hard_state(HardState { voted_for: Some(from), ..self.hard_state });
            self.reset_election_deadline();
        }
        self.send(from, Body::RequestVoteReply { granted });
    }

    pub(crate) fn handle_request_vote_reply(
        &mut self,
        from: ReplicaId,
        granted: bool,
        doubt: Option<DoubtId>,
    ) {
        let RoleState::Candidate(election) = &mut self.role else { return };
        if !self.log.votes_until_commit(from) {
            return;
        }
        self.met_doubt |= doubt.is_some();
        election.answer(from, granted, doubt);
        self.count_votes();
    }

    fn count_votes(&mut self) {
        let RoleState::Candidate(election) = &self.role else { return };
        let all_voters = self.log.voters_until_commit();
        match doubt::election_result(election, self.log.configuration(), &all_voters, self.id()) {
            VoteResult::Won => {
                let election = election.clone();
                self.become_leader();
                self.elected_with_doubts(&election, &all_voters);
            }
            VoteResult::Lost => self.lose_election(),
            VoteResult::Pending => {}
        }
    }

    /// Returns to follower after a lost election. No leader is known, so the next attempt is scheduled early.
    pub(crate) fn lose_election(&mut self) {
        self.become_follower(self.term(), None);
        self.retry_election_soon();
    }
}
