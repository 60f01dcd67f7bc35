//! Sizes the fair queue's concurrency limit (the *window*) by the latency of the requests inside it.
//!
//! A fixed window would waste throughput where requests wait for a slow disk or a distant store rather than for each other. So
//! each request has a *target* latency, derived from its *baseline*: the mean latency of its tenant and kind at the smallest
//! window. Once an interval the window becomes `HEADROOM + in flight × target / latency`. By Little's law that is the throughput
//! times the target latency, plus the headroom. The window therefore grows while more concurrency adds throughput, and shrinks when
//! it only adds latency.
//!
//! A baseline measured under load would let that load persist. So while most requests have no baseline, the window drops to its
//! minimum and measures them. That takes two or three intervals once the earlier requests have drained. A stall during that time
//! would inflate the baseline, so a lower latency that is seen later replaces it.
//!
//! Requests that time out give no sample, and those that survive look fast. So the window halves in each interval with many
//! timeouts. Those of a stalled tenant count only if no other request succeeds, because load is not their cause.
//!
//! Requests that bypass the queue (light requests) are not sampled: the latency of a quiet neighbour never
//! throttles a tenant.

use super::INTERVAL_US;

/// The target latency of a request is this percentage of its baseline (unloaded) latency, plus
/// `TARGET_SLACK_US`. Higher values favour the throughput of busy tenants, lower ones the latency of quiet
/// tenants.
const TARGET_PERCENT: u64 = 150;
const TARGET_SLACK_US: u64 = 1000;
/// Extra request cost that the concurrency window allows beyond the size computed from the target latency. It
/// keeps the store's bottleneck, such as its disk, from going idle.
const HEADROOM: u64 = 4;
/// The minimum concurrency window, in units of request cost.
pub(super) const WINDOW_MIN: u64 = 2 * HEADROOM;
/// With accurate baseline (unloaded) latencies, the concurrency window settles at twice its minimum or more.
/// If it stays below this size for `STALE_INTERVALS`, the baselines are assumed to be stale and are measured again.
const WINDOW_STALE: u64 = WINDOW_MIN * 3 / 2;
/// The latency must also exceed its target by this factor. A smaller excess can be the load of other stores whose baselines are a
/// little higher. Measuring under that load would squeeze them in turn, and all windows would grow without bound.
const STALE_FACTOR: u128 = 2;
/// A short stall must not start a measurement: the other stores keep their load meanwhile, and it would become the baseline.
const STALE_INTERVALS: u32 = 5;
/// The store is saturated while requests take at least this percentage of their baseline latency.
const SATURATED_PERCENT: u128 = 115;
/// The window halves if fewer requests succeed for each that times out.
const SUCCESSES_PER_TIMEOUT_MIN: u64 = 8;
/// The concurrency window before the first latency sample.
const WINDOW_INITIAL: u64 = 64;
/// A baseline latency is valid once it has this many samples. It is a moving average over
/// `BASELINE_SAMPLES_MAX` samples.
const BASELINE_SAMPLES_MIN: u64 = 8;
const BASELINE_SAMPLES_MAX: u64 = 256;

/// An adaptive limit on the total cost of the requests in flight. Light requests, which bypass the queue, do
/// not count.
#[derive(Debug)]
pub(super) struct Window {
    size: u64,
    current: Interval,
    /// The end of the last loaded interval is at least this long ago.
    unloaded_us: u64,
    is_saturated: bool,
    /// The number of consecutive intervals in which the window was full and stayed below `WINDOW_STALE`.
    stale_intervals: u32,
    /// Incremented to invalidate all baseline latencies: those measured in an earlier generation are stale.
    generation: u64,
}

/// The measurements of one sampling interval, from which the concurrency window is resized. Times are sums
/// over the requests that ended, weighted by their cost.
#[derive(Debug, Default)]
struct Interval {
    /// The highest total cost of the requests in flight during the sampling interval.
    peak: u64,
    /// Whether the requests in flight exceeded the minimum concurrency window, so that their latencies are
    /// not usable as a baseline (unloaded) latency.
    is_loaded: bool,
    /// The total latency of the requests whose baseline (unloaded) latency is known. The next fields are their
    /// total baseline and target latencies.
    latency_us: u128,
    baseline_us: u128,
    target_us: u128,
    /// The total latency of the requests whose baseline (unloaded) latency is not known yet.
    unknown_us: u128,
    /// The numbers of requests that have succeeded, that have timed out, and that have timed out in stalled tenants.
    successes: u64,
    timeouts: u64,
    stalls: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: WINDOW_INITIAL,
            current: Interval::default(),
            unloaded_us: u64::MAX,
            is_saturated: false,
            stale_intervals: 0,
            generation: 0,
        }
    }
}

impl Window {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether requests slowed each other down in the last interval.
    pub(super) fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// Records the total cost in flight, `held`, after a request has started. A cost above the minimum
    /// concurrency window marks the sampling interval as loaded, so that its latencies are not used as a
    /// baseline. That does not apply while the window is enforced at its minimum: costly requests or many
    /// tenants can still exceed it then, but the load cannot be made any lower.
    pub(super) fn note_held(&mut self, held: u64, is_enforced: bool) {
        self.current.peak = self.current.peak.max(held);
        self.current.is_loaded |= held > WINDOW_MIN && !(is_enforced && self.size == WINDOW_MIN);
    }

