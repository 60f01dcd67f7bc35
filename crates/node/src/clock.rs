//! The node's monotonic clock, in milliseconds since the node started.

use std::time::Duration;

use pontoon_platform::time::Instant;

/// Supplies the time to the Raft cores, which have no clock of their own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// Returns the current time.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Converts a time of this clock to a deadline for tokio's timers.
    pub(crate) fn instant(&self, at: u64) -> tokio::time::Instant {
        // Cap the deadline at one year from now, so that `Instant` cannot overflow. A caller that wakes then
        // recomputes its deadline.
        (self.origin + Duration::from_millis(at.min(self.now() + 365 * 86_400_000))).into()
    }
}
