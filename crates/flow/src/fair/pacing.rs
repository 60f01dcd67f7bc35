//! Pauses busy tenants for a part of each period while they delay the light requests of others.
//!
//! The window bounds the requests that a light request waits behind, but not the CPU time that it competes for. A smaller window
//! makes smaller batches, so a busy tenant saturates the cores at any window. Checkpoints and backups then compete with requests,
//! and a store with a CPU quota is throttled. A pause leaves time for that work, and the requests that wait start as one batch.
//!
//! A pause lasts [`IDLE_US`] longer than the requests in flight take to end. The busy tenants so lose about `IDLE_US` of each period.
//! That bound needs no estimate of the store's capacity, and it holds however slow the neighbours are.

use super::{INTERVAL_US, PERIOD_US};

/// The part of each period in which no request of a busy tenant should be in flight.
const IDLE_US: u64 = 10_000;
/// The longest pause. There is none if requests take even longer, as on a slow disk, because it would leave no idle time.
const PAUSE_US_MAX: u64 = 20_000;
/// A light request is *delayed* if it takes this much longer than its tenant's fastest request of that kind.
const DELAY_US: u64 = 10_000;
/// Pacing starts once this many light requests are delayed within [`SAMPLE_US`], and at least this percentage of them.
const DELAYED_MIN: u64 = 2;
const DELAYED_PERCENT_MIN: u64 = 2;
const SAMPLE_US: u64 = 10 * INTERVAL_US;
/// Pacing ends this long after the last such sample. It removes its own cause, so a short time would make it oscillate.
const PACED_US: u64 = 10_000_000;

/// Decides when busy tenants pause.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    paced_until_us: u64,
    pause_us: u64,
    /// The number of the current sample, its light requests, and the delayed ones among them.
    sample: u64,
    light: u64,
    delayed: u64,
    /// The number of the busy tenants' requests that ended in this interval, and their total latency.
    ended: u64,
    latency_us: u64,
}

impl Pacer {
    /// Records a light request of a quiet tenant, which took `delay_us` longer than the fastest one.
    pub(super) fn observe_quiet(&mut self, now_us: u64, delay_us: u64) {
        if self.sample != now_us / SAMPLE_US {
            (self.sample, self.light, self.delayed) = (now_us / SAMPLE_US, 0, 0);
        }
        self.light += 1;
        self.delayed += u64::from(delay_us >= DELAY_US);
    }

    /// Records the latency of a busy tenant's request.
    pub(super) fn observe_busy(&mut self, latency_us: u64) {
        self.ended += 1;
        self.latency_us += latency_us.min(PERIOD_US);
    }

    /// Ends an interval. Delays start the pacing only if busy tenants have saturated the store in it.
    pub(super) fn end_interval(&mut self, now_us: u64, is_saturated: bool) {
        let (ended, latency_us) = (std::mem::take(&mut self.ended), std::mem::take(&mut self.latency_us));
        let Some(mean_us) = latency_us.checked_div(ended) else { return };
        self.pause_us = if mean_us < PAUSE_US_MAX { (mean_us + IDLE_US).min(PAUSE_US_MAX) } else { 0 };
        let is_recent = now_us / SAMPLE_US <= self.sample + 1;
        let are_delayed =
            self.delayed >= DELAYED_MIN && self.delayed * 100 >= self.light * DELAYED_PERCENT_MIN;
        if is_saturated && is_recent && are_delayed {
            self.paced_until_us = now_us + PACED_US;
        }
    }

    pub(super) fn is_pacing(&self, now_us: u64) -> bool {
        now_us < self.paced_until_us
    }

    /// Returns whether busy tenants pause now. Each pause ends with its period.
    pub(super) fn is_pausing(&self, now_us: u64) -> bool {
        self.is_pacing(now_us) && now_us % PERIOD_US >= PERIOD_US - self.pause_us
    }
}
