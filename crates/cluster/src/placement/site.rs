//! Reports this store's placement inputs to the registry whenever they differ from the registry's copy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_common::nearly_full_below;
use pontoon_platform::fs;
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_platform::time::Instant;
use pontoon_registry::meta_command::{Change, ReportSite};
use pontoon_registry::{GroupRecord, Registry, Site};

use crate::handle::StoreHandle;
use crate::registry::change_registry;

/// The interval at which a store checks whether its disk is nearly full.
const SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval over which read and write rates are measured. The keyspaces' weights (their size and load,
/// for balancing) are reported at most this often.
const WEIGHT_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum pause between two attempts to report this store's zone, free space and load to the registry.
const PAUSE: Duration = Duration::from_millis(200);
/// Groups below this weight are not reported, and are balanced by replica count alone. A group's weight is
/// its size in MiB plus its load in writes per second.
const WEIGHT_MIN: u64 = 64;
/// This many reads weigh as much as one write: a read is served by one replica, and needs no log entry or disk sync.
const READS_PER_WRITE: u64 = 4;
/// The most groups whose weights (size and load) a store reports to the registry.
const WEIGHTS_MAX: usize = 32;

/// Keeps this store's placement inputs (its [`Site`]: zone, listeners, free space and heaviest groups)
/// current in the registry.
#[derive(Debug)]
pub struct SiteReporter {
    /// This store.
    pub store: StoreHandle,
    /// The directory whose free space is reported.
    pub data_dir: PathBuf,
    /// The parts of this store's report to the registry that do not change: its zone and its listeners.
    pub site: Site,
}

impl SiteReporter {
    /// Reports this store's zone, free space and load to the registry, until the future is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        self.report().boxed()
    }

    async fn report(mut self) {
        let mut changes = self.store.registry.clone();
        let own = self.store.node.store().0;
        let mut ticks = tokio::time::interval(SPACE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut weighed_at, mut counters) = (Instant::now(), BTreeMap::new());
        // Keep the keyspace weights (size and load) that this store reported before its restart, until they
        // are measured again.
        if let Some(known) = self.store.registry.borrow().sites.stores.get(&own) {
            self.site.weights.clone_from(&known.weights);
        }
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let known = registry.sites.stores.get(&own);
            self.site.draining = registry.sites.is_draining(own);
            let is_due = match known {
                Some(known) => *known != self.site,
                None => self.site != Site::default() || registry.sites.has_zones(),
            };
            if is_due && registry.stores.contains_key(&own) {
                let report = Change::ReportSite(ReportSite { store: own, site: self.site.clone() });
                if let Err(error) = change_registry(&self.store.node, report).await {
                    tracing::debug!(%error, "cannot report this store's zone and load yet");
                }
                tokio::time::sleep(PAUSE).await;
                changes.mark_changed();
            }
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    // A cluster's only store never reports low space, because no other store could take its
                    // replicas.
                    self.site.low_space = registry.stores.len() > 1 && self.is_nearly_full().await;
                    if weighed_at.elapsed() >= WEIGHT_INTERVAL {
                        self.site.weights = self.weigh(&registry, &mut counters, weighed_at.elapsed());
                        weighed_at = Instant::now();
                    }
                }
                changed = in_order(changes.changed()) => if changed.is_err() { return },
            }
        }
    }

    async fn is_nearly_full(&self) -> bool {
        let reserve =
            self.store.node.log().space_reserve_bytes().max(self.store.engine.disk_usage().reserve_bytes);
        let (parts, was_full) = (["log", "kv"].map(|part| self.data_dir.join(part)), self.site.low_space);
        let is_full = move |space: fs::Space| {
            let bound = nearly_full_below(space.capacity_bytes, reserve);
            // The hysteresis keeps a disk that hovers at the nearly-full threshold from flooding the registry
            // with reports.
            let bound = if was_full { bound + bound / 4 } else { bound };
            space.capacity_bytes > 0 && space.free_bytes < bound
        };
        let check = move || parts.iter().any(|part| fs::space(part).is_ok_and(is_full));
        spawn_blocking(check).await.unwrap_or(was_full)
    }

    /// Returns the weights (size and load) of the heaviest open keyspaces among those that can move to
    /// another store, which are those with fewer voters than there are stores. `counters` holds each
    /// keyspace's read and write counts from `elapsed` ago, and is updated.
    fn weigh(
        &self,
        registry: &Registry,
        counters: &mut BTreeMap<u64, Counters>,
        elapsed: Duration,
    ) -> BTreeMap<u64, u64> {
        let before = std::mem::take(counters);
        let mut weights = Vec::new();
        for keyspace in self.store.engine.keyspaces() {
            let group = keyspace.group().0;
            let can_move = |record: &GroupRecord| registry.target_voters(record) < registry.stores.len();
            if !registry.groups.get(&group).is_some_and(can_move) {
                continue;
            }
            let now = Counters { writes: keyspace.applied().0, reads: keyspace.reads() };
            counters.insert(group, now);
            let before = before.get(&group).copied().unwrap_or(now);
            weights.extend(weight(keyspace.size_bytes(), before, now, elapsed).map(|weight| (group, weight)));
        }
        weights.sort_unstable_by_key(|(group, weight)| (Reverse(*weight), *group));
        weights.into_iter().take(WEIGHTS_MAX).collect()
    }
}

/// A keyspace's cumulative read and write counts on this store.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    /// The number of log entries that the keyspace has applied.
    writes: u64,
    reads: u64,
}

/// Returns a keyspace's weight for balancing (its size in MiB plus its load per second), or `None` if that is
/// below [`WEIGHT_MIN`].
fn weight(size_bytes: u64, before: Counters, now: Counters, elapsed: Duration) -> Option<u64> {
    let load =
        now.writes.saturating_sub(before.writes) + now.reads.saturating_sub(before.reads) / READS_PER_WRITE;
    let weight = (size_bytes >> 20) + load / elapsed.as_secs().max(1);
    (weight >= WEIGHT_MIN).then(|| {
        // Round down to three significant bits, so that a steady load causes no new reports.
        let shift = weight.ilog2() - 2;
        weight >> shift << shift
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weight_of(mebibytes: u64, writes_per_second: u64, reads_per_second: u64) -> Option<u64> {
        let now = Counters { writes: 60 * writes_per_second, reads: 60 * reads_per_second };
        weight(mebibytes << 20, Counters::default(), now, WEIGHT_INTERVAL)
    }

    #[test]
    fn size_writes_and_reads_all_add_to_the_weight() {
        assert_eq!(weight_of(10, 10, 10), None);
        assert_eq!([weight_of(256, 0, 0), weight_of(0, 256, 0), weight_of(0, 0, 1024)], [Some(256); 3]);
        assert_eq!(weight_of(256, 256, 1024), Some(768));
    }

    #[test]
    fn a_steady_load_keeps_its_weight() {
        assert_eq!(weight_of(0, 1030, 0), weight_of(0, 1200, 0));
    }

    #[test]
    fn counters_that_restart_with_a_reopened_replica_count_as_idle() {
        let before = Counters { writes: 1 << 20, reads: 1 << 20 };
        assert_eq!(weight(0, before, Counters::default(), WEIGHT_INTERVAL), None);
    }
}
