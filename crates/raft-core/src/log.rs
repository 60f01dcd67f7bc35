//! The core's log metadata: terms, configurations and indexes. The application (the *host*) stores the
//! entries; the core holds only those that it has not yet passed to the host in a `Persist`.
//!
//! Most Raft libraries keep an unstable log and an entry cache per group. Here a store has one cache with one byte
//! budget for all its groups, and the core's appends carry index ranges.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::last_command::{LastCommand, LastCommands};
use crate::types::{Configuration, Entry, LogIndex, Payload, ReplicaId, SnapshotMeta, Term};

/// A buffer with a larger capacity is freed instead of reused, so that one burst does not pin memory forever.
const SPARE_ENTRIES_MAX: usize = 4096;

/// The terms of the log's entries, run-length encoded. The size grows with the number of elections, not of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermRuns {
    /// The index and term of the entry before the log's first one.
    base: (LogIndex, Term),
    /// The first index and the term of each run of consecutive entries with one term, both ascending.
    runs: Vec<(LogIndex, Term)>,
    /// The log's last index; that of `base`, the last compacted entry, if the log is empty.
    last: LogIndex,
}

impl TermRuns {
    pub(crate) fn new(base: LogIndex, term: Term) -> Self {
        Self { base: (base, term), runs: Vec::new(), last: base }
    }

    pub(crate) fn base(&self) -> (LogIndex, Term) {
        self.base
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.last
    }

    pub(crate) fn last_term(&self) -> Term {
        self.runs.last().map_or(self.base.1, |(_, term)| *term)
    }

    /// The term of the entry at `index`. Also works for the last compacted entry; `None` for any other index
    /// outside the log.
    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index < self.base.0 || index > self.last {
            return None;
        }
        // Fast path: almost every lookup is for an entry of the log's latest term.
        if let Some((first, term)) = self.runs.last()
            && index >= *first
        {
            return Some(*term);
        }
        let after = self.runs.partition_point(|(first, _)| *first <= index);
        Some(if after == 0 { self.base.1 } else { self.runs[after - 1].1 })
    }

    pub(crate) fn push(&mut self, term: Term) -> LogIndex {
        assert!(
            term >= self.last_term(),
            "terms never decrease along a log: {} then {term}",
            self.last_term()
        );
        self.last = self.last.next();
        if self.runs.last().is_none_or(|(_, newest)| *newest != term) {
            self.runs.push((self.last, term));
        }
        self.last
    }

    /// Removes the entries at and after `from`.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        assert!(
            from > self.base.0,
            "entry {from} is compacted and cannot be truncated: the log begins after {}",
            self.base.0
        );
        if from > self.last {
            return;
        }
        self.last = from.prev();
        while self.runs.last().is_some_and(|(first, _)| *first >= from) {
            self.runs.pop();
        }
    }

    /// Removes the entries up to and including `base`.
    pub(crate) fn compact(&mut self, base: LogIndex) {
        let Some(term) = self.term(base) else { return };
        let after = self.runs.partition_point(|(first, _)| *first <= base);
        // A run is a range of entries with one term. Drop the runs before the one that contains `base`, and
        // that run too if it ends at `base`.
        let keep_from = after.saturating_sub(1);
        self.runs.drain(..keep_from);
        if after > 0 {
            let ends = self.runs.get(1).map_or(self.last, |(next, _)| next.prev());
            if ends <= base {
                self.runs.remove(0);
            } else {
                self.runs[0].0 = base.next();
            }
        }
        self.base = (base, term);
    }

    /// Finds the last index at or below `index` whose term is at most `term`, which is where two logs may
    /// still match. Returns that index and its term. An index before the last compacted entry is returned
    /// unchanged, without a term.
    pub(crate) fn last_at_most(&self, index: LogIndex, term: Term) -> (LogIndex, Option<Term>) {
        let index = index.min(self.last);
        let Some(own) = self.term(index) else { return (index, None) };
        if own <= term {
            return (index, Some(own));
        }
        // The result is the index just before the first entry with a higher term than `term`.
        let run = self.runs.partition_point(|(_, t)| *t <= term);
        let at = self.runs.get(run).map_or(index, |(first, _)| first.prev()).min(index);
        (at, self.term(at))
    }
}

