//! An index from keys to the watchers of those keys: a hash map for single keys, and an interval tree for ranges. Pure.

use std::collections::HashMap;

use bytes::Bytes;
use pontoon_platform::hash::RandomState;

use super::records::KeyRange;

/// The watchers of each key or range. A lookup costs the number of matches plus a few steps, regardless of the other
/// watchers.
#[derive(Debug)]
pub(crate) struct Interests<T> {
    ones: HashMap<Bytes, Vec<T>, RandomState>,
    /// The watched ranges. While `settled` is true, they are sorted by start and end, and free of duplicates.
    ranges: Vec<Range<T>>,
    /// The interval tree over `ranges`, which form an implicit balanced tree. For each position, this holds the
    /// greatest range end in the subtree rooted there.
    farthest: Vec<End>,
    settled: bool,
    /// The number of key ranges in `ranges` that have no watcher left.
    empty: usize,
}

#[derive(Debug)]
struct Range<T> {
    start: Bytes,
    end: End,
    watchers: Vec<T>,
}

/// The exclusive end of a watched key range. `Never` means unbounded, and sorts last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Never,
}

impl End {
    fn is_behind(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Never => true,
        }
    }
}

impl<T> Default for Interests<T> {
    fn default() -> Self {
        Self { ones: HashMap::default(), ranges: Vec::new(), farthest: Vec::new(), settled: true, empty: 0 }
    }
}

impl<T> Interests<T> {
    /// Adds a watcher of `key` and `range_end`, interpreted as in etcd.
    pub(crate) fn insert(&mut self, key: &Bytes, range_end: &Bytes, watcher: T) {
        let end = match KeyRange::new(key, range_end) {
            KeyRange::One(_) => {
                self.ones.entry(key.clone()).or_default().push(watcher);
                return;
            }
            KeyRange::From(_) => End::Never,
            KeyRange::Between(..) => End::Before(range_end.clone()),
        };
        if self.settled
            && let Ok(at) = self.position(key, &end)
        {
            if self.ranges[at].watchers.is_empty() {
                self.empty -= 1;
            }
            self.ranges[at].watchers.push(watcher);
            return;
        }
        self.ranges.push(Range { start: key.clone(), end, watchers: vec![watcher] });
        self.settled = false;
    }

    /// Removes the watcher that matches `is_meant`. Returns false if there is none.
    pub(crate) fn remove(&mut self, key: &Bytes, range_end: &Bytes, is_meant: impl Fn(&T) -> bool) -> bool {
        let take = |watchers: &mut Vec<T>| match watchers.iter().position(&is_meant) {
            Some(at) => {
                watchers.swap_remove(at);
                true
            }
            None => false,
        };
        let end = match KeyRange::new(key, range_end) {
            KeyRange::One(_) => {
                let Some(watchers) = self.ones.get_mut(key) else { return false };
                let taken = take(watchers);
                if watchers.is_empty() {
                    self.ones.remove(key);
                }
                return taken;
            }
            KeyRange::From(_) => End::Never,
            KeyRange::Between(..) => End::Before(range_end.clone()),
        };
        self.settle();
        let Ok(at) = self.position(key, &end) else { return false };
        let taken = take(&mut self.ranges[at].watchers);
        if taken && self.ranges[at].watchers.is_empty() {
            self.empty += 1;
            // Ranges without watchers slow lookups only slightly, so they stay in the tree until they are the
            // majority.
            self.settled = self.empty * 2 <= self.ranges.len();
        }
        taken
    }

    /// Calls `visit` for each watcher of this key.
    pub(crate) fn of_key(&mut self, key: &[u8], mut visit: impl FnMut(&T)) {
        self.ones.get(key).into_iter().flatten().for_each(&mut visit);
        self.settle();
        let mut parts = vec![(0, self.ranges.len())];
        while let Some((first, behind)) = parts.pop() {
            let root = first + (behind - first) / 2;
            if first == behind || !self.farthest[root].is_behind(key) {
                continue;
            }
            parts.push((first, root));
            let range = &self.ranges[root];
            if range.start[..] <= *key {
                if range.end.is_behind(key) {
                    range.watchers.iter().for_each(&mut visit);
                }
                parts.push((root + 1, behind));
            }
        }
    }

