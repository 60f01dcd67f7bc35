//! Offline checker for Raft's safety properties across several stores. It does no I/O: its input is read by
//! [`records`](crate::records).
//!
//! For each group, `walk` first replays each store's history. That finds the violations visible within one
//! store and collects facts about the replica: the terms that the replica led, its committed entries, and
//! every entry it appended. Then `across` compares these facts between stores.
//!
//! A history goes back only as far as the journal does; of earlier events, only the resulting state is known.
//! The checker can therefore miss an old violation, but it reports no false positives.

use std::fmt;

use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use crate::records::StoreRecords;

mod across;
mod walk;

/// A safety property. Names follow figure 3.2 of the Raft thesis for the properties listed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Rule {
    /// At most one leader is elected in a term.
    ElectionSafety,
    /// A replica votes for at most one candidate in a term.
    OneVotePerTerm,
    /// A replica's term never decreases, entry terms never decrease along a log, and no entry has a higher
    /// term than the replica that holds it.
    TermsNeverDecrease,
    /// If two logs have an entry with the same index and term, they are identical up to and including that entry.
    LogMatching,
    /// A replica's commit index never decreases.
    CommitNeverMovesBack,
    /// Entries that a replica knows to be committed are in its log and stay there.
    CommittedIsInLog,
    /// All replicas commit the same entry at a given index.
    StateMachineSafety,
    /// Committed entries are in the log of each leader of a later term.
    LeaderCompleteness,
    /// Each configuration follows from the previous one by one valid membership change, and a snapshot
    /// carries the configuration in effect at its index.
    ConfigurationChain,
}

impl Rule {
    /// Returns the rule's stable, machine-readable name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ElectionSafety => "election-safety",
            Self::OneVotePerTerm => "one-vote-per-term",
            Self::TermsNeverDecrease => "terms-never-decrease",
            Self::LogMatching => "log-matching",
            Self::CommitNeverMovesBack => "commit-never-moves-back",
            Self::CommittedIsInLog => "committed-is-in-log",
            Self::StateMachineSafety => "state-machine-safety",
            Self::LeaderCompleteness => "leader-completeness",
            Self::ConfigurationChain => "configuration-chain",
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A violation of a safety property, and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated property.
    pub rule: Rule,
    /// The store whose records show the violation, as an index into the slice passed to `check`.
    pub store: usize,
    /// The second store, if the violation was found by comparing two stores.
    pub other: Option<usize>,
    /// The group in which the violation occurred.
    pub group: GroupId,
    /// The log index, if the violation concerns an entry.
    pub index: Option<LogIndex>,
    /// The term that the violation concerns, if any.
    pub term: Option<Term>,
    /// A human-readable description. It does not name the stores.
    pub what: String,
}

/// The result of a check: the amount of data examined, and the violations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Number of groups with records on at least one store.
    pub groups: usize,
    /// Number of recorded events (appends, votes, commits and so on) examined, over all groups and stores.
    pub events: u64,
    /// Number of entries compared, counting each store's copy separately.
    pub entries: u64,
    /// All violations, sorted by group, rule and store. A violation that repeats over consecutive entries is
    /// reported only for the first.
    pub violations: Vec<Violation>,
}

