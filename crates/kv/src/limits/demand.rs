//! Distributed rate limiting: tracks the load on a keyspace with limits, on this store and on the others that
//! serve it. The limits apply to the sum.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The shortest interval over which a keyspace's request and byte rates are measured.
const SAMPLING_INTERVAL: Duration = Duration::from_millis(500);

/// The demand of a keyspace's clients on one store, including rejected requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The keyspace's requests per second on the store.
    pub requests: u64,
    /// The keyspace's bytes per second on the store. Rejected requests count with the mean size of admitted ones.
    pub bytes: u64,
    /// The number of open watchers.
    pub watches: u64,
    /// The number of open connections.
    pub connections: u64,
}

#[derive(Debug)]
struct Sample {
    at: Instant,
    asked: u64,
    served: u64,
    bytes: u64,
    /// The requests and bytes per second of the previous sampling interval.
    rates: (u64, u64),
}

/// Counts the local demand, and holds the counts that other stores have reported.
#[derive(Debug)]
pub(crate) struct DemandTracker {
    asked: AtomicU64,
    served: AtomicU64,
    bytes: AtomicU64,
    last: Mutex<Sample>,
    pub(crate) watches: AtomicU64,
    pub(crate) connections: AtomicU64,
    /// Whether a task polls the other stores for their load on this keyspace.
    pub(crate) is_asked: AtomicBool,
}

impl DemandTracker {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            asked: AtomicU64::new(0),
            served: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            last: Mutex::new(Sample { at: now, asked: 0, served: 0, bytes: 0, rates: (0, 0) }),
            watches: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            is_asked: AtomicBool::new(false),
        }
    }

    pub(crate) fn note_asked(&self) {
        self.asked.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn note_served(&self) {
        self.served.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn note_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the keyspace's recent requests and bytes per second on this store.
    pub(crate) fn rates(&self, now: Instant) -> (u64, u64) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let passed = now.saturating_duration_since(last.at);
        if passed < SAMPLING_INTERVAL {
            return last.rates;
        }
        let [asked, served, bytes] =
            [&self.asked, &self.served, &self.bytes].map(|counter| counter.load(Ordering::Relaxed));
        let more = |now: u64, before: u64| now.wrapping_sub(before) as f64;
        let requests = more(asked, last.asked);
        // Only admitted requests have a known size. Assume that rejected requests had the same mean size.
        let whole = more(bytes, last.bytes) * (requests / more(served, last.served).max(1.0)).max(1.0);
        let a_second = |n: f64| (n / passed.as_secs_f64()).ceil() as u64;
        *last = Sample { at: now, asked, served, bytes, rates: (a_second(requests), a_second(whole)) };
        last.rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_requests_count_as_demand() {
        let t = Instant::now();
        let here = DemandTracker::new(t);
        for _ in 0..100 {
            here.note_asked();
        }
        for _ in 0..10 {
            here.note_served();
            here.note_bytes(1000);
        }
        assert_eq!(here.rates(t + SAMPLING_INTERVAL / 2), (0, 0), "too early to tell");
        assert_eq!(here.rates(t + 2 * SAMPLING_INTERVAL), (100, 100_000));
        assert_eq!(here.rates(t + 2 * SAMPLING_INTERVAL), (100, 100_000), "until the next stretch is over");
        assert_eq!(here.rates(t + 4 * SAMPLING_INTERVAL), (0, 0));
    }
}
