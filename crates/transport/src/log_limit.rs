//! Rate-limits log lines for events that repeat, such as those that a peer can trigger at will, or a store that is down
//! for days.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Interval between the first and second log line about a repeating event. It doubles after each line.
const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum interval between two log lines about a repeating event.
const INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The interval between log lines returns to its initial value after this long without an event. This is
/// longer than the delay between connection attempts.
const RESET_AFTER: Duration = Duration::from_secs(60);

/// Allows one log line per interval, and counts the suppressed ones.
#[derive(Debug, Default)]
pub(crate) struct LogLimit {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Time of the last event, whether or not it was logged.
    last: Option<Instant>,
    next: Option<Instant>,
    interval: Duration,
    suppressed: u64,
}

impl LogLimit {
    /// If a line may be logged now, returns the number of lines suppressed since the last one.
    pub(crate) fn allow(&self) -> Option<u64> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).allow(Instant::now())
    }
}

impl State {
    fn allow(&mut self, now: Instant) -> Option<u64> {
        let before = self.last.replace(now);
        if before.is_none_or(|before| now.duration_since(before) >= RESET_AFTER) {
            self.interval = INTERVAL;
        } else if self.next.is_some_and(|next| now < next) {
            self.suppressed += 1;
            return None;
        } else {
            self.interval = (2 * self.interval).min(INTERVAL_MAX);
        }
        self.next = Some(now + self.interval);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_interval_backs_off_and_resets_after_a_quiet_period() {
        for every in [1, 13] {
            let (mut state, begin) = (State::default(), Instant::now());
            let at = |second| begin + Duration::from_secs(second);
            let day = (0..86_400).step_by(every);
            let told: Vec<_> = day.clone().filter_map(|second| state.allow(at(second))).collect();
            assert!((20..40).contains(&told.len()), "{told:?}");
            assert!(told.iter().sum::<u64>() as usize + told.len() <= day.count());
            let suppressed = state.allow(at(86_500));
            assert!(suppressed.is_some(), "it had been over for a minute");
            assert_eq!((state.allow(at(86_501)), state.allow(at(86_510))), (None, Some(1)));
        }
    }
}
