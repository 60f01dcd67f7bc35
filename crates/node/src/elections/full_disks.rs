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

use bytes::Bytes;
use pontoon_raft_core::Group;
use pontoon_raft_core::types::{Entry, Payload, StoreId};
use pontoon_storage::{GroupLog, Space};

use super::first_elections::has_quorum;
use crate::state_machine::Admitted;

/// A follower whose disk is almost full still accepts some appends, up to the log store's free-space reserve
/// divided by this: 8 MiB by default. That is a quarter of the space that is free by then, and fits into the
/// preallocated journal segment.
const RESERVE_DIVISOR: u64 = 8;

/// A leader whose disk is full still accepts commands that free space, such as deletes. They take space in
/// the log too, so it accepts only this many bytes of them between two attempts to find another leader.
const ADMITTED_BYTES_MAX: u32 = 1 << 20;

/// The approximate bytes that a command takes in the Raft log in addition to its data.
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// Decides which commands a leader still accepts when its disk is nearly full, such as those that free space.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    pub(crate) commands: Admitted,
    admitted_bytes: u32,
}

impl Admission {
    /// Returns whether a leader with a nearly full disk may propose `command`. If so, counts its size against
    /// `ADMITTED_BYTES_MAX`.
    pub(crate) fn admits(&mut self, command: &Bytes) -> bool {
        let admits = self.admitted_bytes < ADMITTED_BYTES_MAX && self.commands.includes(command);
        if admits {
            let bytes = u32::try_from(command.len() + COMMAND_OVERHEAD_BYTES).unwrap_or(u32::MAX);
            self.admitted_bytes = self.admitted_bytes.saturating_add(bytes);
        }
        admits
    }

    /// Starts a new count of the admitted bytes.
    pub(super) fn renew(&mut self) {
        self.admitted_bytes = 0;
    }

    /// Returns the bytes that an entry takes in the log. Returns 0 for entries that a store accepts even with
    /// a nearly full disk, such as commands that free space.
    pub(super) fn space_needed(&self, entry: &Entry) -> u64 {
        match &entry.payload {
            Payload::Command(command) if !self.commands.includes(command) => {
                (command.len() + COMMAND_OVERHEAD_BYTES) as u64
            }
            _ => 0,
        }
    }
}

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
        self.accepted_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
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
