//! Leader completeness (thesis figure 3.2): a leader has every entry that was committed in an earlier term. The check
//! works whether the election or the commit is observed first.

use std::collections::BTreeMap;
use std::ops::Bound;

use pontoon_raft_core::{Group, LogIndex, LogView, ReplicaId, Term};

use super::{Commit, Violation, violated};

/// The log of a leader when it was elected.
#[derive(Clone, Debug, Hash)]
struct Elected {
    leader: ReplicaId,
    /// Whether the leader was the only voter, so that no other replica knows of the election.
    alone: bool,
    last: LogIndex,
    /// The terms of the leader's log, run-length encoded as (first index, term). Entries before the first run
    /// were compacted.
    runs: Vec<(LogIndex, Term)>,
}

impl Elected {
    fn new<L: LogView>(group: &Group<L>) -> Self {
        let (last, mut runs) = (group.last_index(), Vec::<(LogIndex, Term)>::new());
        let mut index = group.first_index();
        while index <= last {
            if let Some(term) = group.entry_term(index)
                && runs.last().is_none_or(|(_, newest)| *newest != term)
            {
                runs.push((index, term));
            }
            index = index.next();
        }
        let alone = group.configuration().voters.len() == 1 && !group.configuration().is_joint();
        Self { leader: group.id(), alone, last, runs }
    }

    fn check(&self, term: Term, index: LogIndex, commit: Commit) -> Result<(), Violation> {
        let after = self.runs.partition_point(|(begin, _)| *begin <= index);
        if after == 0 {
            // The elected leader had already compacted this index, so its entry there was committed. The
            // state machine safety check covers its content.
            return Ok(());
        }
        let found = (index <= self.last).then(|| self.runs[after - 1].1);
        if found != Some(commit.term) {
            let detail = format!(
                "{}, leader of {term}, has {found:?} at {index}, where term {} committed an entry of term {}",
                self.leader, commit.committed_in, commit.term
            );
            return violated("leader completeness", detail);
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct LeaderCompleteness(BTreeMap<Term, Elected>);

impl LeaderCompleteness {
    pub(super) fn stepped<L: LogView>(
        &mut self,
        group: &Group<L>,
        committed: &BTreeMap<LogIndex, Commit>,
    ) -> Result<(), Violation> {
        let term = group.term();
        if !group.is_leader() || self.0.contains_key(&term) {
            return Ok(());
        }
        let elected = Elected::new(group);
        for (index, commit) in committed.range(group.first_index()..) {
            // A leader that is elected late may lack entries committed in a later term, because they were uncommitted
            // when its voters voted. For example, a delayed vote elects a leader in term 3 after the leader of term 4
            // has committed entries of term 1 (seeds 511216 and 1009619 in `tests/raft_seeds.rs`; model `late-leader`).
            if commit.committed_in < term {
                elected.check(term, *index, *commit)?;
            }
        }
        self.0.insert(term, elected);
        Ok(())
    }

    /// Checks a newly committed entry against the leaders of later terms, which may have been elected before the
    /// commit.
    pub(super) fn commits(&self, index: LogIndex, commit: Commit) -> Result<(), Violation> {
        let later = self.0.range((Bound::Excluded(commit.committed_in), Bound::Unbounded));
        for (term, elected) in later {
            elected.check(*term, index, commit)?;
        }
        Ok(())
    }

    /// Discards the elections of a restarted sole voter. If it crashed before its vote was durable, it may lead the
    /// same term, or an earlier one, again with a different log (seed 3015085).
    pub(super) fn restarted(&mut self, id: ReplicaId) {
        self.0.retain(|_, elected| !(elected.alone && elected.leader == id));
    }
}
