//! Statistics of the time that requests spend in the fair queue. Requests that start at once are not counted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_measure::{Histogram, Times};
use pontoon_raft_core::types::GroupId;

/// The times that requests have waited in one store's fair queue.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    all: Histogram,
    /// The wait times of each keyspace. Only keyspaces whose requests queued recently have an entry.
    by_keyspace: Mutex<BTreeMap<GroupId, Box<Histogram>>>,
    rejected: AtomicU64,
}

/// The histograms of fair-queue wait times at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) all: Times,
    pub(crate) by_keyspace: BTreeMap<GroupId, Times>,
}

impl Waits {
    fn by_keyspace(&self) -> MutexGuard<'_, BTreeMap<GroupId, Box<Histogram>>> {
        self.by_keyspace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, keyspace: GroupId, waited: Duration) {
        self.all.record(waited);
        self.by_keyspace().entry(keyspace).or_default().record(waited);
    }

    pub(super) fn record_rejection(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests that found the queue full or timed out in it.
    pub(crate) fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    pub(crate) fn times(&self) -> Times {
        self.all.times()
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let by_keyspace = self.by_keyspace().iter().map(|(id, waits)| (*id, waits.times())).collect();
        Snapshot { all: self.times(), by_keyspace }
    }

    /// Drops the histograms of the keyspaces that have not queued since `earlier`, and returns those keyspaces.
    pub(crate) fn forget_idle(&self, earlier: &Snapshot) -> Vec<GroupId> {
        let mut idle = Vec::new();
        self.by_keyspace().retain(|id, waits| {
            let is_idle = earlier.by_keyspace.get(id) == Some(&waits.times());
            idle.extend(is_idle.then_some(*id));
            !is_idle
        });
        idle
    }
}

impl Snapshot {
    /// Returns up to `most` keyspaces with their waits since `earlier`, the longest total wait first.
    pub(crate) fn longest_since(&self, earlier: &Self, most: usize) -> Vec<(GroupId, Times)> {
        let none = Times::default();
        let since =
            |(id, now): (&GroupId, &Times)| (*id, now.since(earlier.by_keyspace.get(id).unwrap_or(&none)));
        let mut all: Vec<_> =
            self.by_keyspace.iter().map(since).filter(|(_, waits)| waits.count() > 0).collect();
        all.sort_by_key(|(id, waits)| (std::cmp::Reverse(waits.total()), *id));
        all.truncate(most);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_waits_are_ranked_and_idle_keyspaces_are_forgotten() {
        let (waits, [a, b, c]) = (Waits::default(), [1, 2, 3].map(GroupId));
        waits.record(a, Duration::from_secs(9));
        waits.record(b, Duration::from_secs(9));
        let earlier = waits.snapshot();
        waits.record(b, Duration::from_millis(1));
        waits.record(c, Duration::from_millis(5));
        let longest = waits.snapshot().longest_since(&earlier, 9);
        let totals: Vec<_> = longest.iter().map(|(id, waits)| (*id, waits.total().as_millis())).collect();
        assert_eq!(totals, [(c, 5), (b, 1)]);
        assert_eq!(waits.forget_idle(&earlier), [a]);
        assert_eq!((waits.snapshot().by_keyspace.len(), waits.times().count()), (2, 4));
    }
}
