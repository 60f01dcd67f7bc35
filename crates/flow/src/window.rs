//! An adaptive window that limits the proposals in flight to one store, based on that store's admission rate:
//! how fast it makes entries durable and applies them.
//!
//! The configured pool limit suits a fast, distant store. For a store that admits 1 MiB/s it amounts to many seconds of
//! data, so commands would complete long after their callers timed out. The evaluation pool therefore has a *window*
//! below that limit: the recent admission rate times [`TARGET_MS`]. By Little's law, this bounds the time from proposal
//! to admission. It does not reduce the throughput of a store with a shorter round-trip time, which never has that much
//! in flight. The window of a store without queueing delay grows until only the pool limit applies.

use crate::limits::POOL_BYTES_MAX;

/// Target time from a proposal until the follower reports it as admitted, in milliseconds. If it is shorter
/// than the round-trip or sync time, throughput drops. If it is too long, commands to a slow quorum complete
/// too late to be useful.
pub(crate) const TARGET_MS: u64 = 500;
/// Minimum of the adaptive limit (window) on the proposals in flight to one store, in bytes. It holds a few
/// large entries, which is enough to measure the store's rate.
pub(crate) const WINDOW_BYTES_MIN: u64 = 512 << 10;
/// Maximum of the adaptive limit (window) on the proposals in flight to one store. It equals the largest
/// configurable token pool, so at this size the window has no effect.
pub(crate) const WINDOW_BYTES_MAX: u64 = POOL_BYTES_MAX;
/// Interval at which a destination store's ingest rate is sampled, in milliseconds. It is longer than the
/// time between two flow-control reports from a follower under load.
const INTERVAL_MS: u64 = 250;
/// Number of intervals kept. The window uses their highest rate, so a short stall does not shrink it.
const INTERVALS_KEPT: usize = 4;

/// The adaptive limit on the bytes of proposals in flight to one destination store.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    bytes: u64,
    /// Ring buffer with one value per recent sampling interval: the bytes that the store would ingest in
    /// [`TARGET_MS`] at that interval's rate.
    fits: [u64; INTERVALS_KEPT],
    /// Index of the oldest sample in the ring buffer `fits`.
    at: usize,
    /// Start time of the current sampling interval.
    since: u64,
    /// Bytes that the store has ingested in the current sampling interval.
    admitted: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self { bytes: WINDOW_BYTES_MAX, fits: [0; INTERVALS_KEPT], at: 0, since: 0, admitted: 0 }
    }
}

impl Window {
    /// Returns the current limit on the proposals in flight to the store, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records bytes that the store has reported as admitted: durable and within its apply backlog limit.
    pub(crate) const fn admitted(&mut self, bytes: u64) {
        self.admitted = self.admitted.saturating_add(bytes);
    }