    /// Removes all watchers.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        let taken = std::mem::take(self);
        taken.ones.into_values().flatten().chain(taken.ranges.into_iter().flat_map(|range| range.watchers))
    }

    fn position(&self, start: &Bytes, end: &End) -> Result<usize, usize> {
        self.ranges.binary_search_by(|range| range.start.cmp(start).then_with(|| range.end.cmp(end)))
    }

    /// Rebuilds the interval tree if watched ranges were added, or many have lost their last watcher.
    fn settle(&mut self) {
        if self.settled {
            return;
        }
        self.ranges.retain(|range| !range.watchers.is_empty());
        self.ranges.sort_by(|a, b| a.start.cmp(&b.start).then_with(|| a.end.cmp(&b.end)));
        self.ranges.dedup_by(|later, earlier| {
            let same = later.start == earlier.start && later.end == earlier.end;
            if same {
                earlier.watchers.append(&mut later.watchers);
            }
            same
        });
        self.farthest = self.ranges.iter().map(|range| range.end.clone()).collect();
        reach(&mut self.farthest, 0, self.ranges.len());
        (self.settled, self.empty) = (true, 0);
    }
}

/// Treats `ends[first..behind]` as a balanced tree rooted at its middle, and sets each node to the greatest
/// range end in its subtree. Returns the root's index. The recursion depth is logarithmic.
fn reach(ends: &mut [End], first: usize, behind: usize) -> Option<usize> {
    if first == behind {
        return None;
    }
    let root = first + (behind - first) / 2;
    for part in [reach(ends, first, root), reach(ends, root + 1, behind)].into_iter().flatten() {
        if ends[part] > ends[root] {
            ends[root] = ends[part].clone();
        }
    }
    Some(root)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0u8..4, 1..4).prop_map(Bytes::from)
    }

    fn interest() -> impl Strategy<Value = (Bytes, Bytes)> {
        let ends = prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(&[0])), keys()];
        (keys(), ends)
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert((Bytes, Bytes)),
        Remove(prop::sample::Index),
        Ask(Bytes),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => interest().prop_map(Step::Insert),
            2 => any::<prop::sample::Index>().prop_map(Step::Remove),
            2 => keys().prop_map(Step::Ask),
        ]
    }

    proptest! {
        #[test]
        fn lookups_match_a_linear_scan(steps in prop::collection::vec(step(), 1..200)) {
            let mut interests = Interests::default();
            let mut naive: Vec<(u32, Bytes, Bytes)> = Vec::new();
            for (n, step) in (0..).zip(steps) {
                match step {
                    Step::Insert((key, end)) => {
                        interests.insert(&key, &end, n);
                        naive.push((n, key, end));
                    }
                    Step::Remove(index) if !naive.is_empty() => {
                        let (watcher, key, end) = naive.swap_remove(index.index(naive.len()));
                        prop_assert!(interests.remove(&key, &end, |w| *w == watcher));
                        prop_assert!(!interests.remove(&key, &end, |w| *w == watcher));
                    }
                    Step::Remove(_) => {}
                    Step::Ask(key) => {
                        let mut found = Vec::new();
                        interests.of_key(&key, |watcher| found.push(*watcher));
                        found.sort_unstable();
                        let wants = |(_, start, end): &&(u32, Bytes, Bytes)| KeyRange::new(start, end).contains(&key);
                        let mut expected: Vec<_> = naive.iter().filter(wants).map(|(watcher, ..)| *watcher).collect();
                        expected.sort_unstable();
                        prop_assert_eq!(found, expected);
                    }
                }
            }
            let mut all: Vec<_> = interests.drain().collect();
            all.sort_unstable();
            let mut expected: Vec<_> = naive.iter().map(|(watcher, ..)| *watcher).collect();
            expected.sort_unstable();
            prop_assert_eq!(all, expected);
        }
    }
}
