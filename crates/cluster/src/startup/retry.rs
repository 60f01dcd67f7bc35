//! Retries start-up steps whose resources may not be ready yet: an unassigned IP address, an unresolved name, an
//! unmounted disk, the lock of an exiting process, or a certificate that is being renewed. If the timeout expires, the
//! process exits with code 1 so that its supervisor restarts it. Code 2 is for errors that need an operator.

use std::fmt::Display;
use std::io;
use std::time::Duration;

use tokio::time::Instant;

/// Total timeout of all waits during one start. After that, the supervisor retries.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The deadline that all waits of one start share.
#[derive(Clone, Copy, Debug)]
pub struct StartupRetry {
    until: Instant,
}

impl StartupRetry {
    /// Starts the timeout that all retried start-up steps share.
    #[expect(clippy::new_without_default, reason = "it depends on when it is made")]
    pub fn new() -> Self {
        Self { until: Instant::now() + TIMEOUT }
    }

    /// Retries `attempt` until it succeeds, `is_transient` says that its error is not transient, or the deadline expires.
    ///
    /// # Errors
    /// Returns the error of the last attempt.
    pub async fn wait<T, E: Display>(
        self,
        mut attempt: impl AsyncFnMut() -> Result<T, E>,
        is_transient: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let mut is_logged = false;
        loop {
            match attempt().await {
                Err(error) if is_transient(&error) && Instant::now() < self.until => {
                    if !is_logged {
                        tracing::warn!(%error, "a start-up step is not yet possible; retrying for up to {TIMEOUT:?}");
                        is_logged = true;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                end => return end,
            }
        }
    }
}

/// Returns whether a bind error may be transient: the address is in use, not yet assigned, or not yet resolvable.
pub fn is_transient_bind_error(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    !matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transient_error_is_retried() {
        let mut tries = 0;
        let comes = async || {
            tries += 1;
            if tries < 5 { Err("not there") } else { Ok(tries) }
        };
        assert_eq!(StartupRetry::new().wait(comes, |_| true).await, Ok(5));
    }

    /// A DNS label has at most 63 characters, so this lookup fails without querying a server.
    #[tokio::test]
    async fn a_name_that_is_not_resolved_is_waited_for() {
        let error = tokio::net::TcpListener::bind((format!("{}.invalid", "x".repeat(64)), 1)).await;
        assert!(is_transient_bind_error(&error.expect_err("no such name")));
        assert!(!is_transient_bind_error(&io::ErrorKind::PermissionDenied.into()));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_end_at_the_timeout_or_at_a_permanent_error() {
        let begin = Instant::now();
        let never = async || Err::<(), _>("not there");
        assert_eq!(StartupRetry::new().wait(never, |_| false).await, Err("not there"));
        assert_eq!(begin.elapsed(), Duration::ZERO);
        assert_eq!(StartupRetry::new().wait(never, |_| true).await, Err("not there"));
        assert!((TIMEOUT..2 * TIMEOUT).contains(&begin.elapsed()));
    }
}
