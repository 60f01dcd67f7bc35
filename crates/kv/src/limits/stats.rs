//! Process-wide statistics of the pools in `limits/shares.rs`, for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub(crate) static LARGE_RESPONSES: PoolStats = PoolStats::new("large_response_bytes");
pub(crate) static WRITE_RESPONSES: PoolStats = PoolStats::new("write_response_bytes");
pub(crate) static STREAM_BUFFERS: PoolStats = PoolStats::new("stream_bytes");
pub(crate) static PASSWORD_HASHES: PoolStats = PoolStats::new("password_hashes");
pub(crate) static SNAPSHOTS: PoolStats = PoolStats::new("snapshots");

#[derive(Debug)]
pub(crate) struct PoolStats {
    name: &'static str,
    used: AtomicU64,
    delayed: AtomicU64,
    rejected: AtomicU64,
}

impl PoolStats {
    const fn new(name: &'static str) -> Self {
        Self { name, used: AtomicU64::new(0), delayed: AtomicU64::new(0), rejected: AtomicU64::new(0) }
    }

    pub(crate) fn count_delay(&self) {
        self.delayed.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_rejection(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Counts `amount` as used until the returned guard is dropped.
    pub(super) fn count_use(&'static self, amount: u64) -> InUse {
        self.used.fetch_add(amount, Relaxed);
        InUse(self, amount)
    }
}

#[derive(Debug)]
pub(super) struct InUse(&'static PoolStats, u64);

impl InUse {
    pub(super) fn merge(&mut self, mut more: Self) {
        self.1 += std::mem::take(&mut more.1);
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.used.fetch_sub(self.1, Relaxed);
    }
}

/// The statistics of one pool that keyspaces share.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PoolUsage {
    /// The pool's name. It ends with `_bytes` if the pool holds memory.
    pub name: &'static str,
    /// The bytes or slots in use.
    pub used: u64,
    /// The requests that had to wait for the pool, or continued in smaller steps.
    pub delayed: u64,
    /// The requests that failed because the pool was exhausted.
    pub rejected: u64,
}

/// Returns the statistics of the pools for response memory, password hashes and snapshots, over all engines of the process.
#[must_use]
pub fn pool_usage() -> Vec<PoolUsage> {
    let usage = |stats: &PoolStats| PoolUsage {
        name: stats.name,
        used: stats.used.load(Relaxed),
        delayed: stats.delayed.load(Relaxed),
        rejected: stats.rejected.load(Relaxed),
    };
    [&LARGE_RESPONSES, &WRITE_RESPONSES, &STREAM_BUFFERS, &PASSWORD_HASHES, &SNAPSHOTS].map(usage).into()
}
