//! Detects when regular (latency-sensitive) commands exceed their baseline latency, so that elastic
//! (background) work can back off.
//!
//! The fair queue has other baselines (`fair/window.rs`). Those are the latencies of each tenant's requests without load, which it
//! measures by shrinking its window. This one must not delay commands to measure them, and also serves stores without a fair queue.

/// Latency up to 1.25 times the baseline plus this many microseconds counts as noise.
const SLACK_MICROS: u64 = 250;

/// The baseline latency of regular (non-background) commands, as a moving average over sampling intervals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LatencyBaseline {
    /// The baseline latency of regular commands, in microseconds; `None` before the first command.
    micros: Option<u64>,
    /// Whether any regular (non-background) command completed in the last sampling interval.
    had_commands: bool,
}

impl LatencyBaseline {
    /// The baseline latency in microseconds; 0 before the first command.
    pub(crate) fn micros(&self) -> u64 {
        self.micros.unwrap_or(0)
    }

    /// Ends a sampling interval in which `commands` regular commands completed with a total latency of
    /// `micros`. `working` says whether background work ran meanwhile. Returns whether the commands were
    /// slower than the baseline.
    pub(crate) fn judge(&mut self, commands: u64, micros: u64, working: bool) -> bool {
        let mean = micros.checked_div(commands);
        let disturbed = match (mean, self.micros) {
            (Some(mean), Some(baseline)) => mean > baseline + baseline / 4 + SLACK_MICROS,
            (Some(_), None) => false,
            // No command completed in this interval. If some did in the previous one, the commands may be
            // stuck, so count that as a slowdown.
            (None, _) => self.had_commands,
        };
        if let Some(mean) = mean {
            let baseline = self.micros.unwrap_or(mean);
            // While background work runs, let the baseline rise only slowly, so that it does not absorb the
            // slowdown which that work causes.
            let weight = if mean > baseline && working { 256 } else { 8 };
            self.micros = Some(baseline.saturating_add(mean / weight).saturating_sub(baseline / weight));
        }
        self.had_commands = commands > 0;
        disturbed
    }
}
