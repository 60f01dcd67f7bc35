//! The free disk space status. A background thread updates it, and reading it is one atomic load.

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Free space on the store's file system, relative to its configured reserve.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoSpace {
    /// The directory of the log store, or of the state machine that lacks space.
    pub dir: String,
    /// The disk space that is configured to stay free, in MiB.
    pub reserve_mib: u64,
}

impl fmt::Display for NoSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dir, reserve_mib } = self;
        write!(
            f,
            "no space on the file system of {dir}: less than the reserve of {reserve_mib} MiB plus one journal segment is free, \
             so writes are refused; free some space there or enlarge the disk, and writes resume"
        )
    }
}

impl std::error::Error for NoSpace {}

/// The most recently observed `Space`, stored atomically.
#[derive(Debug, Default)]
pub struct AtomicSpace(AtomicU8);

impl AtomicSpace {
    /// Returns the status.
    pub fn get(&self) -> Space {
        match self.0.load(Relaxed) {
            0 => Space::Enough,
            1 => Space::Low,
            _ => Space::AlmostNone,
        }
    }

    /// Replaces the status.
    pub fn set(&self, space: Space) {
        self.0.store(space as u8, Relaxed);
    }

    /// Sets the free-space status to `Low`, unless it is already worse. Called when a write was prevented by
    /// a lack of space.
    pub fn at_best_low(&self) {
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
    /// like a pending sync of the log.
    #[doc(hidden)]
    pub fn set_stall(&self, stall: Duration) {
        self.0.stall_micros.store(u64::try_from(stall.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the reported stall.
    #[doc(hidden)]
    pub fn stall_micros(&self) -> u64 {
        self.0.stall_micros.load(Relaxed)
    }

    /// Returns the reported status.
    #[doc(hidden)]
    pub fn space(&self) -> Space {
        self.0.space.get()
    }

    /// Returns the reported shortage, if there is one.
    #[doc(hidden)]
    pub fn no_space(&self) -> Option<NoSpace> {
        if self.space() == Space::Enough {
            return None;
        }
        self.0.shortage.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
