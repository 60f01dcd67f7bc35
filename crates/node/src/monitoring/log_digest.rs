//! Rate limiting for per-group log messages.
//!
//! An event in a few groups deserves a line each. An event in thousands of groups at once, such as a restart or the
//! loss of a leader's store, would flood the log. A [`LogDigest`] allows the first lines of each period, and logs the
//! number of suppressed ones at its end.

use std::thread;
use std::time::{Duration, Instant};

use pontoon_measure::log_limit::{Decision, LogLimit};

/// The number of lines allowed per period.
const LINES_MAX: u32 = 10;
const PERIOD: Duration = Duration::from_secs(60);

/// A rate limiter for one kind of log message. Declare it as a `static`.
#[derive(Debug)]
pub struct LogDigest {
    what: &'static str,
    period: Duration,
    limit: LogLimit,
}

impl LogDigest {
    /// Creates a rate limiter for one kind of log message. `what` is the text of the summary line that counts
    /// the suppressed messages.
    #[must_use]
    pub const fn new(what: &'static str) -> Self {
        Self::with_period(what, PERIOD)
    }

    const fn with_period(what: &'static str, period: Duration) -> Self {
        Self { what, period, limit: LogLimit::fixed(LINES_MAX, period) }
    }

    /// Counts an event against the current period's limit on log lines, and returns whether the caller should
    /// log it.
    #[must_use]
    pub fn should_log(&'static self) -> bool {
        match self.limit.decide(Instant::now()) {
            Decision::Log(suppressed) => {
                self.log_summary(suppressed);
                true
            }
            Decision::Suppress(1) => {
                let summarize = move || {
                    thread::sleep(self.period);
                    self.log_summary(self.limit.take_suppressed(Instant::now()));
                };
                // If the thread cannot be spawned, the summary is logged with the next period's first message.
                let _ = thread::Builder::new().name("log-digest".to_owned()).spawn(summarize);
                false
            }
            Decision::Suppress(_) => false,
        }
    }

    fn log_summary(&self, suppressed: u64) {
        if suppressed > 0 {
            tracing::info!(more = suppressed, "{}", self.what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_lines_are_logged_and_logging_resumes_in_the_next_period() {
        static DIGEST: LogDigest = LogDigest::with_period("something happened", Duration::from_millis(50));
        let logged = (0..10_000).filter(|_| DIGEST.should_log()).count();
        assert!((LINES_MAX as usize..10_000).contains(&logged), "{logged}");
        while !DIGEST.should_log() {
            thread::yield_now();
        }
    }
}
