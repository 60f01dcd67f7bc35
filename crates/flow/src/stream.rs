//! The leader's token accounting for one follower of one group (a *stream*): the entries in flight, and the
//! backlog of unsent entries (the *send queue*) as an index range.

use std::collections::VecDeque;
use std::ops::Range;

use pontoon_raft_core::types::LogIndex;

use crate::class::{Bytes, Class, PerClass};
use crate::pools::Held;

/// A newly appended log entry and its cost in flow-control tokens (one per byte).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryCost {
    /// The entry's log index.
    pub index: LogIndex,
    /// The entry's priority class: regular or elastic (background).
    pub class: Class,
    /// The entry's size.
    pub bytes: u64,
}

/// The flow-control tokens held for the entries of one priority class that were sent in one append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    /// The append's last entry.
    pub(crate) last: LogIndex,
    pub(crate) send: u64,
    pub(crate) eval: u64,
    /// The part of the send tokens in `send` that was taken although the follower's store had none available,
    /// because a quorum needed the entries.
    pub(crate) forced: u64,
}

/// The reason for sending entries to a follower although its store has no flow-control tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Force {
    /// Send the new entries, so that no backlog forms, because the quorum needs this follower.
    Deny,
    /// Send the follower's existing backlog until it is empty.
    Flush,
}

/// The leader's token accounting for a follower in replicate mode.
///
/// ```text
///    admitted        sent, not admitted        queue              this round's entries
///  ------------)[-----------------------)[-------------------)[------------------------)
///                 `sent`, in tokens    from                                           next
/// ```
#[derive(Clone, Debug)]
pub(crate) struct Stream {
    /// The first entry that was not sent. The backlog of unsent entries is `[from, next)`.
    pub(crate) from: LogIndex,
    /// Entries before this index were in the log before replication to this follower began, and hold no
    /// evaluation (proposal) tokens.
    pub(crate) initial: LogIndex,
    /// Evaluation (proposal) tokens held for the follower's backlog of unsent entries. They count as elastic,
    /// because a backlog is sent at background priority.
    pub(crate) queued: u64,
    /// Evaluation (proposal) tokens held for newly appended entries that are not yet sent, by their original
    /// priority class.
    pub(crate) fresh: Bytes,
    /// Appends that were sent but that the follower has not yet reported as admitted (durable and within its
    /// apply backlog limit), in index order.
    pub(crate) sent: PerClass<VecDeque<Sent>>,
    /// Send tokens that were granted to the follower's backlog of unsent entries and are not yet used.
    pub(crate) granted: u64,
    pub(crate) force: Option<Force>,
}

/// The token cost of sending a range of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Bytes from the follower's backlog, which are sent at elastic (background) priority.
    pub(crate) waited: u64,
    /// Bytes of newly appended entries, by priority class.
    pub(crate) fresh: Bytes,
    /// The evaluation (proposal) tokens that these entries hold, by priority class.
    pub(crate) eval: Bytes,
}

impl Stream {
    /// Creates the state for a follower whose next entry is `from`. Only entries from `initial` on will hold
    /// evaluation (proposal) tokens.
    pub(crate) fn new(from: LogIndex, initial: LogIndex) -> Self {
        Self {
            from,
            initial,
            queued: 0,
            fresh: Bytes::ZERO,
            sent: PerClass::default(),
            granted: 0,
            force: None,
        }
    }

    /// Removes `range`, which starts at `self.from`, from the unsent entries and returns its token cost.
    /// `fresh` holds the newly appended entries, which are the last in the log.
    pub(crate) fn take(
        &mut self,
        range: Range<LogIndex>,
        next: LogIndex,
        fresh: &[EntryCost],
        mean_bytes: u64,
    ) -> Cost {
        let mut cost = Cost::default();
        let fresh_start = fresh.first().map_or(next, |entry| entry.index);
        let old_end = range.end.min(fresh_start);
        if range.start < old_end {
            let without = self.initial.clamp(range.start, old_end).0 - range.start.0;
            let with = old_end.0 - range.start.0 - without;
            let queue = fresh_start.0.saturating_sub(range.start.max(self.initial).0);
            // Only the total size of the follower's backlog is stored, not each entry's. So charge the sent
            // entries at the backlog's mean entry size, or charge all that remains if they empty the backlog.
            let eval = if with == queue { self.queued } else { share(self.queued, with, queue) };
            self.queued -= eval;
            cost.waited = eval.saturating_add(without.saturating_mul(mean_bytes));
            cost.eval.elastic += eval;
        }
        for entry in fresh.iter().filter(|entry| range.contains(&entry.index)) {
            *cost.fresh.get_mut(entry.class) += entry.bytes;
            if entry.index >= self.initial {
                *cost.eval.get_mut(entry.class) += entry.bytes;
                *self.fresh.get_mut(entry.class) -= entry.bytes;
            }
        }
        self.from = range.end;
        cost
    }

