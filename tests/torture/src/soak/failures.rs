//! Tracks how long a client's requests have been failing.

use std::time::Duration;

/// `status` and `explain` must know of failures that have lasted this long.
pub(super) const DIAGNOSED_AFTER: Duration = Duration::from_secs(10);
/// Failures have ended once a request that began this long after the last one succeeds. A rate limit lets some requests pass.
const RECOVERED_AFTER: Duration = Duration::from_secs(2);

/// The ongoing failures of a client's requests. Times count from any fixed instant.
#[derive(Clone, Debug)]
pub(super) struct Failures {
    /// The start of the first failed request, and the end of the last.
    pub(super) first: Duration,
    pub(super) last: Duration,
    /// The last error.
    pub(super) error: String,
}

impl Failures {
    /// Updates `failures` with the result of a request that lasted from `start` to `end`.
    pub(super) fn record(failures: &mut Option<Self>, start: Duration, end: Duration, error: Option<&str>) {
        match error {
            Some(error) => {
                let first = failures.as_ref().map_or(start, |failures| failures.first);
                *failures = Some(Self { first, last: end, error: error.to_owned() });
            }
            None => _ = failures.take_if(|failures| start > failures.last + RECOVERED_AFTER),
        }
    }

    /// Whether requests have failed for [`DIAGNOSED_AFTER`].
    pub(super) fn is_due(&self) -> bool {
        self.last >= self.first + DIAGNOSED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_last_until_requests_have_succeeded_for_a_while() {
        let mut failures = None;
        let mut record = |second, error| {
            let at = Duration::from_secs(second);
            Failures::record(&mut failures, at, at, error);
            failures.as_ref().map(Failures::is_due)
        };
        assert_eq!(
            [record(0, Some("no")), record(1, None), record(10, Some("no"))],
            [false, false, true].map(Some)
        );
        assert_eq!([record(13, None), record(14, Some("no"))], [None, Some(false)]);
    }
}
