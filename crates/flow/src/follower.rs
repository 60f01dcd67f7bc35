//! The follower's side of flow control. It tracks how far the leader's entries are *admitted*: durable, and
//! within the limit on the apply backlog.

use std::collections::VecDeque;

use pontoon_raft_core::types::{LogIndex, Term};

use crate::class::{Class, PerClass};

/// A follower's flow-control report for one term: the log indexes up to which entries are durable and within
/// its apply backlog limit (*admitted*). Reports are cumulative, so loss, duplication and reordering are
/// harmless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Admitted {
    /// The term of the leader that sent the entries. This flow-control report says nothing about any other
    /// leader's log.
    pub term: Term,
    /// For each priority class, the last index that is durable and within that class's apply backlog limit.
    pub upto: PerClass<LogIndex>,
}

/// Limits on a group's apply backlog, in bytes. The follower does not report entries beyond them as admitted,
/// so the leader's flow-control tokens stay held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BacklogLimits {
    /// The apply backlog limit for regular (latency-sensitive) entries; default 16 MiB. If it is too small, a
    /// state machine that writes in bursts slows its leader. If it is too large, a new leader has much to
    /// apply before it can serve.
    pub regular_bytes: u64,
    /// The apply backlog limit for elastic (background) entries. The default of 4 MiB is lower than for
    /// regular entries, so background work stops first.
    pub elastic_bytes: u64,
}

impl Default for BacklogLimits {
    fn default() -> Self {
        Self { regular_bytes: 16 << 20, elastic_bytes: 4 << 20 }
    }
}

/// The tracker records the log's running byte total about every this many bytes. The interval bounds both the
/// number of records and the error of the backlog estimate.
const MARK_BYTES: u64 = 64 << 10;

/// Tracks admission for one replica's log. An entry is admitted when it is durable, matches the leader's log, and the
/// apply backlog up to and including it is within the limit of its class.
///
/// The tracker computes an index for each class, so entries need not carry their class.
#[derive(Clone, Debug)]
pub struct LogTracker {
    limits: BacklogLimits,
    term: Term,
    /// The last index durably acknowledged to the leader of `term`.
    accepted: LogIndex,
    applied: LogIndex,
    /// Samples of (log index, total bytes appended up to it), taken about every [`MARK_BYTES`] after
    /// `applied`.
    marks: VecDeque<(LogIndex, u64)>,
    /// Total bytes of all entries appended to the log since this tracker was created.
    total: u64,
    /// The total bytes of the entries appended up to the `applied` index, or slightly less.
    applied_total: u64,
    told: Option<Admitted>,
}

impl LogTracker {
    /// Creates a flow-control tracker for a replica that has applied up to `applied`, with an empty apply
    /// backlog.
    #[must_use]
    pub const fn new(applied: LogIndex, limits: BacklogLimits) -> Self {
        Self {
            limits,
            term: Term::ZERO,
            accepted: LogIndex::ZERO,
            applied,
            marks: VecDeque::new(),
            total: 0,
            applied_total: 0,
            told: None,
        }
    }

    /// Releases unused memory.
    pub fn shrink_to_fit(&mut self) {
        self.marks.shrink_to_fit();
    }

    /// Records an entry appended to the replica's log, which adds `bytes` to the apply backlog.
    pub fn appended(&mut self, index: LogIndex, bytes: u64) {
        self.total = self.total.saturating_add(bytes);
        let before = self.marks.len().checked_sub(2).map_or(self.applied_total, |at| self.marks[at].1);
        match self.marks.back_mut() {
            Some(mark) if self.total - before <= MARK_BYTES => *mark = (index, self.total),
            _ => self.marks.push_back((index, self.total)),
        }
    }

    /// Records that the entries from `from` on were truncated.
    pub fn truncated(&mut self, from: LogIndex) {
        let mut cut = None;
        while self.marks.back().is_some_and(|(last, _)| *last >= from) {
            cut = self.marks.pop_back();
        }
        // The bytes of the truncated entries keep counting towards the apply backlog until it is fully
        // applied. The overestimate is harmless, because the new leader's entries replace them.
        let kept = from.prev();
        if let Some((_, at)) = cut
            && kept > self.applied
            && self.marks.back().is_none_or(|(last, _)| *last < kept)
        {
            self.marks.push_back((kept, at));
        }
        self.accepted = self.accepted.min(from.prev());
    }

    /// Records that a snapshot at `index` replaced the log.
    pub fn reset(&mut self, index: LogIndex) {
        self.marks.clear();
        self.applied = self.applied.max(index);
        self.applied_total = self.total;
        self.accepted = self.accepted.min(index);
    }

    /// Records that the state machine has applied up to `index`.
    pub fn applied(&mut self, index: LogIndex) {
        self.applied = self.applied.max(index);
        while let Some((last, at)) = self.marks.front()
            && *last <= index
        {
            self.applied_total = *at;
            self.marks.pop_front();
        }
        if self.marks.is_empty() {
            self.applied_total = self.total;
        }
    }

    /// Records an acknowledgement to the leader of `term`: the log up to `index` is durable and matches that leader's.
    pub fn accepted(&mut self, term: Term, index: LogIndex) {
        if term > self.term {
            (self.term, self.accepted) = (term, LogIndex::ZERO);
        }
        if term == self.term {
            self.accepted = self.accepted.max(index);
        }
    }

