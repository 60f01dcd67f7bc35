//! The monotonic clock and the wall clock.

use std::cell::Cell;
use std::ops::{Add, AddAssign, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::context;

/// The number of times that the simulated clock may be read at one instant. The clock advances only while everything
/// waits, so a busy loop would stop it forever. The 30,000 replicas of the largest scenario all read it at each tick.
const READS_PER_INSTANT_MAX: u32 = 5_000_000;

/// The time at which every simulation begins: 2030-01-01T00:00:00Z.
const WALL_CLOCK_START: Duration = Duration::from_secs(1_893_456_000);

thread_local! {
    /// The last simulated instant that was read, and the number of reads at that instant. Used to detect busy
    /// loops.
    static READS: Cell<Option<(std::time::Instant, u32)>> = const { Cell::new(None) };
}

fn simulated_now() -> std::time::Instant {
    let now = tokio::time::Instant::now().into_std();
    let reads = READS.take().filter(|(at, _)| *at == now).map_or(0, |(_, reads)| reads);
    assert!(reads < READS_PER_INSTANT_MAX, "a busy loop keeps the simulated clock from advancing");
    READS.set(Some((now, reads + 1)));
    now
}

/// Like [`SystemTime::now`]. In a simulation it advances with the monotonic clock.
#[must_use]
pub fn wall_clock() -> SystemTime {
    match context::BEGAN.get().filter(|_| context::is_active()) {
        Some(began) => UNIX_EPOCH + WALL_CLOCK_START + began.elapsed(),
        None => crate::system_time(),
    }
}

/// Like [`std::time::Instant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(std::time::Instant);

impl Instant {
    /// Returns the current time.
    ///
    /// # Panics
    /// The caller polls the simulated clock in a busy loop.
    #[must_use]
    pub fn now() -> Self {
        Self(if context::is_active() { simulated_now() } else { std::time::Instant::now() })
    }

    /// Returns the time since this instant.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        Self::now() - *self
    }

    /// Returns the time from `earlier` to this instant, or zero if `earlier` is later.
    #[must_use]
    pub fn saturating_duration_since(&self, earlier: Self) -> Duration {
        *self - earlier
    }

    /// Like [`saturating_duration_since`](Self::saturating_duration_since).
    #[must_use]
    pub fn duration_since(&self, earlier: Self) -> Duration {
        *self - earlier
    }

    /// Returns the instant `duration` later, or `None` on overflow.
    #[must_use]
    pub fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    /// Returns the instant `duration` earlier, or `None` on overflow.
    #[must_use]
    pub fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

impl From<Instant> for tokio::time::Instant {
    fn from(instant: Instant) -> Self {
        Self::from_std(instant.0)
    }
}
