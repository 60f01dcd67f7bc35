//! Rate-limits log lines about events that repeat, such as those that a peer can trigger at will.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The interval returns to its initial length after this long without an event. This is longer than the delay
/// between connection attempts.
const RESET_AFTER: Duration = Duration::from_secs(60);

/// Allows a fixed number of log lines per interval, and counts the suppressed ones.
#[derive(Debug)]
pub struct LogLimit {
    lines_max: u32,
    interval_min: Duration,
    interval_max: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The time of the last event, whether or not it was logged.
    last_event: Option<Instant>,
    interval_end: Option<Instant>,
    interval: Duration,
    /// The number of lines logged in the current interval.
    logged: u32,
    /// The number of suppressed lines that no caller has been given yet.
    suppressed: u64,
}

/// The decision of a [`LogLimit`] about one event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Log the event. Holds the number of lines that were suppressed before it.
    Log(u64),
    /// Do not log the event. Holds the number of lines suppressed so far, including this one.
    Suppress(u64),
}

impl LogLimit {
    /// Allows `lines` lines per `interval`. This suits events whose lines differ, for example in their group or client.
    #[must_use]
    pub const fn fixed(lines: u32, interval: Duration) -> Self {
        Self::new(lines, interval, interval)
    }

    /// Allows one line per interval, which doubles from ten seconds to an hour while the event keeps repeating. This
    /// suits a lasting condition, such as a store that is down for days.
    #[must_use]
    pub const fn with_backoff() -> Self {
        Self::new(1, Duration::from_secs(10), Duration::from_secs(3_600))
    }

    const fn new(lines_max: u32, interval_min: Duration, interval_max: Duration) -> Self {
        let state =
            State { last_event: None, interval_end: None, interval: interval_min, logged: 0, suppressed: 0 };
        Self { lines_max, interval_min, interval_max, state: Mutex::new(state) }
    }

    /// Counts an event. If it may be logged, returns the number of lines that were suppressed before it.
    pub fn allow(&self) -> Option<u64> {
        match self.decide(Instant::now()) {
            Decision::Log(suppressed) => Some(suppressed),
            Decision::Suppress(_) => None,
        }
    }

    /// Counts an event that happened at `now`, and decides whether to log it.
    pub fn decide(&self, now: Instant) -> Decision {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let was_quiet =
            state.last_event.replace(now).is_none_or(|last| now.duration_since(last) >= RESET_AFTER);
        if was_quiet || state.interval_end.is_none_or(|end| now >= end) {
            state.interval =
                if was_quiet { self.interval_min } else { (2 * state.interval).min(self.interval_max) };
            state.interval_end = Some(now + state.interval);
            state.logged = 0;
        }
        if state.logged < self.lines_max {
            state.logged += 1;
            Decision::Log(std::mem::take(&mut state.suppressed))
        } else {
            state.suppressed += 1;
            Decision::Suppress(state.suppressed)
        }
    }

    /// Returns and resets the number of suppressed lines if the interval has ended by `now`, and returns 0 otherwise.
    /// A timer can call this to report lines that no later event would report.
    pub fn take_suppressed(&self, now: Instant) -> u64 {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.interval_end.is_some_and(|end| now >= end) {
            std::mem::take(&mut state.suppressed)
        } else {
            0
        }
    }
}

impl Default for LogLimit {
    /// Returns [`LogLimit::with_backoff`].
    fn default() -> Self {
        Self::with_backoff()
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Log, Suppress};
    use super::*;

    #[test]
    fn the_interval_backs_off_and_resets_after_a_quiet_period() {
        for every in [1, 13] {
            let (limit, begin) = (LogLimit::with_backoff(), Instant::now());
            let at = |second| limit.decide(begin + Duration::from_secs(second));
            let (mut lines, mut reported) = (0, 0);
            let events: Vec<u64> = (0..86_400).step_by(every).chain([86_500]).collect();
            for second in &events {
                if let Log(suppressed) = at(*second) {
                    lines += 1;
                    reported += suppressed;
                }
            }
            assert!((20..40).contains(&lines), "{lines}");
            assert_eq!(lines + reported, events.len() as u64, "each event is logged or counted");
            assert_eq!((at(86_501), at(86_510)), (Suppress(1), Log(1)));
        }
    }

    #[test]
    fn suppressed_lines_are_reported_once_by_the_next_line_or_by_a_timer() {
        let (limit, begin) = (LogLimit::fixed(2, Duration::from_secs(10)), Instant::now());
        let time = |second| begin + Duration::from_secs(second);
        let at = |second| limit.decide(time(second));
        assert_eq!([0, 1, 2, 9].map(at), [Log(0), Log(0), Suppress(1), Suppress(2)]);
        assert_eq!([10, 11, 12].map(at), [Log(2), Log(0), Suppress(1)]);
        assert_eq!([19, 20, 21].map(|second| limit.take_suppressed(time(second))), [0, 1, 0]);
        assert_eq!(at(22), Log(0));
    }
}