    /// Records the flow-control tokens held for an append that was sent to the follower and ends at `last`.
    pub(crate) fn note_sent(&mut self, last: LogIndex, cost: &Cost, mut forced: u64) {
        for class in Class::ALL {
            let waited = if class == Class::Elastic { cost.waited } else { 0 };
            let send = waited + cost.fresh.get(class);
            let eval = *cost.eval.get(class);
            if send > 0 || eval > 0 {
                let by_force = forced.min(send);
                forced -= by_force;
                self.sent.get_mut(class).push_back(Sent { last, send, eval, forced: by_force });
            }
        }
    }

    /// Handles the follower's report that it has admitted the entries of `class` up to `index`: they are
    /// durable and within its apply backlog limit. Returns the flow-control tokens that they held.
    pub(crate) fn admit(&mut self, class: Class, index: LogIndex) -> Held {
        let mut held = Held::default();
        let sent = self.sent.get_mut(class);
        while let Some(oldest) = sent.front().filter(|oldest| oldest.last <= index) {
            *held.send.get_mut(class) += oldest.send;
            *held.eval.get_mut(class) += oldest.eval;
            held.forced += oldest.forced;
            sent.pop_front();
        }
        held
    }

    /// Returns all flow-control tokens held for this follower, except those that were granted to its backlog
    /// and are not yet used (`granted`).
    pub(crate) fn held(&self) -> Held {
        let mut held = Held { eval: self.fresh, ..Held::default() };
        held.eval.elastic += self.queued;
        for class in Class::ALL {
            for sent in self.sent.get(class) {
                *held.send.get_mut(class) += sent.send;
                *held.eval.get_mut(class) += sent.eval;
                held.forced += sent.forced;
            }
        }
        held
    }

    pub(crate) fn has_sent(&self) -> bool {
        Class::ALL.into_iter().any(|class| !self.sent.get(class).is_empty())
    }
}

/// Returns `of * part / whole` without overflow, capped at `of`.
fn share(of: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(of) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(of).min(of)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, class: Class, bytes: u64) -> EntryCost {
        EntryCost { index: LogIndex(index), class, bytes }
    }

    #[test]
    fn a_queue_is_taken_in_parts_and_nothing_is_lost() {
        // Entries 5 to 9 were in the log before replication began, 10 to 12 are the backlog with 100 bytes,
        // and 13 and 14 are newly appended.
        let mut stream = Stream::new(LogIndex(5), LogIndex(10));
        stream.queued = 100;
        stream.fresh = Bytes { regular: 7, elastic: 9 };
        let fresh = [at(13, Class::Regular, 7), at(14, Class::Elastic, 9)];
        let next = LogIndex(15);
        let cost = stream.take(LogIndex(5)..LogIndex(8), next, &fresh, 10);
        assert_eq!(cost, Cost { waited: 30, ..Cost::default() });
        let cost = stream.take(LogIndex(8)..LogIndex(11), next, &fresh, 10);
        assert_eq!((cost.waited, cost.eval.elastic), (20 + 33, 33));
        let cost = stream.take(LogIndex(11)..LogIndex(14), next, &fresh, 10);
        assert_eq!((cost.waited, cost.fresh), (67, Bytes { regular: 7, elastic: 0 }));
        assert_eq!(cost.eval, Bytes { regular: 7, elastic: 67 });
        assert_eq!((stream.queued, stream.fresh), (0, Bytes { regular: 0, elastic: 9 }));
    }

    #[test]
    fn admission_is_cumulative_and_by_class() {
        let mut stream = Stream::new(LogIndex(1), LogIndex(1));
        let cost = Cost { fresh: Bytes { regular: 5, elastic: 6 }, ..Cost::default() };
        stream.note_sent(LogIndex(4), &cost, 7);
        stream.note_sent(LogIndex(8), &cost, 0);
        let held = stream.admit(Class::Elastic, LogIndex(7));
        assert_eq!(held, Held { send: Bytes::of(Class::Elastic, 6), forced: 2, ..Held::default() });
        assert_eq!(stream.admit(Class::Elastic, LogIndex(3)), Held::default(), "a regress is nothing");
        assert_eq!(stream.admit(Class::Regular, LogIndex(99)).send.regular, 10);
        assert_eq!(stream.held().send, Bytes::of(Class::Elastic, 6));
    }
}
