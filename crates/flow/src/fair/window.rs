//! Sizes the window by the latency of the requests inside it.
//!
//! A fixed window would waste throughput where requests wait for a slow disk or a distant store rather than for each other. So
//! each request has a *target* latency, derived from the *baseline*: the lowest latency of its tenant and kind. Once an interval
//! the window becomes `HEADROOM + in flight × target / latency`. By Little's law that is the throughput times the target latency,
//! plus the headroom. The window therefore grows while more concurrency adds throughput, and shrinks when it only adds latency.
//!
//! Light requests are not sampled: the latency of a neighbour never throttles a tenant.

use super::INTERVAL_US;

/// The target is this multiple of the baseline plus `TARGET_SLACK_US`. Under group commit a write waits for the sync in progress
/// and then for its own, so a healthy store under load already needs twice the baseline.
const TARGET_BASELINES: u64 = 3;
const TARGET_SLACK_US: u64 = 2000;
/// Cost allowed in flight beyond the target. It keeps the bottleneck busy.
const HEADROOM: u64 = 8;
/// The smallest window.
pub(super) const WINDOW_MIN: u64 = 2 * HEADROOM;
/// The window before the first sample.
const WINDOW_INITIAL: u64 = 64;

/// The bound on the in-flight cost of requests that are not light.
#[derive(Debug)]
pub(super) struct Window {
    size: u64,
    /// The highest held cost in this interval.
    peak: u64,
    /// Sums over the requests that ended in this interval, weighted by cost.
    latency_us: u128,
    target_us: u128,
}

impl Default for Window {
    fn default() -> Self {
        Self { size: WINDOW_INITIAL, peak: 0, latency_us: 0, target_us: 0 }
    }
}

impl Window {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the window is so small that its own requests cannot explain a high latency.
    pub(super) fn is_small(&self) -> bool {
        self.size <= 2 * WINDOW_MIN
    }

    pub(super) fn note_held(&mut self, held: u64) {
        self.peak = self.peak.max(held);
    }

    pub(super) fn observe(&mut self, cost: u32, latency_us: u64, baseline_us: u64) {
        // A request leaves the window after two intervals, so one stalled request cannot outweigh all others.
        let latency_us = latency_us.clamp(1, 2 * INTERVAL_US);
        let target_us = TARGET_BASELINES * baseline_us.min(2 * INTERVAL_US) + TARGET_SLACK_US;
        self.latency_us += u128::from(cost) * u128::from(latency_us);
        self.target_us += u128::from(cost) * u128::from(target_us);
    }

    /// Resizes the window. `held` is the cost that carries over into the next interval.
    pub(super) fn end_interval(&mut self, held: u64) {
        let Self { size, peak, latency_us, target_us } = *self;
        *self = Self { size, peak: held, latency_us: 0, target_us: 0 };
        let Some(scaled) = (u128::from(peak) * target_us).checked_div(latency_us) else { return };
        let scaled = u64::try_from(scaled).unwrap_or(u64::MAX).clamp(peak / 2, peak * 2);
        let next = (HEADROOM + scaled).max(WINDOW_MIN);
        // A window that was not filled says nothing about a larger one, and it is kept for the next burst unless it was too slow.
        if peak >= size {
            self.size = next;
        } else if latency_us > target_us {
            self.size = size.min(next);
        }
    }
}

/// The lowest latency of one tenant's requests of one kind.
///
/// It falls at once. It rises only after an epoch in which the tenant's own load cannot have inflated every sample; otherwise a
/// sustained overload would become the baseline and open the window step by step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    us: Option<u64>,
    epoch_min_us: Option<u64>,
    has_light_sample: bool,
}

impl Baseline {
    /// Records a sample and returns the baseline.
    pub(super) fn observe(&mut self, latency_us: u64, is_light: bool) -> u64 {
        let lower = |known: Option<u64>| known.map_or(latency_us, |known| known.min(latency_us));
        self.epoch_min_us = Some(lower(self.epoch_min_us));
        self.has_light_sample |= is_light;
        *self.us.insert(lower(self.us))
    }

    pub(super) fn end_epoch(&mut self, is_window_small: bool) {
        if let (Some(us), Some(epoch_min_us)) = (self.us, self.epoch_min_us)
            && (self.has_light_sample || is_window_small)
        {
            self.us = Some(epoch_min_us.min(2 * us.max(1)));
        }
        (self.epoch_min_us, self.has_light_sample) = (None, false);
    }
}
