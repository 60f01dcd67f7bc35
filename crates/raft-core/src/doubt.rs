//! Recovery of a replica that may have lost the last record of its log. Such a replica is *in doubt*, and the doubt is
//! *settled* when its recovery completes.
//!
//! An incomplete last record is usually a torn write, whose contents no peer has seen acknowledged. But corruption of
//! the last *acknowledged* record looks the same. A replica that starts from such a log
//! ([`InitialState::doubt`](crate::InitialState)) may therefore have lost acknowledged entries, granted votes and
//! terms. Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018), show the consequences of
//! trusting such a log.
//!
//! # Rules for a replica in doubt
//! - Every message carries its doubt id ([`Message::doubt`](crate::Message)), which is new at each start.
//! - It does not count towards commit, read index, lease or check-quorum quorums, and a leader never picks it as its
//!   successor.
//! - It may vote, and it may campaign (later than the others, and only on its own timeout). But its vote counts only in
//!   a *unanimous* election: one that every voter of every configuration since the last committed one grants, including
//!   the replica itself.
//! - It appends entries and applies committed ones. It takes the commit index only from appends, which prove where the
//!   logs match. A heartbeat's commit index is capped by the leader's match index, which may cover lost entries.
//!
//! # Settling the doubt
//! When the leader learns of the doubt, it resets the replica's progress and appends an entry E. Once E is committed
//! *by other voters* and the replica has it, the leader notifies the replica. The replica ensures that it cannot vote
//! again in this term, and responds. This is sufficient:
//! - *Lost entries.* The leader has every entry committed before its term. The replica has the leader's log up to E,
//!   and E follows every entry that the replica ever acknowledged to this leader.
//! - *Lost votes.* A candidate C that holds the replica's lost vote for a later term requested it before the replica
//!   restarted, so C's log lacks E. C's quorum and E's quorum intersect in another voter, which either rejects C or,
//!   had it voted first, could not have accepted E. So the lost vote can no longer elect a leader, and the replica's
//!   future acknowledgements are safe. Votes in earlier terms are irrelevant, and the replica grants no vote in the
//!   current term.
//!
//! In a *unanimous* election, every voter compared its log with the new leader's, so the leader has every committed
//! entry that at least one voter still has. Also, a candidate that had requested a lost vote in a later term would have
//! rejected the request. So the leader's own doubt is settled immediately, and a follower's as soon as it has the
//! leader's first entry, committed or not.
//!
//! # Assumptions and limits
//! If all voters are in doubt (after a cluster-wide power failure), or the remaining voters are not a quorum, the group
//! waits until every voter is available. Each committed entry must have survived on at least one of them, which holds
//! as long as fewer than a quorum really lost it. A single-voter group has no peer to consult and continues immediately
//! with the log that remains.
//!
//! One case is not covered: if the lost record held a change from one or two voters to more, the replica does not know
//! of a voter whose vote may be needed.

use std::collections::{BTreeMap, BTreeSet};

use crate::candidate::{Election, VoteResponse};
use crate::error::StepError;
use crate::message::Body;
use crate::quorum::{VoteResult, joint};
use crate::raft::{Raft, RoleState};
use crate::tracker::FollowerDoubt;
use crate::types::{Configuration, DoubtId, EntryId, HardState, Payload, ReplicaId, Ticket};

/// The recovery state of this replica while it may have lost its log tail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnDoubt {
    pub(crate) id: DoubtId,
    /// Set once the leader has confirmed the recovery. Recovery ends when the write with this ticket
    /// (sequence number) is durable.
    settled_with: Option<Ticket>,
}

impl OwnDoubt {
    pub(crate) fn new(id: DoubtId) -> Self {
        Self { id, settled_with: None }
    }
}

/// Tallies an election. Votes from replicas that may have lost their log tail count only if every replica in
/// `all_voters` grants its vote.
pub(crate) fn election_result(
    election: &Election,
    configuration: &Configuration,
    all_voters: &BTreeSet<ReplicaId>,
    own: ReplicaId,
) -> VoteResult {
    let granted = |id: &ReplicaId| election.votes.get(id).is_some_and(|answer| answer.granted);
    let firm = joint::vote(configuration, |id| {
        let answer = election.votes.get(&id)?;
        (!answer.granted || answer.doubt.is_none()).then_some(answer.granted)
    });
    // A candidate that may have lost its log tail must not win on the other voters' votes alone, even if they
    // form a majority. Their votes show that its log is up to date, but it may have forgotten that it already
    // voted for another candidate.
    let in_doubt = election.votes.get(&own).is_some_and(|answer| answer.doubt.is_some());
    match firm {
        VoteResult::Won if !in_doubt => VoteResult::Won,
        VoteResult::Won | VoteResult::Pending if is_unanimous(election, all_voters) => VoteResult::Won,
        VoteResult::Won | VoteResult::Pending => {
            // A candidate that may have lost its log tail can win only unanimously, so one rejection loses
            // the election.
            let refused =
                in_doubt && all_voters.iter().any(|id| election.votes.contains_key(id) && !granted(id));
            if refused { VoteResult::Lost } else { VoteResult::Pending }
        }
        VoteResult::Lost => VoteResult::Lost,
    }
}

fn is_unanimous(election: &Election, all_voters: &BTreeSet<ReplicaId>) -> bool {
    !all_voters.is_empty()
        && all_voters.iter().all(|id| election.votes.get(id).is_some_and(|answer| answer.granted))
}

