//! Removes the keys and values of destroyed groups from the engine's files.
//!
//! A group may have had many slots, and the engine does not remember those that it has cleared. An erasure therefore covers
//! every slot without a metadata record. That requires that no slot number is used twice (`NEXT_SLOT_KEY` in `mvcc/slot.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_platform::task::spawn_blocking;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;
use pontoon_storage::background::Priority;
use tokio::sync::oneshot;

use crate::db::{ErasureError, KeyRange, Owners, Snapshot, Table};
use crate::engine::{Engine, layout};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::slot::{SlotMeta, SlotState};

/// The interval at which an erasure checks whether the groups' slots are cleared, and the number of checks.
const CLEARED_POLL_INTERVAL: Duration = Duration::from_millis(500);
const CLEARED_POLLS_MAX: u32 = 60;

/// The number of ranges of unused slots that one step checks for records.
const RANGES_PER_STEP: usize = 16;

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ErasureError> + Send + 'static,
) -> Result<T, ErasureError> {
    spawn_blocking(work).await.map_err(|_| StoreError::stopped())?
}

impl Engine {
    /// Removes all keys and values of `groups`, whose states are destroyed or about to be, from the files. Quarantined files
    /// stay. The work is background maintenance until `urgent_at`, and urgent from then on.
    ///
    /// # Errors
    /// A file cannot be replaced yet. The call may be repeated.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn erase(
        &self,
        groups: BTreeSet<GroupId>,
        urgent_at: Instant,
    ) -> Result<(), ErasureError> {
        let (snapshot, kept) = self.until_cleared(groups).await?;
        let db = &self.tables().db;
        // The database would copy any record that is left, and a slot can lose its metadata to damage.
        for ranges in layout::keys_of_other_slots(&kept).chunks(RANGES_PER_STEP) {
            let (snapshot, ranges, began) = (snapshot.clone(), ranges.to_vec(), Instant::now());
            blocking(move || check_empty(&snapshot, ranges)).await?;
            tokio::time::sleep(db.background().charge(Priority::Maintenance, began.elapsed())).await;
        }
        drop(snapshot);
        let (done, ended) = oneshot::channel();
        let owners = Owners { of_key: |key| keys::slot_of(key).ok(), kept };
        db.erase(owners, urgent_at, move |result| drop(done.send(result)));
        ended.await.map_err(|_| StoreError::stopped())?
    }

    /// Waits until `groups` have no slot. Returns a snapshot of that time, and its slots.
    async fn until_cleared(
        &self,
        groups: BTreeSet<GroupId>,
    ) -> Result<(Snapshot, BTreeSet<u64>), ErasureError> {
        for _ in 0..CLEARED_POLLS_MAX {
            let (engine, groups) = (self.clone(), groups.clone());
            if let Some(cleared) = blocking(move || engine.if_cleared(&groups)).await? {
                return Ok(cleared);
            }
            tokio::time::sleep(CLEARED_POLL_INTERVAL).await;
        }
        Err(ErasureError::HasRecords)
    }

    fn if_cleared(
        &self,
        groups: &BTreeSet<GroupId>,
    ) -> Result<Option<(Snapshot, BTreeSet<u64>)>, ErasureError> {
        let snapshot = self.tables().snapshot();
        if !snapshot.holes(Table::Meta, &layout::all_keys()).is_empty() {
            return Err(ErasureError::Damaged);
        }
        let slots = layout::slots(&snapshot)?;
        // A repair does not record the group of a slot that it deletes.
        let remains = |meta: &SlotMeta| {
            groups.contains(&meta.group)
                || (meta.state == SlotState::Dead && meta.group == GroupId::default())
        };
        let is_cleared = !slots.iter().any(|(_, meta)| remains(meta));
        Ok(is_cleared.then(|| (snapshot, slots.into_iter().map(|(slot, _)| slot).collect())))
    }
}

fn check_empty(snapshot: &Snapshot, ranges: Vec<KeyRange>) -> Result<(), ErasureError> {
    for range in ranges {
        for table in Table::BY_SLOT {
            if snapshot.unchecked().range(table, range.clone()).next().transpose()?.is_some() {
                return Err(ErasureError::HasRecords);
            }
        }
    }
    Ok(())
}
