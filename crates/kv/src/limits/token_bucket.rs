//! A token bucket. Its balance may go negative, because some costs are known only after the request has run.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug)]
pub(crate) struct TokenBucket {
    per_second: f64,
    burst: f64,
    pub(crate) level: f64,
    at: Instant,
}

pub(crate) fn lock(bucket: &Mutex<TokenBucket>) -> MutexGuard<'_, TokenBucket> {
    bucket.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(crate) fn new(per_second: f64, burst: f64, now: Instant) -> Self {
        let burst = burst.max(1.0);
        Self { per_second, burst, level: burst, at: now }
    }

    /// Changes the rate and the burst size.
    pub(crate) fn set(&mut self, per_second: f64, burst: f64, now: Instant) {
        self.pass(now);
        (self.per_second, self.burst) = (per_second, burst.max(1.0));
        self.level = self.level.min(self.burst);
    }

    fn pass(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        self.at = self.at.max(now);
        self.level = (self.level + passed * self.per_second).min(self.burst);
    }

    /// Checks that `n` tokens are available. Otherwise returns the time until they will be.
    pub(crate) fn has(&mut self, n: f64, now: Instant) -> Result<(), Duration> {
        self.pass(now);
        if self.level >= n {
            return Ok(());
        }
        Err(Duration::try_from_secs_f64((n - self.level) / self.per_second).unwrap_or(Duration::MAX))
    }

    pub(crate) fn take(&mut self, n: f64) {
        self.level -= n;
    }
}
