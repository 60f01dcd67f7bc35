//! Pre-vote (thesis 9.6): a replica checks that it could win before it starts an election, so that rejoining after a
//! partition does not disrupt the group.

use crate::candidate::Election;
use crate::doubt;
use crate::message::{Body, VoteRequest};
use crate::quorum::VoteResult;
use crate::raft::{Raft, RoleState};
use crate::types::{DoubtId, ReplicaId, Term};

impl Raft {
    /// Starts a pre-vote. Changes no term and persists nothing.
    pub(crate) fn become_pre_candidate(&mut self) {
        self.end_role();
        self.role = RoleState::PreCandidate(Election::of(self.id(), self.doubt.map(|own| own.id)));
        self.state_changed = true;
        self.set_candidate_deadline();
        let (term, request) = (self.term().next(), self.vote_request(false));
        for peer in self.other_voters() {
            self.send_in_term(peer, term, Body::PreVote(request));
        }
        self.count_pre_votes();
    }

    /// Whether this replica is a learner without a leader, in a group whose leader may have quiesced. That leader sends
    /// a reconnected replica one heartbeat, which can be lost. A voter's pre-vote then wakes it, but a learner never campaigns.
    pub(crate) fn seeks_leader(&self) -> bool {
        self.config.quiesce_after_ms.is_some()
            && self.leader().is_none()
            && self.term() != Term::ZERO
            && self.log.configuration().learners.contains(&self.id())
    }

    /// Wakes the voters with a pre-vote for the current term, which none of them grants.
    pub(crate) fn seek_leader(&mut self) {
        self.reset_election_deadline();
        let request = self.vote_request(false);
        for peer in self.other_voters() {
            self.send(peer, Body::PreVote(request));
        }
    }

    /// Grants a pre-vote if the proposed term is higher, the candidate's log is up to date, and this replica has no
    /// live leader.
    pub(crate) fn handle_pre_vote(&mut self, from: ReplicaId, term: Term, request: VoteRequest) {
        let protects = !request.leadership_transfer && self.protects_leader();
        if term > self.term() && !protects && self.is_up_to_date(&request) {
            // Respond in the proposed term, because the candidate counts only grants for that term.
            self.send_in_term(from, term, Body::PreVoteReply { granted: true });
            let rivals = matches!(self.role, RoleState::PreCandidate(_)) && self.log.votes_until_commit(from);
            if rivals && from < self.id() {
                // This replica is running a pre-vote too. Both could win their pre-votes and then split the
                // real vote, so the one with the higher id backs off.
                self.lose_election();
            }
        } else {
            self.send(from, Body::PreVoteReply { granted: false });
            if !protects && !self.is_up_to_date(&request) {
                self.campaign_soon();
            }
            // A pre-vote that this replica rejects can show that its sender is cut off from the leader
            // (`stand_in.rs`). Ignore a sender with an outdated term: it learns the current term from this
            // response and tries again. If its term stays outdated, it cannot receive from this replica
            // either, so moving the leadership here would not help it.
            if term > self.term() {
                self.handle_partition_report(from);
            }
        }
    }

    pub(crate) fn handle_pre_vote_reply(
        &mut self,
        from: ReplicaId,
        term: Term,
        granted: bool,
        doubt: Option<DoubtId>,
    ) {
        let own = self.term();
        let RoleState::PreCandidate(election) = &mut self.role else { return };
        if granted && term != own.next() {
            return;
        }
        if !self.log.votes_until_commit(from) {
            return;
        }
        self.met_doubt |= doubt.is_some();
        election.answer(from, granted, doubt);
        self.count_pre_votes();
    }

    fn count_pre_votes(&mut self) {
        let RoleState::PreCandidate(election) = &self.role else { return };
        let all_voters = self.log.voters_until_commit();
        match doubt::election_result(election, self.log.configuration(), &all_voters, self.id()) {
            VoteResult::Won => self.become_candidate(false),
            VoteResult::Lost => self.lose_election(),
            VoteResult::Pending => {}
        }
    }
}