/// The log's metadata, and the entries not yet passed to the application for writing.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) terms: TermRuns,
    /// Every configuration since the last compaction, with the index of its entry. Never empty: the first is
    /// the configuration at the compaction point.
    configurations: Vec<(LogIndex, Configuration)>,
    /// Every change of the election timeout since the last compaction, with the index of its entry. The first
    /// is the value at the compaction point, or 0 if none was set.
    timers: Vec<(LogIndex, u64)>,
    commands: LastCommands,
    /// Entries not yet passed to the application for writing (in a `Persist`): those after `handed`.
    unstable: Vec<Entry>,
    /// A recycled buffer that replaces `unstable` when its entries are next passed to the application.
    spare: Vec<Entry>,
    /// The total size of `unstable`.
    unstable_bytes: u64,
    /// The last index passed to the application for writing (in a `Persist`).
    handed: LogIndex,
    /// The last durable index. Decreases only when the log is truncated or replaced.
    stable: LogIndex,
    /// The last index known to be committed. Never decreases.
    commit: LogIndex,
    /// The last index that the state machine has applied.
    applied: LogIndex,
    /// The last index delivered to the application in `Ready::committed`.
    delivered: LogIndex,
    /// A truncation that the application has yet to apply to its log. It goes into the next `Persist`.
    truncate_from: Option<LogIndex>,
    /// A snapshot with which the application has yet to replace its log. It goes into the next `Persist`.
    snapshot: Option<Box<SnapshotMeta>>,
    /// Whether the state machine has lost its data. No committed entries are delivered until it is restored.
    stateless: bool,
}

/// The log changes that the application must write next, in a `Persist`.
#[derive(Debug)]
pub(crate) struct LogWork {
    pub(crate) snapshot: Option<SnapshotMeta>,
    pub(crate) truncate_from: Option<LogIndex>,
    pub(crate) entries: Vec<Entry>,
}

impl Log {
    pub(crate) fn new(snapshot: &SnapshotMeta) -> Self {
        Self {
            terms: TermRuns::new(snapshot.index, snapshot.term),
            configurations: vec![(snapshot.index, snapshot.configuration.clone())],
            timers: vec![(snapshot.index, snapshot.election_timer_ms)],
            commands: LastCommands::new(snapshot),
            unstable: Vec::new(),
            spare: Vec::new(),
            unstable_bytes: 0,
            handed: snapshot.index,
            stable: snapshot.index,
            commit: snapshot.index,
            applied: snapshot.index,
            delivered: snapshot.index,
            truncate_from: None,
            snapshot: None,
            stateless: false,
        }
    }

    /// Records an entry that is already durable, in a log that is committed up to `commit`. Used only at startup.
    pub(crate) fn recover(&mut self, entry: &Entry, commit: LogIndex) {
        let index = self.terms.push(entry.term);
        self.commands.append(entry);
        self.commands.commit(commit);
        self.note(index, &entry.payload);
        self.handed = index;
        self.stable = index;
    }

    /// Restores the commit and applied indexes at startup.
    pub(crate) fn recovered(&mut self, commit: LogIndex, applied: LogIndex) {
        self.commit = commit;
        self.applied = applied;
        self.delivered = applied;
    }

    /// Releases spare buffer capacity.
    pub(crate) fn shrink(&mut self) {
        self.spare = Vec::new();
        self.unstable.shrink_to_fit();
        self.terms.runs.shrink_to_fit();
        self.configurations.shrink_to_fit();
        self.timers.shrink_to_fit();
        self.commands.shrink();
    }

    pub(crate) fn last_command(&self) -> LastCommand {
        self.commands.last()
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.terms.last()
    }

    pub(crate) fn handed(&self) -> LogIndex {
        self.handed
    }

    pub(crate) fn stable(&self) -> LogIndex {
        self.stable
    }

    pub(crate) fn commit(&self) -> LogIndex {
        self.commit
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    pub(crate) fn first(&self) -> LogIndex {
        self.terms.base().0.next()
    }

    pub(crate) fn unstable(&self) -> &[Entry] {
        &self.unstable
    }

    pub(crate) fn unstable_bytes(&self) -> u64 {
        self.unstable_bytes
    }

    /// The current configuration: that of the last configuration entry, committed or not (thesis 4.1).
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.newest_configuration().1
    }

    /// The log index of the current configuration.
    pub(crate) fn configuration_index(&self) -> LogIndex {
        self.newest_configuration().0
    }

