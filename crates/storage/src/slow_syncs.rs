//! Detects a disk that is persistently slow, as opposed to one that stalls once.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

/// A sync that takes at least this long counts as slow.
const SLOW_MICROS: u64 = 200_000;
/// The disk is slow while at least this many of its last eight syncs were.
const SLOW_SYNCS_MIN: u32 = 6;
/// The verdict expires this long after the last slow sync, because an idle log does not notice that its disk has recovered.
const EXPIRY_MICROS: u64 = 300_000_000;

/// The outcomes of the recent journal syncs. It has one writer. Times are in microseconds since the store was opened.
#[derive(Debug, Default)]
pub(crate) struct SlowSyncs {
    /// One bit for each of the last eight syncs, set if the sync was slow.
    history: AtomicU8,
    last_micros: AtomicU64,
    last_slow_micros: AtomicU64,
    last_slow_at: AtomicU64,
}

impl SlowSyncs {
    pub(crate) fn record(&self, micros: u64, now: impl FnOnce() -> u64) {
        self.last_micros.store(micros, Relaxed);
        let is_slow = micros >= SLOW_MICROS;
        if is_slow {
            self.last_slow_micros.store(micros, Relaxed);
            self.last_slow_at.store(now(), Relaxed);
        }
        self.history.store((self.history.load(Relaxed) << 1) | u8::from(is_slow), Relaxed);
    }

    /// Returns the duration of the last sync, slow or not.
    pub(crate) fn last_micros(&self) -> u64 {
        self.last_micros.load(Relaxed)
    }

    /// Returns the duration of the last slow sync if the disk is persistently slow, or else 0.
    pub(crate) fn micros(&self, now: impl FnOnce() -> u64) -> u64 {
        let is_slow = self.history.load(Relaxed).count_ones() >= SLOW_SYNCS_MIN
            && now().saturating_sub(self.last_slow_at.load(Relaxed)) < EXPIRY_MICROS;
        if is_slow { self.last_slow_micros.load(Relaxed) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_of_slow_syncs_makes_the_disk_slow() {
        let syncs = SlowSyncs::default();
        let after = |count, micros| {
            (0..count).for_each(|_| syncs.record(micros, || 0));
            syncs.micros(|| 0)
        };
        assert_eq!(after(5, 400_000), 0);
        assert_eq!(after(3, 400_000), 400_000);
        assert_eq!(syncs.micros(|| EXPIRY_MICROS), 0);
        assert_eq!(after(2, 1000), 400_000);
        assert_eq!(after(1, 1000), 0);
    }
}