    /// Returns the indexes up to which entries are admitted (durable and within the backlog limit), or `None`
    /// before the first acknowledgement.
    #[must_use]
    pub fn admitted(&self) -> Option<Admitted> {
        if self.term == Term::ZERO {
            return None;
        }
        let upto = |bound: u64| {
            if self.total - self.applied_total <= bound {
                return self.accepted;
            }
            let fits = self.marks.iter().take_while(|(_, at)| at - self.applied_total <= bound).last();
            self.accepted.min(fits.map_or(self.applied, |(last, _)| (*last).max(self.applied)))
        };
        let upto =
            PerClass { regular: upto(self.limits.regular_bytes), elastic: upto(self.limits.elastic_bytes) };
        Some(Admitted { term: self.term, upto })
    }

    /// Returns whether the committed but unapplied bytes exceed the backlog limit of `class`. A leader uses
    /// this for its own state machine; followers signal the same condition through their flow-control
    /// reports.
    #[must_use]
    pub fn lags(&self, class: Class, commit: LogIndex) -> bool {
        let bound = match class {
            Class::Regular => self.limits.regular_bytes,
            Class::Elastic => self.limits.elastic_bytes,
        };
        let committed = || self.marks.iter().rfind(|(last, _)| *last <= commit);
        self.backlog_bytes() > bound && committed().is_some_and(|(_, at)| at - self.applied_total > bound)
    }

    /// Returns the flow-control report for the leader, if it has changed since the last call.
    pub fn news(&mut self) -> Option<Admitted> {
        let admitted = self.admitted()?;
        (self.told != Some(admitted)).then(|| {
            self.told = Some(admitted);
            admitted
        })
    }

    /// Returns the approximate apply backlog, in bytes.
    #[must_use]
    pub const fn backlog_bytes(&self) -> u64 {
        self.total - self.applied_total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker() -> LogTracker {
        let limits = BacklogLimits { regular_bytes: 400 << 10, elastic_bytes: 100 << 10 };
        LogTracker::new(LogIndex(0), limits)
    }

    #[test]
    fn durable_entries_are_admitted_while_the_backlog_is_short() {
        let mut tracker = tracker();
        assert_eq!(tracker.news(), None);
        tracker.appended(LogIndex(1), 100);
        tracker.accepted(Term(2), LogIndex(1));
        let admitted = tracker.news().expect("news");
        assert_eq!(
            (admitted.term, admitted.upto.regular, admitted.upto.elastic),
            (Term(2), LogIndex(1), LogIndex(1))
        );
        assert_eq!(tracker.news(), None, "once");
    }

    #[test]
    fn elastic_entries_are_held_back_first_and_applying_lets_them_go() {
        let mut tracker = tracker();
        for index in 1..=20 {
            tracker.appended(LogIndex(index), 64 << 10);
        }
        tracker.accepted(Term(1), LogIndex(20));
        let upto = tracker.admitted().expect("accepted").upto;
        assert_eq!((upto.regular, upto.elastic), (LogIndex(6), LogIndex(1)));
        tracker.applied(LogIndex(10));
        let upto = tracker.admitted().expect("accepted").upto;
        assert_eq!((upto.regular, upto.elastic), (LogIndex(16), LogIndex(11)));
        tracker.applied(LogIndex(20));
        assert_eq!(tracker.admitted().expect("accepted").upto.elastic, LogIndex(20));
        assert_eq!(tracker.backlog_bytes(), 0);
    }

    #[test]
    fn a_leader_lags_by_its_committed_unapplied_bytes() {
        let mut tracker = tracker();
        for index in 1..=20 {
            tracker.appended(LogIndex(index), 64 << 10);
        }
        let lags =
            |tracker: &LogTracker, commit| Class::ALL.map(|class| tracker.lags(class, LogIndex(commit)));
        assert_eq!(lags(&tracker, 1), [false, false], "the rest waits for a quorum, not for this replica");
        assert_eq!(lags(&tracker, 2), [false, true]);
        assert_eq!(lags(&tracker, 7), [true, true]);
        tracker.applied(LogIndex(4));
        assert_eq!(lags(&tracker, 7), [false, true]);
        tracker.applied(LogIndex(20));
        assert_eq!(lags(&tracker, 20), [false, false]);
    }

    #[test]
    fn a_new_term_resets_the_admitted_indexes() {
        let mut tracker = tracker();
        for index in 1..=9 {
            tracker.appended(LogIndex(index), 10);
        }
        tracker.accepted(Term(1), LogIndex(9));
        tracker.accepted(Term(2), LogIndex(4));
        assert_eq!(tracker.admitted().expect("accepted").upto.regular, LogIndex(4));
        tracker.accepted(Term(1), LogIndex(9));
        assert_eq!(tracker.admitted().expect("accepted").term, Term(2), "the old leader's comes late");
        tracker.accepted(Term(2), LogIndex(8));
        tracker.truncated(LogIndex(6));
        assert_eq!(tracker.admitted().expect("accepted").upto.regular, LogIndex(5));
    }
}
