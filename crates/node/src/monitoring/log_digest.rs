//! Rate limiting for per-group log messages.
//!
//! An event in a few groups deserves a line each. An event in thousands of groups at once, such as a restart or the
//! loss of a leader's store, would flood the log. A [`LogDigest`] allows the first lines of each period, and logs the
//! number of suppressed ones at its end.

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The number of lines allowed per period.
const LINES_MAX: u64 = 10;
const PERIOD: Duration = Duration::from_secs(60);

/// A rate limiter for one kind of log message. Declare it as a `static`.
#[derive(Debug)]
pub struct LogDigest {
    what: &'static str,
    period: Duration,
    /// The start of the current period, and its number of messages so far.
    state: Mutex<(Option<Instant>, u64)>,
}

impl LogDigest {
    /// Creates a rate limiter for one kind of log message. `what` is the text of the summary line that counts
    /// the suppressed messages.
    #[must_use]
    pub const fn new(what: &'static str) -> Self {
        Self::with_period(what, PERIOD)
    }

    const fn with_period(what: &'static str, period: Duration) -> Self {
        Self { what, period, state: Mutex::new((None, 0)) }
    }

    /// Counts an event against the current period's limit on log lines, and returns whether the caller should
    /// log it.
    #[must_use]
    pub fn should_log(&'static self) -> bool {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if state.0.is_none_or(|begun| now.duration_since(begun) >= self.period) {
            self.log_summary(&mut state);
            state.0 = Some(now);
        }
        state.1 += 1;
        if state.1 == LINES_MAX + 1 {
            let period = self.period;
            let end = move || {
                thread::sleep(period);
                let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
                // While this thread slept, another message may have started a new period and logged the old
                // period's summary.
                if state.0.is_some_and(|begun| begun.elapsed() >= period) {
                    self.log_summary(&mut state);
                    state.0 = None;
                }
            };
            // If the thread cannot be spawned, the summary is logged with the next period's first message.
            let _ = thread::Builder::new().name("log-digest".to_owned()).spawn(end);
        }
        state.1 <= LINES_MAX
    }

    fn log_summary(&self, state: &mut (Option<Instant>, u64)) {
        let lines = std::mem::take(&mut state.1);
        if lines > LINES_MAX {
            tracing::info!(more = lines - LINES_MAX, "{}", self.what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_lines_are_logged_and_the_rest_are_counted_once() {
        static DIGEST: LogDigest = LogDigest::with_period("something happened", Duration::from_millis(50));
        let logged = (0..10_000).filter(|_| DIGEST.should_log()).count() as u64;
        assert!((LINES_MAX..10_000).contains(&logged), "{logged}");
        // The timer thread ends the period and resets the count.
        while DIGEST.state.lock().expect("not poisoned").1 > 0 {
            thread::yield_now();
        }
        assert!(DIGEST.should_log());
    }
}