    /// Records the latency of a successful request. If the store is not loaded, also updates `baseline`, the
    /// unloaded latency of the tenant's requests of this kind.
    pub(super) fn observe(&mut self, cost: u32, latency_us: u64, baseline: &mut Baseline) {
        self.sample(cost, latency_us, baseline, !self.current.is_loaded && latency_us < self.unloaded_us);
    }

    /// Like [`Self::observe`], for a request that has waited behind a backlog: from an earlier, larger window, or of
    /// requests that have timed out.
    pub(super) fn observe_loaded(&mut self, cost: u32, latency_us: u64, baseline: &mut Baseline) {
        self.sample(cost, latency_us, baseline, false);
    }

    /// Records that a request has failed after a long wait.
    pub(super) fn note_timeout(&mut self, is_stalled: bool) {
        self.current.stalls += u64::from(is_stalled);
        self.current.timeouts += u64::from(!is_stalled);
    }

    fn sample(&mut self, cost: u32, latency_us: u64, baseline: &mut Baseline, is_unloaded: bool) {
        let latency_us = latency_us.max(1);
        self.current.successes += 1;
        if baseline.generation != self.generation {
            *baseline = Baseline { generation: self.generation, ..Baseline::default() };
        }
        if is_unloaded {
            baseline.add(latency_us);
        } else {
            baseline.add_loaded(latency_us);
        }
        // Cap the latency at two sampling intervals, the time after which a request stops counting against
        // the concurrency window. One stalled request then cannot outweigh all others.
        let counted_us = u128::from(cost) * u128::from(latency_us.min(2 * INTERVAL_US));
        match baseline.mean_us() {
            Some(mean_us) => {
                let target_us = mean_us * TARGET_PERCENT / 100 + TARGET_SLACK_US;
                self.current.latency_us += counted_us;
                self.current.baseline_us += counted_us * u128::from(mean_us) / u128::from(latency_us);
                self.current.target_us += counted_us * u128::from(target_us) / u128::from(latency_us);
            }
            None => self.current.unknown_us += counted_us,
        }
    }

    /// Resizes the concurrency window at the end of a sampling interval. `held` is the cost of the requests
    /// that are still in flight.
    pub(super) fn end_interval(&mut self, held: u64) {
        let Interval {
            peak,
            is_loaded,
            latency_us,
            baseline_us,
            target_us,
            unknown_us,
            successes,
            timeouts,
            stalls,
        } = std::mem::replace(&mut self.current, Interval { peak: held, ..Interval::default() });
        self.unloaded_us = if is_loaded { 0 } else { self.unloaded_us.saturating_add(INTERVAL_US) };
        self.is_saturated = latency_us * 100 > baseline_us * SATURATED_PERCENT;
        if unknown_us > latency_us {
            self.size = WINDOW_MIN;
        } else if timeouts * SUCCESSES_PER_TIMEOUT_MIN > successes || (stalls > 0 && successes == 0) {
            self.size = (self.size / 2).max(WINDOW_MIN);
        } else if let Some(scaled) = (u128::from(peak) * target_us).checked_div(latency_us) {
            let scaled = u64::try_from(scaled).unwrap_or(u64::MAX).clamp(peak / 2, peak * 2);
            let next = (HEADROOM + scaled).max(WINDOW_MIN);
            let is_stale = peak >= self.size && next < WINDOW_STALE && latency_us > STALE_FACTOR * target_us;
            self.stale_intervals = if is_stale { self.stale_intervals + 1 } else { 0 };
            if self.stale_intervals == STALE_INTERVALS {
                (self.size, self.generation, self.stale_intervals) = (WINDOW_MIN, self.generation + 1, 0);
            } else if peak >= self.size {
                self.size = next;
            } else if latency_us > target_us {
                // The concurrency window was not filled, so there is no evidence that a larger one is safe.
                // Keep its size for the next burst, or shrink it if requests were too slow.
                self.size = self.size.min(next);
            }
        }
    }
}

/// The mean latency of one tenant's requests of one kind while the store is not loaded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    generation: u64,
    samples: u64,
    sum_us: u64,
    /// The number and the sum of the latest samples that were taken under load.
    loaded_samples: u64,
    loaded_sum_us: u64,
}

impl Baseline {
    fn add(&mut self, latency_us: u64) {
        if self.samples == BASELINE_SAMPLES_MAX {
            (self.samples, self.sum_us) = (self.samples / 2, self.sum_us / 2);
        }
        self.samples += 1;
        self.sum_us += latency_us;
    }

    /// Records a latency under load. Load only adds latency, so a lower mean than the baseline replaces it.
    fn add_loaded(&mut self, latency_us: u64) {
        self.loaded_samples += 1;
        self.loaded_sum_us += latency_us;
        if self.loaded_samples == BASELINE_SAMPLES_MAX {
            let (samples, sum_us) = (self.loaded_samples, self.loaded_sum_us);
            if self.mean_us().is_some_and(|mean_us| sum_us / samples < mean_us) {
                (self.samples, self.sum_us) = (samples, sum_us);
            }
            (self.loaded_samples, self.loaded_sum_us) = (0, 0);
        }
    }

    pub(super) fn mean_us(self) -> Option<u64> {
        (self.samples >= BASELINE_SAMPLES_MIN).then(|| self.sum_us / self.samples)
    }
}
