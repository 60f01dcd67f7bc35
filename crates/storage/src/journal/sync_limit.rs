//! The rate limit of syncs for batches that may wait.
//!
//! A sync writes at least one block and wakes several threads, however small its record is. Thousands of groups that
//! each write now and then would keep a fast disk syncing records of one or two entries. Such batches therefore share
//! at most one sync per [`INTERVAL`] on average. Below that rate, and on a slower disk, no batch waits.

use std::time::Duration;

use pontoon_platform::time::Instant;

/// The mean time between two limited syncs, and the longest time that a batch waits for one.
const INTERVAL: Duration = Duration::from_micros(2500);
/// The number of limited syncs that may follow each other without a pause.
const BURST: u32 = 32;
/// Batches do not wait once this many bytes are pending, because the padding of their record is then negligible.
pub(crate) const WAITING_BYTES_MAX: u64 = 32 << 10;

/// A token bucket of syncs.
#[derive(Debug, Default)]
pub(crate) struct SyncLimit {
    /// The time at which the bucket is full again.
    full_at: Option<Instant>,
}

impl SyncLimit {
    /// Takes a token for a sync that starts `now`.
    ///
    /// # Errors
    /// There is none. The error is the time until there is one.
    pub(crate) fn take(&mut self, now: Instant) -> Result<(), Duration> {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + INTERVAL;
        let wait = full_at.duration_since(now).saturating_sub(INTERVAL * BURST);
        if !wait.is_zero() {
            return Err(wait);
        }
        self.full_at = Some(full_at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_wait_only_above_the_rate_and_for_at_most_one_interval() {
        let (mut limit, mut now) = (SyncLimit::default(), Instant::now());
        for _ in 0..100 {
            (0..BURST).for_each(|_| assert_eq!(limit.take(now), Ok(())));
            now += INTERVAL * BURST;
        }
        let began = now;
        for _ in 0..BURST + 1000 {
            if let Err(wait) = limit.take(now) {
                assert!(wait <= INTERVAL);
                now += wait;
                assert_eq!(limit.take(now), Ok(()));
            }
        }
        assert_eq!(now.duration_since(began), INTERVAL * 1000);
    }
}
