//! The timer of a stream's periodic progress notifications.
//!
//! They are a large part of an idle control plane's cost, and no call waits for them. So an overloaded store sheds them first.
//! Responses to progress requests are never delayed.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior};

/// The notifications of all streams are sent at this many instants in each interval.
const SLOTS: u32 = 100;
/// A store counts as overloaded if a timer's task runs this late, because each step of a request then waits as long.
const LATENESS_MAX: Duration = Duration::from_millis(10);
/// A store with fewer watchers skips nothing, because their notifications are not the cause of its load.
const SHEDDING_WATCHERS_MIN: usize = 1000;
/// The most notifications that a stream skips in a row.
const SKIPS_MAX: u8 = 5;

pub(super) struct ProgressTimer {
    timer: Interval,
    skips: u8,
}

impl ProgressTimer {
    /// Timers with the same `origin` share instants, which saves most wake-ups of an idle store.
    pub(super) fn new(origin: Instant, interval: Duration) -> Self {
        let (now, slot) = (Instant::now(), (interval / SLOTS).as_nanos().max(1));
        let until_slot =
            Duration::from_nanos(u64::try_from(slot - (now - origin).as_nanos() % slot).unwrap_or(0));
        let mut timer = tokio::time::interval_at(now + interval + until_slot, interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { timer, skips: 0 }
    }

    /// Waits until the next notification is due. `watchers` counts those of the whole store, and `skipped` is called for each
    /// notification that is left out. Cancel safe.
    pub(super) async fn tick(&mut self, watchers: impl Fn() -> usize, skipped: impl Fn()) {
        while self.timer.tick().await.elapsed() > LATENESS_MAX
            && self.skips < SKIPS_MAX
            && watchers() >= SHEDDING_WATCHERS_MIN
        {
            self.skips += 1;
            skipped();
        }
        self.skips = 0;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    /// Returns the notifications in twelve intervals, if the stream's task always runs `late_ms` after its timer.
    async fn notifications(late_ms: u64, watchers: usize) -> usize {
        let interval = Duration::from_secs(5);
        let (mut timer, mut sent) = (ProgressTimer::new(Instant::now(), interval), 0);
        let skipped = std::cell::Cell::new(0);
        sleep(interval / SLOTS + Duration::from_millis(late_ms)).await;
        for _ in 0..12 {
            sleep(interval).await;
            sent += usize::from(
                timer.tick(|| watchers, || skipped.set(skipped.get() + 1)).now_or_never().is_some(),
            );
        }
        assert_eq!(sent + skipped.get(), 12);
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_overloaded_store_with_many_watchers_skips_notifications_and_it_sends_every_sixth() {
        assert_eq!(notifications(2, 5000).await, 12);
        assert_eq!(notifications(200, 50).await, 12);
        assert_eq!(notifications(200, 5000).await, 2);
    }
}