    /// Whether `id` is a voter in the last committed configuration or in any later one.
    pub(crate) fn votes_until_commit(&self, id: ReplicaId) -> bool {
        let committed =
            self.configurations.partition_point(|(index, _)| *index <= self.commit).saturating_sub(1);
        self.configurations[committed..].iter().any(|(_, configuration)| configuration.is_voter(id))
    }

    /// The voters of the last committed configuration and of all later ones.
    pub(crate) fn voters_until_commit(&self) -> BTreeSet<ReplicaId> {
        let committed =
            self.configurations.partition_point(|(index, _)| *index <= self.commit).saturating_sub(1);
        let configurations = self.configurations[committed..].iter().map(|(_, configuration)| configuration);
        configurations.flat_map(|c| c.voters.iter().chain(&c.outgoing_voters)).copied().collect()
    }

    fn newest_configuration(&self) -> &(LogIndex, Configuration) {
        self.configurations.last().expect("the base's configuration is always there")
    }

    /// The last committed election timeout, or 0 if none was set.
    pub(crate) fn election_timer_ms(&self) -> u64 {
        self.timers.iter().rev().find(|(index, _)| *index <= self.commit).map_or(0, |(_, millis)| *millis)
    }

    /// The log index of the last committed change of the election timeout. If that entry is compacted, the
    /// index of the last compacted entry.
    pub(crate) fn election_timer_index(&self) -> LogIndex {
        self.timers
            .iter()
            .rev()
            .find(|(index, _)| *index <= self.commit)
            .map_or(LogIndex::ZERO, |(index, _)| *index)
    }

    /// The election timeout that is appended but not yet committed, if any.
    pub(crate) fn pending_timer(&self) -> Option<u64> {
        self.timers.last().filter(|(index, _)| *index > self.commit).map(|(_, millis)| *millis)
    }

    /// The metadata of a snapshot at the last compacted entry, which precedes the log's first one.
    pub(crate) fn base_snapshot(&self) -> SnapshotMeta {
        let (index, term) = self.terms.base();
        SnapshotMeta {
            index,
            term,
            configuration: self.configurations[0].1.clone(),
            election_timer_ms: self.timers[0].1,
            last_command: self.commands.in_snapshot(index),
        }
    }

    /// Metadata of a snapshot at `index`.
    pub(crate) fn snapshot_meta(&self, index: LogIndex) -> Option<SnapshotMeta> {
        if index > self.commit {
            return None;
        }
        let term = self.terms.term(index)?;
        let configuration = self.configurations.iter().rev().find(|(at, _)| *at <= index)?.1.clone();
        let election_timer_ms = self.timers.iter().rev().find(|(at, _)| *at <= index)?.1;
        let last_command = self.commands.in_snapshot(index);
        Some(SnapshotMeta { index, term, configuration, election_timer_ms, last_command })
    }

    /// Records the entry's configuration or election timeout, if it has one. Returns whether the configuration changed.
    fn note(&mut self, index: LogIndex, payload: &Payload) -> bool {
        match payload {
            Payload::Configuration(configuration) => {
                self.configurations.push((index, configuration.clone()));
                true
            }
            Payload::ElectionTimer { millis } => {
                self.timers.push((index, *millis));
                false
            }
            Payload::Noop | Payload::Command(_) => false,
        }
    }

    /// Appends an entry, which must have the next index. Returns whether the configuration changed.
    pub(crate) fn append(&mut self, entry: Entry) -> bool {
        let index = self.terms.push(entry.term);
        assert_eq!(index, entry.index, "entries follow each other without a gap");
        self.unstable_bytes += entry.size_bytes();
        self.commands.append(&entry);
        let configuration_changed = self.note(index, &entry.payload);
        self.unstable.push(entry);
        configuration_changed
    }

    /// Removes the entries at and after `from`. Returns whether the configuration changed.
    pub(crate) fn truncate(&mut self, from: LogIndex) -> bool {
        assert!(
            from > self.commit,
            "committed entries are never truncated: {from} is not above commit {}",
            self.commit
        );
        self.terms.truncate(from);
        self.commands.truncate(from);
        while self.unstable.last().is_some_and(|entry| entry.index >= from) {
            if let Some(entry) = self.unstable.pop() {
                self.unstable_bytes -= entry.size_bytes();
            }
        }
        if from <= self.handed {
            self.handed = from.prev();
            // Some of the truncated entries were already passed to the application, so it must truncate its
            // log too. This never happens while a snapshot is waiting to replace the log, because the
            // application has no entries after that snapshot yet.
            self.truncate_from = Some(self.truncate_from.map_or(from, |earlier| earlier.min(from)));
        }
        self.stable = self.stable.min(from.prev());
        self.timers.retain(|(index, _)| *index < from || *index <= self.commit);
        let before = self.configurations.len();
        self.configurations.retain(|(index, _)| *index < from);
        before != self.configurations.len()
    }

