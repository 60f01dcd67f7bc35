//! Keeps busy tenants at their weighted shares when the window has room for all their requests.
//!
//! The queue orders only the requests that wait. Two tenants with 20 requests in flight each fit into a window of 40, so they would
//! get the same throughput whatever their weights. On a saturated store that is unfair, because each request of one slows the other.
//!
//! So each interval finds the busy tenant with the lowest demand for its weight, and in the next one no tenant may hold more for
//! its weight than that. Two rules keep this work-conserving:
//!
//! - The limit applies only while the store is saturated. Otherwise more concurrency for one tenant costs the others nothing.
//! - It never takes the total in flight below [`FLOOR_PERCENT`] of the largest demand, which that tenant would have in flight alone.

use super::rank;

/// The share of the largest tenant's demand that may always be in flight.
const FLOOR_PERCENT: u64 = 75;
/// A tenant is busy in an interval in which at least this many of its requests, and most of them, were not light.
const BUSY_REQUESTS_MIN: u32 = 16;

/// What one tenant asked for during one interval.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    interval: u64,
    light: u32,
    heavy: u32,
    /// The highest total cost of the tenant's queued and running requests.
    peak: u32,
}

impl Demand {
    /// Records a request, which takes the tenant's total cost to `outstanding`. Returns `true` once an interval, when the tenant has
    /// sent enough requests that it may be busy.
    pub(super) fn record(&mut self, interval: u64, is_light: bool, outstanding: u32) -> bool {
        if self.interval != interval {
            *self = Self { interval, ..Self::default() };
        }
        self.peak = self.peak.max(outstanding);
        let count = if is_light { &mut self.light } else { &mut self.heavy };
        *count = count.saturating_add(1);
        !is_light && self.heavy == BUSY_REQUESTS_MIN
    }

    /// Returns the peak cost if the tenant was busy.
    pub(super) fn peak_if_busy(self) -> Option<u64> {
        (self.heavy >= BUSY_REQUESTS_MIN && self.heavy > self.light).then_some(self.peak.into())
    }
}

/// Returns the highest rank at which a tenant may start a request, given the peak costs and weights of the tenants that were busy in
/// the last interval. There is no limit unless there were several.
pub(super) fn rank_max(busy: &[(u64, u32)]) -> Option<u64> {
    let lowest = busy.iter().map(|&(peak, weight)| rank(peak, 0, weight)).min()?;
    let &(largest, weight) = busy.iter().max()?;
    let others = busy.iter().map(|(peak, _)| peak).sum::<u64>() - largest;
    let floor = (largest * FLOOR_PERCENT / 100).saturating_sub(others);
    (busy.len() > 1).then(|| lowest.max(rank(floor, 0, weight)))
}