    /// Resizes the limit (window) on proposals in flight, if a sampling interval has ended by `now`.
    /// `in_flight` is the number of bytes that were sent to the store but not yet reported as admitted
    /// (durable and within its apply backlog limit). Returns whether the window grew.
    pub(crate) fn pass(&mut self, now: u64, in_flight: u64) -> bool {
        let passed = now.saturating_sub(self.since);
        if passed < INTERVAL_MS {
            return false;
        }
        self.since = now;
        let admitted = u128::from(std::mem::take(&mut self.admitted));
        let fits = u64::try_from(admitted * u128::from(TARGET_MS) / u128::from(passed)).unwrap_or(u64::MAX);
        self.fits[self.at] = fits;
        self.at = (self.at + 1) % INTERVALS_KEPT;
        let before = self.bytes;
        let best = self.fits.into_iter().max().unwrap_or(0);
        // Grow the limit on proposals in flight while the queueing delay at the store is below half of
        // `TARGET_MS`, which leaves headroom for bursts. Above that, size it by the store's measured ingest
        // rate.
        let quick = in_flight.saturating_mul(2) <= fits;
        let bytes = match in_flight {
            _ if quick => before.saturating_mul(2).max(best),
            // A nearly idle store reveals nothing about its capacity, so keep the limit on proposals in
            // flight.
            ..=WINDOW_BYTES_MIN => before,
            _ => best,
        };
        self.bytes = bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        self.bytes > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model store with a latency of `latency_ms` and a throughput of `rate` bytes per second.
    struct Store {
        window: Window,
        rate: u64,
        latency_ms: u64,
        now: u64,
        /// Send time and remaining bytes of each message in flight.
        in_flight: std::collections::VecDeque<(u64, u64)>,
        admitted: u64,
        /// Longest time that a message was in flight during the last `simulate` call, in milliseconds.
        longest_ms: u64,
    }

    const STEP_MS: u64 = 5;

    impl Store {
        fn new(rate: u64, latency_ms: u64) -> Self {
            let (window, in_flight) = (Window::default(), std::collections::VecDeque::new());
            Self { window, rate, latency_ms, now: 0, in_flight, admitted: 0, longest_ms: 0 }
        }

        /// Offers `offered` bytes per second for `ms`, and sends as much as the window allows.
        fn simulate(&mut self, ms: u64, offered: u64) {
            let mut waits = 0;
            self.admitted = 0;
            self.longest_ms = 0;
            for _ in 0..ms / STEP_MS {
                self.now += STEP_MS;
                let held: u64 = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
                self.window.pass(self.now, held);
                waits = (waits + offered * STEP_MS / 1000).min(offered);
                let begins = waits.min(self.window.bytes().min(16 << 20).saturating_sub(held));
                if begins > 0 {
                    waits -= begins;
                    self.in_flight.push_back((self.now, begins));
                }
                let mut left = self.rate * STEP_MS / 1000;
                while let Some((sent, bytes)) = self.in_flight.front_mut()
                    && *sent + self.latency_ms <= self.now
                    && left > 0
                {
                    let taken = left.min(*bytes);
                    (*bytes, left) = (*bytes - taken, left - taken);
                    self.window.admitted(taken);
                    self.admitted += taken;
                    self.longest_ms = self.longest_ms.max(self.now - *sent);
                    if *bytes == 0 {
                        self.in_flight.pop_front();
                    }
                }
            }
        }
    }

    #[test]
    fn the_window_bounds_the_delay_at_a_slow_store() {
        for rate in [600 << 10, 2 << 20, 20 << 20] {
            let mut store = Store::new(rate, 1);
            store.simulate(5_000, 4 * rate);
            store.simulate(20_000, 4 * rate);
            assert!(store.admitted >= 20 * rate / 100 * 98, "{} at {rate}", store.admitted);
            // The limit on bytes in flight never falls below `WINDOW_BYTES_MIN`. A slow store can need longer
            // than the target delay to ingest even that much, so allow for that time.
            let most = (3 * TARGET_MS / 2).max(WINDOW_BYTES_MIN * 1000 / rate + 2 * STEP_MS);
            assert!(store.longest_ms <= most, "{} ms at {rate}", store.longest_ms);
        }
    }

    #[test]
    fn high_latency_costs_no_throughput() {
        for latency_ms in [1, 50, 150, 400] {
            let mut store = Store::new(30 << 20, latency_ms);
            // Simulate an idle store, then light load, then more load than the store can ingest.
            store.simulate(3_000, 0);
            store.simulate(3_000, 10 << 10);
            store.simulate(2_000, 40 << 20);
            store.simulate(5_000, 40 << 20);
            let limit = (16 << 20) * 1000 / (latency_ms + STEP_MS);
            let most = (5 * (30 << 20)).min(5 * limit);
            assert!(store.admitted >= most / 10 * 9, "{} of {most} with {latency_ms} ms", store.admitted);
        }
    }

    #[test]
    fn the_window_recovers_after_a_stall_or_a_slow_period() {
        let mut store = Store::new(30 << 20, 2);
        store.simulate(5_000, 20 << 20);
        store.rate = 0;
        store.simulate(400, 20 << 20);
        assert!(store.window.bytes() >= 8 << 20, "{} in a short stall", store.window.bytes());
        store.simulate(3_000, 20 << 20);
        assert_eq!(store.window.bytes(), WINDOW_BYTES_MIN, "it has hung for long");
        store.rate = 30 << 20;
        store.simulate(2_000, 20 << 20);
        store.simulate(2_000, 20 << 20);
        assert!(store.admitted >= 2 * (20 << 20) / 10 * 9, "{} two seconds later", store.admitted);
        assert!(store.window.bytes() >= 16 << 20, "{}", store.window.bytes());
    }
}