    /// Replaces the whole log with a snapshot.
    pub(crate) fn restore(&mut self, snapshot: SnapshotMeta) {
        assert!(
            snapshot.index > self.commit,
            "a snapshot at {} is behind commit {}",
            snapshot.index,
            self.commit
        );
        *self = Self::new(&snapshot);
        // No entry counts as durable until the application has made the snapshot durable.
        self.stable = LogIndex::ZERO;
        self.snapshot = Some(Box::new(snapshot));
    }

    /// Whether the next `Persist` replaces the application's log with a snapshot.
    pub(crate) fn has_replacement(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Records that the application has compacted the entries before `first`.
    pub(crate) fn compact(&mut self, first: LogIndex) {
        let base = first.prev();
        if base <= self.terms.base().0 {
            return;
        }
        assert!(
            base <= self.commit.min(self.stable),
            "only committed, durable entries can be compacted: {base}"
        );
        self.terms.compact(base);
        keep_from(&mut self.configurations, base);
        keep_from(&mut self.timers, base);
    }

    /// Advances the commit index, at most to the last entry. Returns whether it advanced.
    pub(crate) fn commit_to(&mut self, index: LogIndex) -> bool {
        let index = index.min(self.last());
        if index <= self.commit {
            return false;
        }
        self.commit = index;
        self.commands.commit(index);
        true
    }

    /// Records that the entries up to `index` are durable.
    pub(crate) fn stable_to(&mut self, index: LogIndex) {
        assert!(
            index <= self.handed,
            "entry {index} cannot be durable: the host was only given entries up to {}",
            self.handed
        );
        self.stable = self.stable.max(index);
    }

    pub(crate) fn applied_to(&mut self, index: LogIndex) {
        assert!(
            index <= self.delivered,
            "entry {index} cannot be applied: the host was only given entries up to {}",
            self.delivered
        );
        self.applied = self.applied.max(index);
    }

    pub(crate) fn is_stateless(&self) -> bool {
        self.stateless
    }

    pub(crate) fn lose_state(&mut self) {
        self.stateless = true;
    }

    /// Resumes delivering committed entries after `index`, because the state machine was restored from a
    /// snapshot. Returns `false` unless its state had been lost and the log can continue from `index`.
    pub(crate) fn regain_state(&mut self, index: LogIndex) -> bool {
        let follows = (self.terms.base().0..=self.commit.min(self.stable)).contains(&index);
        if !self.stateless || !follows {
            return false;
        }
        self.stateless = false;
        self.applied = index;
        self.delivered = index;
        true
    }

    /// The highest index that may be passed to the application for applying: committed and locally durable.
    fn deliverable(&self) -> LogIndex {
        if self.stateless { LogIndex::ZERO } else { self.commit.min(self.stable) }
    }

    pub(crate) fn has_committed(&self) -> bool {
        self.deliverable() > self.delivered
    }

    /// Takes the entries to apply next: committed, locally durable, and not yet delivered.
    pub(crate) fn take_committed(&mut self) -> Option<Range<LogIndex>> {
        let end = self.deliverable();
        if end <= self.delivered {
            return None;
        }
        let range = self.delivered.next()..end.next();
        self.delivered = end;
        Some(range)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.unstable.is_empty() || self.truncate_from.is_some() || self.snapshot.is_some()
    }

    /// Keeps a used entry buffer, to hold the next entries that are appended.
    pub(crate) fn recycle(&mut self, mut buffer: Vec<Entry>) {
        buffer.clear();
        if (self.spare.capacity()..=SPARE_ENTRIES_MAX).contains(&buffer.capacity()) {
            self.spare = buffer;
        }
    }

    /// Takes the log changes that the application must write next.
    pub(crate) fn take_work(&mut self) -> LogWork {
        self.handed = self.last();
        self.unstable_bytes = 0;
        let spare = std::mem::take(&mut self.spare);
        LogWork {
            snapshot: self.snapshot.take().map(|snapshot| *snapshot),
            truncate_from: self.truncate_from.take(),
            entries: std::mem::replace(&mut self.unstable, spare),
        }
    }
}

/// Compacts a history of `(log index, value)` pairs: keeps the value that is in effect at `base` and all
/// later ones.
fn keep_from<T>(values: &mut Vec<(LogIndex, T)>, base: LogIndex) {
    let in_force = values.partition_point(|(index, _)| *index <= base).saturating_sub(1);
    values.drain(..in_force);
    if values[0].0 < base {
        values[0].0 = base;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(terms: &[u64]) -> TermRuns {
        let mut runs = TermRuns::new(LogIndex(10), Term(1));
        for term in terms {
            runs.push(Term(*term));
        }
        runs
    }

    #[test]
    fn finds_terms_across_runs() {
        let runs = runs(&[1, 1, 3, 3, 5]);
        let terms: Vec<_> = (9..17).map(|i| runs.term(LogIndex(i)).map(|t| t.0)).collect();
        assert_eq!(terms, [None, Some(1), Some(1), Some(1), Some(3), Some(3), Some(5), None]);
    }

    #[test]
    fn finds_the_last_index_of_a_term() {
        let runs = runs(&[1, 1, 3, 3, 5]);
        assert_eq!(runs.last_at_most(LogIndex(15), Term(4)), (LogIndex(14), Some(Term(3))));
        assert_eq!(runs.last_at_most(LogIndex(13), Term(4)), (LogIndex(13), Some(Term(3))));
        assert_eq!(runs.last_at_most(LogIndex(99), Term(2)), (LogIndex(12), Some(Term(1))));
        assert_eq!(runs.last_at_most(LogIndex(15), Term(0)), (LogIndex(10), Some(Term(1))));
        assert_eq!(runs.last_at_most(LogIndex(3), Term(9)), (LogIndex(3), None));
    }

    #[test]
    fn compaction_drops_a_run_that_ends_at_the_base() {
        let mut runs = runs(&[1, 1, 3, 3, 5]);
        runs.compact(LogIndex(14));
        assert_eq!(runs.base(), (LogIndex(14), Term(3)));
        assert_eq!(runs.runs, [(LogIndex(15), Term(5))]);
        runs.compact(LogIndex(15));
        assert!(runs.runs.is_empty());
        assert_eq!((runs.last(), runs.last_term()), (LogIndex(15), Term(5)));
    }
}

#[cfg(test)]
mod properties {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Push(u64),
        Truncate(u64),
        Compact(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0u64..3).prop_map(Step::Push),
            1 => (0u64..30).prop_map(Step::Truncate),
            1 => (0u64..30).prop_map(Step::Compact),
        ]
    }

