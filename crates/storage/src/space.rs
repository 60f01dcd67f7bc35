//! The free disk space status. A background thread updates it, and reading it is one atomic load.

use std::path::Path;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Free space on the store's file system, relative to [`Options::space_reserve_bytes`](crate::Options).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Space {
    /// The configured reserve of disk space is free, and a preallocated journal segment is available.
    #[default]
    Enough,
    /// Less than the configured reserve is free, or no journal segment could be preallocated. The caller
    /// should reject proposals and transfer leadership to other stores.
    Low,
    /// Less than half of the reserve is free. The caller should stop all writes that can be deferred.
    AlmostNone,
}

/// The error for writes that are rejected because disk space is low.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no space on the file system of {dir}: less than the reserve of {reserve_mib} MiB plus one journal segment is free, so writes are refused; free some space there or enlarge the disk, and writes resume"
)]
pub struct NoSpace {
    /// The directory of the log store, or of the state machine that lacks space.
    pub dir: String,
    /// The disk space that is configured to stay free, in MiB.
    pub reserve_mib: u64,
}

/// The most recently observed `Space`, stored atomically.
#[derive(Debug, Default)]
pub(crate) struct AtomicSpace(AtomicU8);

impl AtomicSpace {
    pub(crate) fn get(&self) -> Space {
        match self.0.load(Relaxed) {
            0 => Space::Enough,
            1 => Space::Low,
            _ => Space::AlmostNone,
        }
    }

    pub(crate) fn set(&self, space: Space) {
        self.0.store(space as u8, Relaxed);
    }

    /// Sets the free-space status to `Low`, unless it is already worse. Called when a write was prevented by
    /// a lack of space.
    pub(crate) fn at_best_low(&self) {
        self.0.fetch_max(Space::Low as u8, Relaxed);
    }
}

/// A handle through which a state machine reports a lack of space on its own disk. The log store then reports
/// the worse of that status and its own, so that writes stop before either disk is full. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SpaceReport(Arc<Reported>);

#[derive(Debug, Default)]
struct Reported {
    space: AtomicSpace,
    shortage: Mutex<Option<NoSpace>>,
    stall_micros: AtomicU64,
}

impl SpaceReport {
    /// Reports the free-space status of the file system of `dir`, where the state machine needs
    /// `reserve_bytes` to stay free.
    pub fn set(&self, space: Space, dir: &Path, reserve_bytes: u64) {
        let shortage = (space != Space::Enough)
            .then(|| NoSpace { dir: dir.display().to_string(), reserve_mib: reserve_bytes >> 20 });
        *self.0.shortage.lock().unwrap_or_else(PoisonError::into_inner) = shortage;
        self.0.space.set(space);
    }

    /// Reports for how long the state machine has been blocked by a disk that makes no progress; zero when that ends. It counts
    /// like a pending sync of the log ([`LogStore::sync_pending_micros`](crate::LogStore::sync_pending_micros)).
    #[doc(hidden)]
    pub fn set_stall(&self, stall: Duration) {
        self.0.stall_micros.store(u64::try_from(stall.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    pub(crate) fn stall_micros(&self) -> u64 {
        self.0.stall_micros.load(Relaxed)
    }

    pub(crate) fn space(&self) -> Space {
        self.0.space.get()
    }

    pub(crate) fn no_space(&self) -> Option<NoSpace> {
        if self.space() == Space::Enough {
            return None;
        }
        self.0.shortage.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Computes the new disk space status from the previous one, `was`. `ready` means that a preallocated journal
/// segment exists, and `refused` means that creating one failed.
pub(crate) fn next_status(
    was: Space,
    free: u64,
    reserve: u64,
    segment: u64,
    ready: bool,
    refused: bool,
) -> Space {
    if free < reserve / 2 {
        Space::AlmostNone
    } else if free < reserve || refused {
        Space::Low
    } else if was != Space::Enough && (free < reserve.saturating_add(segment) || !ready) {
        // Hysteresis: returning to `Enough` needs more space than leaving it, so that the status does not flap.
        Space::Low
    } else {
        Space::Enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_status_has_hysteresis() {
        let at = |was, free| next_status(was, free, 100, 20, true, false);
        assert_eq!(at(Space::Enough, 100), Space::Enough);
        assert_eq!(at(Space::Enough, 99), Space::Low);
        assert_eq!(at(Space::Low, 119), Space::Low);
        assert_eq!(at(Space::Low, 120), Space::Enough);
        assert_eq!(at(Space::Low, 49), Space::AlmostNone);
        assert_eq!(at(Space::AlmostNone, 50), Space::Low);
        assert_eq!(
            next_status(Space::Enough, 1000, 100, 20, false, true),
            Space::Low,
            "no segment could be made"
        );
        assert_eq!(
            next_status(Space::Low, 1000, 100, 20, false, false),
            Space::Low,
            "and there still is none"
        );
        assert_eq!(
            next_status(Space::Enough, 0, 0, 20, true, false),
            Space::Enough,
            "no reserve, no refusal"
        );
    }
}
