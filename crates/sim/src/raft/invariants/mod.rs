//! The safety invariants, one per file, checked after every step. Each keeps the history that it needs.

mod acknowledged;
mod commit_monotonicity;
mod configuration_safety;
mod durable_claims;
mod election_safety;
mod kept_acknowledgements;
mod leader_append_only;
mod leader_completeness;
mod linearizable_reads;
mod log_matching;
mod pre_vote;
mod state_machine_safety;
mod vote_durability;

use std::collections::BTreeMap;

use pontoon_raft_core::{Entry, Group, LogIndex, LogView, Message, Persist, ReplicaId, Term};

use super::disk::{Content, Written};
pub use acknowledged::Acknowledged;
pub use linearizable_reads::LinearizableReads;

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name.
    pub invariant: &'static str,
    /// A description of the violation.
    pub detail: String,
}

pub(crate) fn violated<T>(invariant: &'static str, detail: String) -> Result<T, Violation> {
    Err(Violation { invariant, detail })
}

/// A committed entry.
#[derive(Clone, Copy, Debug, Hash)]
struct Commit {
    /// The entry's term.
    term: Term,
    /// The term of the leader that committed the entry.
    committed_in: Term,
}

/// The invariant checkers for one group.
#[derive(Clone, Debug, Default, Hash)]
pub struct Invariants {
    election_safety: election_safety::ElectionSafety,
    leader_append_only: leader_append_only::LeaderAppendOnly,
    log_matching: log_matching::LogMatching,
    leader_completeness: leader_completeness::LeaderCompleteness,
    state_machine_safety: state_machine_safety::StateMachineSafety,
    vote_durability: vote_durability::VoteDurability,
    pre_vote: pre_vote::PreVote,
    kept_acknowledgements: kept_acknowledgements::KeptAcknowledgements,
    commit_monotonicity: commit_monotonicity::CommitMonotonicity,
    /// The commands that were acknowledged to clients.
    pub acknowledged: Acknowledged,
    /// The checker of linearizable reads, which tracks the pending and served ones.
    pub reads: LinearizableReads,
    /// Every entry that any replica knew to be committed.
    committed: BTreeMap<LogIndex, Commit>,
}

impl Invariants {
    /// The highest index that any replica knows to be committed.
    pub fn committed_max(&self) -> LogIndex {
        self.committed.last_key_value().map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// Checks a replica's state after a call into the core.
    pub fn stepped<L: LogView>(&mut self, id: ReplicaId, group: &Group<L>) -> Result<(), Violation> {
        self.commit_monotonicity.stepped(id, group)?;
        self.pre_vote.stepped(id, group)?;
        self.kept_acknowledgements.stepped(id, group)?;
        let known = self.committed_max();
        self.election_safety.stepped(id, group)?;
        self.leader_completeness.stepped(group, &self.committed)?;
        self.leader_append_only.stepped(id, group)?;
        let mut index = known.next();
        while index <= group.commit_index() {
            if let Some(term) = group.entry_term(index) {
                // The first replica to know of a commit is the leader that made it, so the entry was committed
                // in this replica's current term.
                let commit = Commit { term, committed_in: group.term() };
                self.leader_completeness.commits(index, commit)?;
                self.committed.insert(index, commit);
            }
            index = index.next();
        }
        Ok(())
    }

    /// Checks the term change from `before` to `after` that `message` caused at its receiver.
    pub fn received(&self, message: &Message, before: Term, after: Term) -> Result<(), Violation> {
        pre_vote::received(message, before, after)
    }

    /// Checks a replica's `Ready`. `disk` holds the readable contents before `persist` is written.
    pub fn ready<L: LogView>(
        &mut self,
        id: ReplicaId,
        group: &Group<L>,
        persist: Option<&Persist>,
        disk: &Content,
    ) -> Result<(), Violation> {
        self.leader_append_only.ready(id, group, persist)?;
        let Some(persist) = persist else { return Ok(()) };
        configuration_safety::persists(id, group, persist, disk)?;
        self.commit_monotonicity.persists(id, persist)
    }

    /// Checks Log Matching for entries that a replica has synced or sent.
    pub fn written(&mut self, id: ReplicaId, written: &[Written]) -> Result<(), Violation> {
        written.iter().try_for_each(|written| self.log_matching.written(id, written))
    }

    /// Checks an outgoing message against `disk`, the sender's durable contents.
    pub fn sends<L: LogView>(
        &mut self,
        message: &Message,
        group: &Group<L>,
        disk: &Content,
    ) -> Result<(), Violation> {
        durable_claims::sends(message, group, disk)?;
        self.kept_acknowledgements.sends(message);
        self.vote_durability.sends(message, disk)
    }

    /// Checks an entry that a replica applies against `disk`, its durable contents, and against the other replicas.
    pub fn applies(&mut self, id: ReplicaId, entry: &Entry, disk: &Content) -> Result<(), Violation> {
        if disk.last() < entry.index {
            return violated(
                "durable before applied",
                format!("{id} executes {}, not durable there", entry.index),
            );
        }
        if let Some(stored) = disk.entry(entry.index)
            && stored != entry
        {
            return violated(
                "durable before applied",
                format!("{id} executes {entry:?}, its disk has {stored:?}"),
            );
        }
        self.state_machine_safety.applies(id, entry)
    }

    /// Records that a replica lost its last disk write after acknowledging it; `disk` holds the remaining
    /// contents. Its lost acknowledgements and votes are no longer checked. The other invariants detect any
    /// resulting harm.
    pub fn lost(&mut self, id: ReplicaId, disk: &Content) {
        self.kept_acknowledgements.lost(id);
        self.vote_durability.lost(id, disk);
    }

    /// Called when replica `id` restarts. Discards the checkers' records about it that are not valid across a
    /// restart.
    pub fn restarted(&mut self, id: ReplicaId) {
        self.commit_monotonicity.restarted(id);
        self.pre_vote.restarted(id);
        self.leader_append_only.restarted(id);
        self.leader_completeness.restarted(id);
    }
}