    proptest! {
        /// `TermRuns` behaves like a plain list of terms.
        #[test]
        fn term_runs_are_a_list(steps in prop::collection::vec(step(), 1..80), asked in 0u64..30, term in 0u64..40) {
            let mut runs = TermRuns::new(LogIndex(3), Term(1));
            // The reference model: the index of the last compacted entry, and a plain list of the terms from
            // there on.
            let (mut base, mut terms) = (3u64, vec![1u64]);
            for step in steps {
                match step {
                    Step::Push(by) => {
                        let next = terms.last().copied().unwrap_or(1) + by;
                        terms.push(next);
                        runs.push(Term(next));
                    }
                    Step::Truncate(from) if from > base => {
                        terms.truncate(usize::try_from(from - base).unwrap());
                        runs.truncate(LogIndex(from));
                    }
                    Step::Compact(to) if to > base && to < base + terms.len() as u64 => {
                        terms.drain(..usize::try_from(to - base).unwrap());
                        base = to;
                        runs.compact(LogIndex(to));
                    }
                    Step::Truncate(_) | Step::Compact(_) => {}
                }
                let naive = |index: u64| index.checked_sub(base).and_then(|i| terms.get(usize::try_from(i).unwrap()));
                for index in 0..base + terms.len() as u64 + 2 {
                    prop_assert_eq!(runs.term(LogIndex(index)).map(|t| t.0), naive(index).copied());
                }
                prop_assert_eq!(runs.last().0, base + terms.len() as u64 - 1);
                let from = asked.min(runs.last().0);
                let expected = if from < base {
                    from
                } else {
                    (base..=from).rev().find(|i| naive(*i).is_some_and(|t| *t <= term)).unwrap_or(base)
                };
                prop_assert_eq!(runs.last_at_most(LogIndex(asked), Term(term)).0.0, expected);
            }
        }
    }
}