/// Checks the records of several stores of one cluster for safety violations.
#[must_use]
pub fn check(stores: &[StoreRecords]) -> Findings {
    let mut groups: Vec<_> = stores.iter().flat_map(|store| store.groups.keys().copied()).collect();
    groups.sort_unstable();
    groups.dedup();
    let mut findings = Findings { groups: groups.len(), ..Findings::default() };
    for group in groups {
        let mut found = Vec::new();
        let mut facts = Vec::new();
        for (store, records) in stores.iter().enumerate() {
            let Some(records) = records.groups.get(&group) else { continue };
            findings.events += records.history.len() as u64;
            let known = walk::walk(store, group, &records.history, &mut found);
            findings.entries += known.appended.len() as u64;
            facts.push(known);
        }
        across::compare(group, &facts, &mut found);
        found.sort_by_key(|violation| (violation.rule, violation.store, violation.other, violation.index));
        findings.violations.append(&mut found);
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pontoon_raft_core::types::{Configuration, HardState, ReplicaId, SnapshotMeta, StoreId};

    use super::*;
    use crate::records::{EntryMark, Event, Recorded};

    const G: GroupId = GroupId(1);

    fn judge(histories: Vec<Vec<Event>>) -> Vec<(Rule, usize, Option<LogIndex>)> {
        let mut found = Vec::new();
        let mut facts = Vec::new();
        for (store, events) in histories.into_iter().enumerate() {
            let history: Vec<_> = (1..).zip(events).map(|(batch, event)| Recorded { batch, event }).collect();
            facts.push(walk::walk(store, G, &history, &mut found));
        }
        across::compare(G, &facts, &mut found);
        found.into_iter().map(|v| (v.rule, v.store, v.index)).collect()
    }

    fn replica(n: u64) -> ReplicaId {
        ReplicaId { store: StoreId(n), number: 1 }
    }

    fn append(first: u64, terms: &[u64]) -> Event {
        let mark = |term: &u64| EntryMark { term: Term(*term), crc: 0, configuration: None };
        Event::Append { first: LogIndex(first), entries: terms.iter().map(mark).collect() }
    }

    fn term(term: u64) -> Event {
        Event::HardState(HardState { term: Term(term), voted_for: None })
    }

    /// If old journal segments have been recycled, the remaining records may not show the replica's term at
    /// the time of a commit. No leader can then be required to have the committed entries, because it may
    /// have led an earlier term.
    #[test]
    fn a_commit_in_an_unknown_term_constrains_no_leader() {
        let later = || {
            vec![
                Event::Created(replica(2)),
                term(3),
                append(1, &[3; 10]),
                Event::Leads(Term(3)),
                term(5),
                append(11, &[5; 5]),
            ]
        };
        let unknown = vec![append(12, &[5; 4]), Event::Commit(LogIndex(15))];
        assert_eq!(judge(vec![unknown, later()]), []);
        let known = vec![term(2), append(11, &[2]), Event::Commit(LogIndex(11))];
        let found = judge(vec![known, later()]);
        assert!(found.contains(&(Rule::LeaderCompleteness, 1, Some(LogIndex(11)))), "{found:?}");
    }

    /// Destroying a replica discards its votes and its log. A replica that is created afterwards has a
    /// different replica number and starts afresh.
    #[test]
    fn a_recreated_replica_starts_with_empty_state() {
        let vote = |n| Event::HardState(HardState { term: Term(4), voted_for: Some(replica(n)) });
        let second = ReplicaId { number: 2, ..replica(1) };
        let history = vec![
            Event::Created(replica(1)),
            vote(1),
            append(1, &[4, 4]),
            Event::Commit(LogIndex(2)),
            Event::Destroyed,
            // A write that arrives after the replica was destroyed is ignored.
            Event::Commit(LogIndex(1)),
            Event::Created(second),
            term(3),
            vote(2),
        ];
        assert_eq!(judge(vec![history]), []);
    }

    #[test]
    fn configurations_follow_one_another_by_the_steps_that_raft_allows() {
        let voters = |ids: &[u64]| Configuration::of_voters(ids.iter().map(|n| replica(*n)));
        let joint = Configuration {
            outgoing_voters: voters(&[1, 2, 3]).voters,
            next_learners: [replica(1)].into(),
            ..voters(&[2, 4, 5])
        };
        let left = Configuration { learners: [replica(1)].into(), ..voters(&[2, 4, 5]) };
        let chain = |configurations: Vec<Configuration>| {
            let begin = SnapshotMeta { configuration: voters(&[1, 2, 3]), ..SnapshotMeta::default() };
            let mark =
                |c: Configuration| EntryMark { term: Term(1), crc: 0, configuration: Some(Arc::new(c)) };
            let entries = configurations.into_iter().map(mark).collect();
            let append = Event::Append { first: LogIndex(1), entries };
            let events = vec![Event::Created(replica(1)), Event::Snapshot(Box::new(begin)), term(1), append];
            judge(vec![events])
        };
        let learner = Configuration { learners: [replica(4)].into(), ..voters(&[1, 2, 3]) };
        assert_eq!(chain(vec![learner, voters(&[1, 2, 3, 4]), voters(&[2, 3, 4])]), []);
        assert_eq!(chain(vec![joint.clone(), left.clone()]), []);
        let breaks = |configurations: Vec<Configuration>, at: u64| {
            let found = chain(configurations);
            assert_eq!(found, [(Rule::ConfigurationChain, 0, Some(LogIndex(at)))]);
        };
        breaks(vec![voters(&[4, 5, 6])], 1);
        breaks(vec![Configuration::default()], 1);
        breaks(vec![Configuration { learners: [replica(2)].into(), ..voters(&[1, 2, 3]) }], 1);
        // A joint configuration must be followed by its own target configuration, and its outgoing voters
        // must be the previous voters.
        breaks(vec![joint.clone(), voters(&[2, 4, 5])], 2);
        breaks(vec![Configuration { outgoing_voters: voters(&[1, 2]).voters, ..joint }, left], 1);
    }
}
