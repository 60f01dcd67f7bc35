//! A follower's in-flight window: the appends that were sent but not yet acknowledged.

use std::collections::VecDeque;

use crate::types::LogIndex;

/// An unacknowledged append.
#[derive(Clone, Copy, Debug)]
struct Sent {
    last: LogIndex,
    bytes: u64,
    at: u64,
}

/// The unacknowledged appends to one follower: a sliding window bounded in messages and in bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inflights {
    /// The unacknowledged appends, oldest first, with ascending indexes.
    sent: VecDeque<Sent>,
    /// The sum of the bytes in `sent`.
    bytes: u64,
}

impl Inflights {
    pub(crate) fn add(&mut self, last: LogIndex, bytes: u64, now: u64) {
        assert!(
            self.sent.back().is_none_or(|newest| newest.last < last),
            "appends leave in the order of the log"
        );
        self.sent.push_back(Sent { last, bytes, at: now });
        self.bytes += bytes;
    }

    /// Removes the appends that the follower has acknowledged, up to `match_index`. Returns the send time of
    /// the newest one removed.
    pub(crate) fn free_to(&mut self, match_index: LogIndex) -> Option<u64> {
        let mut at = None;
        while let Some(oldest) = self.sent.front().filter(|oldest| oldest.last <= match_index) {
            self.bytes -= oldest.bytes;
            at = Some(oldest.at);
            self.sent.pop_front();
        }
        at
    }

    pub(crate) fn clear(&mut self) {
        self.sent.clear();
        self.bytes = 0;
    }

    /// Releases spare buffer capacity.
    pub(crate) fn shrink(&mut self) {
        self.sent.shrink_to_fit();
    }

    /// Whether the window of unacknowledged appends is full. An empty window is never full, so an entry
    /// larger than the window can still be sent.
    pub(crate) fn full(&self, messages_max: usize, bytes_max: u64) -> bool {
        !self.sent.is_empty() && (self.sent.len() >= messages_max || self.bytes >= bytes_max)
    }

    pub(crate) fn messages(&self) -> usize {
        self.sent.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_messages_and_bytes_and_frees_cumulatively() {
        let mut window = Inflights::default();
        assert!(!window.full(0, 0));
        window.add(LogIndex(3), 10, 100);
        window.add(LogIndex(5), 20, 200);
        assert!(window.full(2, 100) && window.full(9, 30) && !window.full(3, 31));
        assert_eq!(window.free_to(LogIndex(4)), Some(100));
        assert_eq!((window.messages(), window.bytes()), (1, 20));
        assert_eq!(window.free_to(LogIndex(4)), None);
        assert_eq!(window.free_to(LogIndex(9)), Some(200));
        assert_eq!((window.messages(), window.bytes()), (0, 0));
    }
}

#[cfg(test)]
mod properties {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        /// An append of this many entries and bytes.
        Add(u64, u64),
        /// `Free(n)`: the follower acknowledges the first `n`/8 of all entries sent so far.
        Free(u64),
        Clear,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (1u64..5, 0u64..100).prop_map(|(entries, bytes)| Step::Add(entries, bytes)),
            3 => (0u64..9).prop_map(Step::Free),
            1 => Just(Step::Clear),
        ]
    }

    proptest! {
        /// `Inflights` behaves like a plain list of unacknowledged appends.
        #[test]
        fn a_window_is_a_list(steps in prop::collection::vec(step(), 1..60), messages_max in 0usize..6, bytes_max in 0u64..200) {
            let (mut window, mut naive, mut last) = (Inflights::default(), Vec::new(), 0);
            for step in steps {
                match step {
                    Step::Add(entries, bytes) => {
                        last += entries;
                        window.add(LogIndex(last), bytes, 0);
                        naive.push((last, bytes));
                    }
                    Step::Free(eighths) => {
                        let index = last * eighths / 8;
                        window.free_to(LogIndex(index));
                        naive.retain(|(sent, _)| *sent > index);
                    }
                    Step::Clear => {
                        window.clear();
                        naive.clear();
                    }
                }
                let bytes: u64 = naive.iter().map(|(_, bytes)| bytes).sum();
                prop_assert_eq!((window.messages(), window.bytes()), (naive.len(), bytes));
                let full = !naive.is_empty() && (naive.len() >= messages_max || bytes >= bytes_max);
                prop_assert_eq!(window.full(messages_max, bytes_max), full);
            }
        }
    }
}