impl Raft {
    /// On winning an election, records which voters may have lost their log tail. If this replica may have
    /// lost its own log tail, a unanimous result completes its recovery.
    pub(crate) fn elected_with_doubts(&mut self, election: &Election, all_voters: &BTreeSet<ReplicaId>) {
        let unanimous = is_unanimous(election, all_voters);
        if unanimous && self.doubt.take().is_some() {
            self.state_changed = true;
        }
        let since = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let first = leader.first_index;
        for (id, VoteResponse { doubt, .. }) in &election.votes {
            if let (Some(doubt), Some(progress)) = (doubt, leader.followers.get_mut(id)) {
                // This voter reported in its vote that it may have lost its log tail. It has recovered once
                // it has an entry that was appended after that report, such as this term's first entry.
                progress.doubt =
                    Some(FollowerDoubt { id: *doubt, settles_at: Some(first), unanimous, since });
            }
        }
    }

    /// On a leader, records the `doubt` id in a follower's message, which is set while that follower may have
    /// lost its log tail. Returns `false` if the message may predate the start or the end of the follower's
    /// recovery, in which case its acknowledgements must be ignored.
    pub(crate) fn record_doubt(&mut self, from: ReplicaId, doubt: Option<DoubtId>) -> bool {
        let (next, now) = (self.log.last().next(), self.now);
        let RoleState::Leader(leader) = &mut self.role else { return true };
        let Some(progress) = leader.followers.get_mut(&from) else { return true };
        let known = progress.doubt.map(|known| known.id);
        if doubt == known {
            return true;
        }
        match doubt {
            // The leader knows this follower to be recovering from a possibly lost log tail, but the message
            // carries no recovery id. It was sent either before the follower restarted, or after a recovery
            // whose end the leader has not yet learned of.
            None => false,
            // A stale message, sent before the follower completed its recovery from a possibly lost log tail.
            Some(doubt) if progress.settled_doubt == Some(doubt) => false,
            Some(doubt) => {
                let doubt = FollowerDoubt { id: doubt, settles_at: None, unanimous: false, since: now };
                progress.opened_in_doubt(doubt, next, now);
                leader.touched(now);
                true
            }
        }
    }

    /// Advances the recovery of followers that may have lost their log tail. Appends the entry that such a
    /// follower must receive to recover, if there is none yet, and sends it a `DoubtCheck`. Runs with each
    /// heartbeat.
    pub(crate) fn advance_doubts(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if leader.followers.values().all(|progress| progress.doubt.is_none()) {
            return;
        }
        // Append at most one entry per heartbeat. That one entry serves all followers that have newly
        // reported a possibly lost log tail.
        let new =
            |progress: &crate::tracker::Progress| progress.doubt.is_some_and(|d| d.settles_at.is_none());
        if leader.followers.values().any(new) {
            let index = self.append_own(EntryId::NONE, Payload::Noop);
            let RoleState::Leader(leader) = &mut self.role else { return };
            for doubt in leader.followers.values_mut().filter_map(|progress| progress.doubt.as_mut()) {
                doubt.settles_at.get_or_insert(index);
            }
        }
        let commit = self.log.commit();
        let RoleState::Leader(leader) = &self.role else { return };
        let checks = leader.followers.iter().filter_map(|(id, progress)| {
            let FollowerDoubt { id: doubt, settles_at, unanimous, .. } = progress.doubt?;
            let at = settles_at?;
            let settled = progress.match_index >= at && (unanimous || commit >= at);
            Some((*id, Body::DoubtCheck { doubt, settled }))
        });
        for (to, check) in checks.collect::<Vec<_>>() {
            self.send(to, check);
        }
    }

    /// Handles the leader's report on this replica's recovery from a possibly lost log tail.
    pub(crate) fn handle_doubt_check(&mut self, from: ReplicaId, doubt: DoubtId, settled: bool) {
        match &self.doubt {
            // This replica's recovery is already complete: either the leader missed the `DoubtSettled`
            // response, or an earlier leader completed the recovery.
            None => self.send(from, Body::DoubtSettled { doubt }),
            Some(own) if own.id == doubt && settled && own.settled_with.is_none() => {
                if self.hard_state.voted_for.is_none() {
                    // The lost log record may have held a vote in this term. Record a vote for the leader, so
                    // that this replica cannot vote a second time.
                    self.set_hard_state(HardState { voted_for: Some(from), ..self.hard_state });
                }
                let ticket = self.hard_state_ticket();
                self.doubt = Some(OwnDoubt { id: doubt, settled_with: Some(ticket) });
                self.end_own_doubt();
            }
            Some(_) => {}
        }
    }

    /// Ends this replica's recovery from a possibly lost log tail, once the leader has confirmed it and the
    /// hard state is durable.
    pub(crate) fn end_own_doubt(&mut self) {
        let Some(OwnDoubt { id, settled_with: Some(ticket) }) = self.doubt else { return };
        if ticket > self.tickets.durable() {
            return;
        }
        self.doubt = None;
        self.state_changed = true;
        if let (RoleState::Follower(_), Some(leader)) = (&self.role, self.leader()) {
            self.send(leader, Body::DoubtSettled { doubt: id });
        }
    }

    /// Handles a follower's report that it has recovered from a possibly lost log tail. Its acknowledgements
    /// since its restart now count towards quorums.
    pub(crate) fn handle_doubt_settled(&mut self, from: ReplicaId, doubt: DoubtId) -> Result<(), StepError> {
        let now = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return Ok(()) };
        let progress = leader.followers.get_mut(&from).ok_or(StepError::UnknownSender { from })?;
        if progress.doubt.is_none_or(|known| known.id != doubt) {
            return Ok(());
        }
        progress.doubt = None;
        progress.settled_doubt = Some(doubt);
        progress.heard_at = Some(now);
        leader.touched(now);
        self.maybe_commit();
        self.confirm_reads();
        Ok(())
    }
}

/// The vote responses of an election, by voter. Each says whether the voter may have lost its log tail.
pub(crate) type VoteResponses = BTreeMap<ReplicaId, VoteResponse>;
