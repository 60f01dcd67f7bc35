//! Decides when the grace period of a deleted group has ended, without trusting one wall clock.
//!
//! It has ended when the clocks of a majority of the meta group's voters say so, or when this process has seen the group
//! deleted for the whole period, by its monotonic clock. The second rule serves a cluster with one voter, and one whose
//! other stores do not report their clocks. A restart delays such a purge, and never hastens it.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_registry::{GroupRecord, Registry, Retirement};

/// The shortest interval between two scans of the deleted groups, of which there may be 100,000.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct PurgeClock {
    /// The time at which each deletion was first seen, by group id and recorded time of deletion.
    seen: BTreeMap<(u64, u64), Instant>,
    scanned: Option<Instant>,
}

impl PurgeClock {
    /// Starts a timer for each new deletion.
    pub(super) fn observe(&mut self, registry: &Registry, now: Instant) {
        if self.scanned.is_none_or(|at| now.duration_since(at) >= SCAN_INTERVAL) {
            let deletions = registry.retired_groups().map(|(group, retired)| (group.group, retired.at_ms));
            self.seen = deletions.map(|key| (key, self.seen.get(&key).copied().unwrap_or(now))).collect();
            self.scanned = Some(now);
        }
    }

    /// Returns a time, in milliseconds since 1970, by which only grace periods end that are really over.
    /// `majority_ms` is the time that a majority of the voters' clocks has reached.
    pub(super) fn now_ms(&self, registry: &Registry, majority_ms: u64, now: Instant) -> u64 {
        let has_several_voters = registry.meta.as_ref().is_some_and(|meta| meta.voters().count() > 1);
        let is_over = |(group, Retirement { at_ms, until_ms }): &(&GroupRecord, Retirement)| {
            let grace = Duration::from_millis(until_ms.saturating_sub(*at_ms));
            (has_several_voters && *until_ms <= majority_ms)
                || self.seen.get(&(group.group, *at_ms)).is_some_and(|at| now.duration_since(*at) >= grace)
        };
        // The groups are ordered by the end of their grace periods.
        let running = registry.retired_groups().find(|deleted| !is_over(deleted));
        running.map_or(u64::MAX, |(_, retired)| retired.until_ms.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::meta_command::{Change, CreateGroup, RetireGroup};
    use pontoon_registry::{GroupKind, MetaCommand, StoreRecord};

    use super::*;

    const UNTIL_MS: u64 = 70_000;

    /// Returns a registry with a group that was deleted with a grace period of a minute.
    fn registry(stores: u64) -> Registry {
        let mut registry =
            Registry::bootstrap((1..=stores).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let mut apply = |change| registry.apply(&MetaCommand { change: Some(change) }.to_bytes());
        let create = CreateGroup { name: "a".into(), kind: GroupKind::Kv as i32, replicas: 0, wished: 0 };
        let group = apply(Change::CreateGroup(create)).group;
        let retirement = Retirement { at_ms: 10_000, until_ms: UNTIL_MS };
        assert!(apply(Change::RetireGroup(RetireGroup { name: "a".into(), group, retirement })).is_done());
        registry
    }

    #[test]
    fn a_purge_needs_several_clocks_or_the_whole_grace_period_in_monotonic_time() {
        let is_purged = |stores, majority_ms, seconds| {
            let (registry, mut clock, start) = (registry(stores), PurgeClock::default(), Instant::now());
            let now = start + Duration::from_secs(seconds);
            clock.observe(&registry, start);
            clock.observe(&registry, now);
            clock.now_ms(&registry, majority_ms, now) >= UNTIL_MS
        };
        assert!(!is_purged(3, UNTIL_MS - 1, 59));
        assert!(is_purged(3, UNTIL_MS, 0));
        assert!(is_purged(3, 0, 60), "the other clocks are unknown");
        assert!(!is_purged(1, u64::MAX, 59), "the only clock is fast");
        assert!(is_purged(1, 0, 60));
    }
}
