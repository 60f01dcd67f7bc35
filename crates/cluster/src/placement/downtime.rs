//! Tracks how long other stores have been unreachable, and decides which count as lost.
//!
//! Every store keeps its own timers, so a new leader of the meta group need not start over. They are not persisted: a restart delays a
//! rebuild and never hastens one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_registry::{Registry, StoreRecord};

/// The default of `--rebuild-after`: how long a store may be down before its replicas are rebuilt on other
/// stores.
const REBUILD_AFTER: Duration = Duration::from_secs(5 * 60);
/// A member may be replaced by a new store with an empty data directory and the same name and address once it
/// has been down for this long, or for `--rebuild-after` if that is shorter. The delay covers a volume that
/// is mounted late.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// Rebuilding pauses while several stores are down and they are more than `1 / OUTAGE_DIVISOR` of the members. Such an outage is more
/// likely a zone or network failure than lost disks, and rebuilding would add load to the surviving stores.
const OUTAGE_DIVISOR: usize = 4;

/// The downtime of the other stores, as this store sees it. Clones share their state.
#[derive(Clone, Debug)]
pub struct Downtime {
    rebuild_after: Option<Duration>,
    since: Arc<Mutex<BTreeMap<u64, Instant>>>,
}

impl Default for Downtime {
    fn default() -> Self {
        Self::new(Some(REBUILD_AFTER))
    }
}

impl Downtime {
    /// Creates the tracker with the value of `--rebuild-after`. With `None`, no store is ever rebuilt or replaced automatically.
    #[must_use]
    pub fn new(rebuild_after: Option<Duration>) -> Self {
        Self { rebuild_after, since: Arc::default() }
    }

    fn since(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records which members are reachable now.
    pub(crate) fn observe(&self, registry: &Registry, alive: &BTreeSet<u64>, now: Instant) {
        let is_down = |store: &StoreRecord| store.stays() && !alive.contains(&store.store);
        // If no quorum of the meta group is reachable, this store may be the one that is partitioned, so it
        // counts no other store as down.
        let is_connected = registry.meta.as_ref().is_some_and(|meta| meta.has_quorum(alive));
        let mut since = self.since();
        let down = registry.stores.values().filter(|store| is_connected && is_down(store));
        let down = down.map(|store| (store.store, since.get(&store.store).copied().unwrap_or(now))).collect();
        *since = down;
    }

    /// Returns the stores that have been down for so long that their replicas are to be rebuilt on other
    /// stores.
    pub(crate) fn lost(&self, registry: &Registry, now: Instant) -> BTreeSet<u64> {
        let members = registry.stores.values().filter(|store| store.stays()).count();
        let since = self.since();
        let is_outage = since.len() > 1 && since.len() * OUTAGE_DIVISOR > members;
        let Some(after) = self.rebuild_after.filter(|_| !is_outage) else { return BTreeSet::new() };
        since.iter().filter(|(_, at)| now.duration_since(**at) >= after).map(|(store, _)| *store).collect()
    }

    /// Returns the member that a joining store replaces: the one with the same name and peer address and another data directory. That
    /// member must have been down for a while, and every group must have a quorum without it, so that no acknowledged write is lost.
    pub(crate) fn replaced_by(
        &self,
        joiner: &StoreRecord,
        registry: &Registry,
        alive: &BTreeSet<u64>,
        now: Instant,
    ) -> Option<u64> {
        let after = self.rebuild_after?.min(REPLACE_AFTER);
        let old = registry.stores.values().find(|old| {
            old.stays()
                && (&old.name, &old.peer_address) == (&joiner.name, &joiner.peer_address)
                && old.lineage != joiner.lineage
        })?;
        let is_down = !alive.contains(&old.store)
            && self.since().get(&old.store).is_some_and(|at| now.duration_since(*at) >= after);
        let is_needed =
            registry.group_sorts().any(|group| group.needs(old.store, |other| alive.contains(&other)));
        (is_down && !is_needed).then_some(old.store)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::{GroupKind, MetaCommand, meta_command};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn store(id: u64) -> StoreRecord {
        let (name, peer_address) = (format!("n{id}"), format!("n{id}:2380"));
        StoreRecord { store: id, name, peer_address, lineage: id, ..StoreRecord::default() }
    }

    fn lost_after(stores: u64, down: &[u64], time: Duration) -> Vec<u64> {
        let registry = Registry::bootstrap((1..=stores).map(store));
        let alive = (1..=stores).filter(|store| !down.contains(store)).collect();
        let (downtime, start) = (Downtime::default(), Instant::now());
        downtime.observe(&registry, &alive, start);
        downtime.observe(&registry, &alive, start + time);
        downtime.lost(&registry, start + time).into_iter().collect()
    }

    #[test]
    fn a_store_is_lost_after_the_delay_unless_the_outage_is_wide() {
        assert!(lost_after(6, &[2], 4 * MINUTE).is_empty());
        assert_eq!(lost_after(6, &[2], 5 * MINUTE), [2]);
        assert!(lost_after(6, &[1, 2], 60 * MINUTE).is_empty(), "a whole zone");
        assert_eq!(lost_after(12, &[1, 2, 3], 5 * MINUTE), [1, 2, 3]);
        assert!(lost_after(12, &[1, 2, 3, 4], 5 * MINUTE).is_empty());
    }

    #[test]
    fn time_without_a_quorum_in_sight_does_not_count() {
        let registry = Registry::bootstrap((1..=5).map(store));
        let (downtime, start) = (Downtime::default(), Instant::now());
        downtime.observe(&registry, &[1].into(), start);
        downtime.observe(&registry, &[1, 2, 3, 4].into(), start + 9 * MINUTE);
        assert!(downtime.lost(&registry, start + 10 * MINUTE).is_empty());
    }

    #[test]
    fn an_empty_directory_replaces_a_store_only_if_no_group_needs_it() {
        let mut registry = Registry::bootstrap((1..=3).map(store));
        let (downtime, start, alive) = (Downtime::default(), Instant::now(), [2, 3].into());
        downtime.observe(&registry, &alive, start);
        let joiner = StoreRecord { store: 9, lineage: 9, ..store(1) };
        let replaced = |joiner: &StoreRecord, registry: &Registry, time: Duration| {
            downtime.replaced_by(joiner, registry, &alive, start + time)
        };
        assert_eq!(replaced(&joiner, &registry, Duration::from_secs(29)), None);
        assert_eq!(replaced(&joiner, &registry, MINUTE), Some(1));
        let elsewhere = StoreRecord { peer_address: "other:2380".into(), ..joiner.clone() };
        assert_eq!(replaced(&elsewhere, &registry, MINUTE), None);

        let create = meta_command::CreateGroup {
            name: "only".into(),
            kind: GroupKind::Kv as i32,
            replicas: 1,
            wished: 0,
        };
        let change = Some(meta_command::Change::CreateGroup(create));
        assert!(registry.apply(&MetaCommand { change }.to_bytes()).is_done());
        assert_eq!(replaced(&joiner, &registry, MINUTE), None, "the old directory has the only replica");
    }
}
