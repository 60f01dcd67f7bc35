//! The space that a keyspace or a log takes on this store, and waiting for its garbage to be reclaimed.

use std::sync::Arc;

use pontoon_raft_core::types::GroupId;
use tokio::sync::oneshot;

use crate::Tenant as _;
use crate::db::{Table, prefix_range};
use crate::engine::Engine;
use crate::error::StoreError;
use crate::log::LogState;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::state::Keyspace;
use crate::mvcc::{compaction, keys};

/// The sizes of one replica's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyspaceUsage {
    /// The keys that exist now; 0 for a log.
    pub keys: u64,
    /// The bytes of all retained versions, before compression. The quota applies to this.
    pub logical_bytes: u64,
    /// The bytes of the state's pages, on disk or not yet checkpointed, plus `reclaimable_bytes`.
    pub physical_bytes: u64,
    /// This replica's share of the engine's garbage. Keyspaces share files, so the garbage is divided in
    /// proportion to their pages.
    pub reclaimable_bytes: u64,
}

fn usage(read_snapshot: &ReadSnapshot<'_>) -> Result<KeyspaceUsage, StoreError> {
    let ReadSnapshot { tables, snapshot, slot, meta } = read_snapshot;
    let (own, disk) = (snapshot.page_bytes(&keys::slot_prefix(*slot))?, tables.db.disk_usage());
    let share =
        u128::from(disk.reclaimable_bytes) * u128::from(own) / u128::from(disk.live_bytes.max(own).max(1));
    Ok(KeyspaceUsage {
        keys: snapshot.totals(Table::Current, prefix_range(&keys::slot_prefix(*slot)))?.records,
        logical_bytes: meta.written_bytes.saturating_sub(compaction::cursor(snapshot, *slot)?.freed_bytes),
        physical_bytes: own + share as u64,
        reclaimable_bytes: share as u64,
    })
}

impl Engine {
    /// Returns the sizes of a keyspace or log, whether or not it is open, in logarithmic time; `None` if the
    /// group has no data on this store.
    ///
    /// # Errors
    /// The engine fails.
    pub fn usage(&self, group: GroupId) -> Result<Option<KeyspaceUsage>, StoreError> {
        let tables = self.tables();
        if let Some(usage) = self.keyspace(group).and_then(|keyspace| keyspace.usage().ok()) {
            return Ok(Some(usage));
        }
        let Some((slot, meta)) = tables.live_slot(group)? else { return Ok(None) };
        usage(&ReadSnapshot { tables, snapshot: tables.snapshot(), slot, meta }).map(Some)
    }

    /// The open keyspaces and `logs` that use the largest fractions of their quotas, fullest first, at most `count` of them.
    /// Empty until [`run_maintenance`](crate::run_maintenance) runs, which knows the store's default quota.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn fullest(&self, logs: &[Arc<LogState>], count: usize) -> Vec<(GroupId, f64)> {
        let Some(limits) = self.tables().default_limits.get() else { return Vec::new() };
        let fraction = |keyspace: &Keyspace| {
            let quota = keyspace.quota_bytes(limits);
            (quota > 0).then(|| (keyspace.group(), keyspace.size_bytes() as f64 / quota as f64))
        };
        let mut all: Vec<_> = self.keyspaces().iter().filter_map(|keyspace| fraction(keyspace)).collect();
        all.extend(logs.iter().filter_map(|log| {
            let own = log.limited().and_then(|limited| limited.limits().storage_bytes);
            let quota = own.or_else(|| Some(log.default_quota(limits.quota_bytes?)))?;
            (quota > 0).then(|| (log.group(), log.used_bytes() as f64 / quota as f64))
        }));
        all.sort_unstable_by(|(_, a), (_, b)| b.total_cmp(a));
        all.truncate(count);
        all
    }
}

impl Keyspace {
    /// The sizes of this replica's state.
    ///
    /// # Errors
    /// The engine fails, or this replica lost its state and has not fetched it again yet.
    pub fn usage(&self) -> Result<KeyspaceUsage, StoreError> {
        let stored = usage(&self.read_snapshot()?)?;
        // The stored size includes compacted versions whose removal is deferred.
        Ok(KeyspaceUsage { logical_bytes: stored.logical_bytes.min(self.size_bytes()), ..stored })
    }

    /// Waits until the versions that compactions discarded are removed, and their space is returned to the file system. Reads
    /// and writes continue meanwhile.
    ///
    /// # Errors
    /// The engine fails, its disk has no space for a checkpoint, or the state was lost and has not been fetched again yet.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn reclaim(&self) -> Result<(), StoreError> {
        let revision = self.compact_revision()?;
        if revision > 0 {
            self.compacted(revision).await;
        }
        self.tables().deferrals.flush().await;
        let (done, reclaimed) = oneshot::channel();
        self.tables().db.reclaim(move |result| drop(done.send(result)));
        reclaimed.await.unwrap_or_else(|_| Err(StoreError::stopped()))
    }
}
