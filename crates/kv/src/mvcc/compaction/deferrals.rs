//! The store-wide account of compacted versions whose removal is deferred.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use pontoon_platform::task::in_order;

use crate::mvcc::observable::Observable;

/// The most versions that wait in all keyspaces together. Each takes 16 bytes of memory.
const VERSIONS_MAX: usize = 256 << 10;

/// Adds one to a counter until it is dropped.
pub(super) struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    pub(super) fn new(counter: &'a AtomicUsize) -> Self {
        counter.fetch_add(1, Ordering::Relaxed);
        Self(counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
pub(crate) struct Deferrals {
    /// The number of keyspaces with a [`Deferral`].
    keyspaces: Observable<usize>,
    versions: AtomicUsize,
    /// The number of tasks that wait in [`Deferrals::flush`].
    flushes: AtomicUsize,
}

impl Default for Deferrals {
    fn default() -> Self {
        Self { keyspaces: Observable::new(0), versions: AtomicUsize::new(0), flushes: AtomicUsize::new(0) }
    }
}

impl Deferrals {
    /// Ends all deferrals, and waits until their versions are removed.
    pub(crate) async fn flush(&self) {
        let _flushing = Counted::new(&self.flushes);
        // The wait cannot fail, because `self` holds the watch channel's sender.
        let _ = in_order(self.keyspaces.subscribe().wait_for(|count| *count == 0)).await;
    }

    pub(super) fn is_flushing(&self) -> bool {
        self.flushes.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.versions.load(Ordering::Relaxed) > VERSIONS_MAX
    }
}

/// One keyspace's part of the account, until it is dropped.
#[derive(Debug)]
pub(super) struct Deferral {
    all: Arc<Deferrals>,
    obsolete_bytes: Arc<AtomicU64>,
    versions: usize,
    bytes: u64,
}

impl Deferral {
    pub(super) fn new(all: &Arc<Deferrals>, obsolete_bytes: &Arc<AtomicU64>) -> Self {
        all.keyspaces.update(|count| count + 1);
        Self { all: Arc::clone(all), obsolete_bytes: Arc::clone(obsolete_bytes), versions: 0, bytes: 0 }
    }

    pub(super) fn set(&mut self, versions: usize, bytes: u64) {
        // A decrease wraps around twice, so each counter changes in one atomic operation.
        self.all.versions.fetch_add(versions.wrapping_sub(self.versions), Ordering::Relaxed);
        self.obsolete_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        (self.versions, self.bytes) = (versions, bytes);
    }
}

impl Drop for Deferral {
    fn drop(&mut self) {
        self.set(0, 0);
        self.all.keyspaces.update(|count| count - 1);
    }
}
