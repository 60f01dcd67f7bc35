//! Keeps a group able to commit deletions when the disks of its followers are almost full.
//!
//! A follower with [`Space::AlmostNone`] drops appends that need space. If the quorum depends on such a follower, one
//! uncommitted put would block every later entry, including the deletions that would free the space. Two rules prevent
//! that:
//!
//! - Each store tells its peers whether its disk is almost full. A leader that has no quorum without such stores rejects
//!   commands that need space.
//! - A follower that is not lagging still accepts a limited number of bytes. This *allowance* covers the entries that the
//!   leader appended before it was told.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::Group;
use pontoon_raft_core::types::StoreId;
use pontoon_storage::{GroupLog, Space};

use super::first_elections::has_quorum;

/// A follower whose disk is almost full still accepts some appends, up to the log store's free-space reserve
/// divided by this: 8 MiB by default. That is a quarter of the space that is free by then, and fits into the
/// preallocated journal segment.
const RESERVE_DIVISOR: u64 = 8;

/// Tracks which peers' disks are almost full, and how many bytes of appends this store still accepts while
/// its own disk is (its allowance). All shards share it.
#[derive(Debug)]
pub(crate) struct FullDisks {
    peers: Mutex<BTreeSet<StoreId>>,
    allowance_bytes: u64,
    /// The bytes of appended entries that this store has accepted since its disk became almost full.
    accepted_bytes: AtomicU64,
}

impl FullDisks {
    pub(crate) fn new(reserve_bytes: u64) -> Self {
        let allowance_bytes = reserve_bytes / RESERVE_DIVISOR;
        Self { peers: Mutex::default(), allowance_bytes, accepted_bytes: AtomicU64::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<StoreId>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a peer's report about its disk.
    pub(crate) fn set_peer(&self, store: StoreId, is_full: bool) {
        if is_full {
            self.lock().insert(store);
        } else {
            self.lock().remove(&store);
        }
    }

    /// Returns the `linked` stores that have disk space, or `None` in the usual case that all of them do.
    pub(crate) fn with_space(&self, linked: &BTreeSet<StoreId>) -> Option<BTreeSet<StoreId>> {
        let full = self.lock();
        (!full.is_disjoint(linked)).then(|| linked - &full)
    }

    /// Resets the count of bytes accepted on an almost full disk, once this store's disk has space again.
    pub(crate) fn note_space(&self, space: Space) {
        if space != Space::AlmostNone && self.accepted_bytes.load(Ordering::Relaxed) > 0 {
            self.accepted_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Counts `bytes` against the limit on appends that an almost full disk still accepts. Returns `false`,
    /// and counts nothing, if they would exceed it.
    pub(crate) fn take_allowance(&self, bytes: u64) -> bool {
        let add = |accepted: u64| Some(accepted + bytes).filter(|sum| *sum <= self.allowance_bytes);
        self.accepted_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }
}

/// Returns whether this replica leads, and reaches a quorum only by counting stores whose disks are almost full.
pub(crate) fn quorum_is_full(
    core: &Group<GroupLog>,
    linked: &BTreeSet<StoreId>,
    with_space: &BTreeSet<StoreId>,
) -> bool {
    core.is_leader() && !has_quorum(core, with_space) && has_quorum(core, linked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_is_restored_only_when_the_disk_has_space_again() {
        let disks = FullDisks::new(800);
        assert_eq!([60, 41, 40, 1].map(|bytes| disks.take_allowance(bytes)), [true, false, true, false]);
        disks.note_space(Space::AlmostNone);
        assert!(!disks.take_allowance(1));
        disks.note_space(Space::Low);
        assert!(disks.take_allowance(100));
    }
}
