//! Publishes the status of a continuous backup or a standby that has not found its history in the bucket yet.

use std::pin::pin;
use std::time::Duration;

use pontoon_measure::works::Work;
use pontoon_platform::time::Instant;

/// If a request to the bucket takes longer than this, the status reports an error. The request's retries continue.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(15);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the error to report after [`STALLED_AFTER`].
pub(crate) fn stalled() -> String {
    format!("the bucket has not completed a request for more than {STALLED_AFTER:?}; retrying")
}

/// The attempts of a job to start. The job's lag is the time since the first one.
pub(crate) struct Startup<'a> {
    work: &'a Work,
    begun: Instant,
    has_failed: bool,
}

impl<'a> Startup<'a> {
    pub(crate) fn new(work: &'a Work) -> Self {
        Self { work, begun: Instant::now(), has_failed: false }
    }

    /// Runs `attempt`, and publishes the lag meanwhile. The bucket's client retries a request for minutes before it fails.
    pub(crate) async fn attempt<T>(&self, attempt: impl Future<Output = T>) -> T {
        let mut attempt = pin!(attempt);
        loop {
            if let Ok(result) = tokio::time::timeout(REPORT_INTERVAL, attempt.as_mut()).await {
                return result;
            }
            self.work.behind(self.begun.elapsed());
            if !self.has_failed && self.begun.elapsed() > STALLED_AFTER {
                self.work.trouble(&stalled());
            }
        }
    }

    /// Publishes why the last attempt has failed.
    pub(crate) fn fail(&mut self, why: &str) {
        self.has_failed = true;
        self.work.trouble(why);
        self.work.behind(self.begun.elapsed());
    }
}
