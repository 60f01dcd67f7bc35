//! The replicas that may be unable to serve.
//!
//! A shard names a replica when it loses its leader or falls behind, and `outages.rs` follows it until it serves again. So a
//! replica that is idle or keeps up costs nothing.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pontoon_raft_core::types::{GroupId, LogIndex};
use tokio::sync::watch;

/// A replica is followed once it has this many committed entries to apply.
const LAG_MAX: u64 = 256;
/// A follower asks for its leader's commit index at the first of every this many heartbeats without one.
const UNINFORMED_HEARTBEATS_MAX: u8 = 3;

/// A replica's view of its leader's progress, which the replica's shard writes.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// The commit index that a leader has last stated, or 0 if none has since the replica last had no leader.
    leader_commit: AtomicU64,
    uninformed_heartbeats: AtomicU8,
    /// Whether the replica's log lacked more than [`LAG_MAX`] committed entries when it found its leader.
    has_returned_late: AtomicBool,
    /// Whether the replica is in [`Suspects`], which spares the shard its lock.
    is_suspect: AtomicBool,
}

impl Standing {
    pub(crate) fn leader_commit(&self) -> LogIndex {
        LogIndex(self.leader_commit.load(Relaxed))
    }

    /// Returns whether the replica follows a leader, and has applied all that this leader has stated as committed.
    pub(crate) fn is_caught_up(&self, applied: LogIndex) -> bool {
        (1..=applied.0).contains(&self.leader_commit().0)
    }

    /// Records the leader's commit index. Returns whether the replica may be behind.
    pub(crate) fn note_commit(&self, commit: LogIndex, last: LogIndex, applied: LogIndex) -> bool {
        if self.leader_commit().0 == 0 && commit.0.saturating_sub(last.0) > LAG_MAX {
            self.has_returned_late.store(true, Relaxed);
        }
        self.leader_commit.store(commit.0, Relaxed);
        commit > last || commit.0.saturating_sub(applied.0) > LAG_MAX
    }

    pub(crate) fn forget_commit(&self) {
        self.leader_commit.store(0, Relaxed);
    }

    /// Counts a heartbeat. Returns whether the follower should ask for a read index. A heartbeat states only the part of the
    /// commit index that the follower has, so one that waits for a snapshot would otherwise not know that it is behind.
    pub(crate) fn note_heartbeat(&self) -> bool {
        if self.leader_commit().0 != 0 {
            return false;
        }
        let count = self.uninformed_heartbeats.load(Relaxed);
        self.uninformed_heartbeats.store((count + 1) % UNINFORMED_HEARTBEATS_MAX, Relaxed);
        count == 0
    }

    pub(crate) fn take_late_return(&self) -> bool {
        self.has_returned_late.swap(false, Relaxed)
    }
}

/// The replicas that shards have named since the last check.
#[derive(Debug, Default)]
pub(crate) struct Suspects(Mutex<BTreeSet<GroupId>>);

impl Suspects {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<GroupId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names a replica, unless it is still named.
    pub(crate) fn add(&self, group: GroupId, standing: &Standing) {
        if !standing.is_suspect.swap(true, AcqRel) {
            self.lock().insert(group);
        }
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.lock().remove(&group);
    }

    pub(crate) fn take(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut *self.lock())
    }

    /// Lets the shard name the replica again. Call it before reading the replica's state, so that no change is missed.
    pub(crate) fn rearm(standing: &Standing) {
        standing.is_suspect.swap(false, AcqRel);
    }
}

/// Tells the request path when to compare replicas.
#[derive(Debug, Default)]
pub(crate) struct Alerts {
    is_raised: AtomicBool,
    /// Signals that a replica on this store may have become worse off than another.
    pub(crate) here: watch::Sender<()>,
    /// Signals the same for the replicas on other stores.
    pub(crate) elsewhere: watch::Sender<()>,
}

impl Alerts {
    /// Returns whether a replica on this store may be, or may soon be, worse off than another of its group.
    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(Relaxed)
    }

    pub(crate) fn set_raised(&self, is_raised: bool) {
        self.is_raised.store(is_raised, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_gets_only_heartbeats_asks_until_it_knows_the_commit_index() {
        let standing = Standing::default();
        assert_eq!([(); 6].map(|()| standing.note_heartbeat()), [true, false, false, true, false, false]);
        assert!(standing.note_commit(LogIndex(1000), LogIndex(10), LogIndex(10)));
        assert!(standing.take_late_return());
        assert_eq!([(); 6].map(|()| standing.note_heartbeat()), [false; 6]);
        assert!(standing.note_commit(LogIndex(2000), LogIndex(10), LogIndex(10)));
        assert!(!standing.take_late_return(), "it has had a leader all along");
        assert!(!standing.note_commit(LogIndex(2000), LogIndex(2000), LogIndex(1990)));
    }
}
