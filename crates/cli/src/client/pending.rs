//! Waits for a change that a store reports as pending, and shows what it is waiting for.

use std::time::{Duration, Instant};

use pontoon_proto::metadata::{DELETED_ID, PENDING, PENDING_ACCESS};
use tonic::{Code, Status};

use crate::Global;
use crate::output::note;

/// The longest wait of a command that has no `--wait`.
pub(crate) const WAIT_DEFAULT: Duration = Duration::from_secs(600);
/// The pause before a call is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A command gives up once a change of access has made no progress for this many times `--timeout`, or for [`STALL_MAX`]. Other
/// changes copy replicas, which may take long without a sign of progress.
const TIMEOUTS_MAX: u32 = 3;
const STALL_MAX: Duration = Duration::from_secs(20);

/// A change is recorded, and the cluster will complete it. Holds the store's description.
#[derive(Debug)]
pub(crate) struct Pending(String);

impl std::fmt::Display for Pending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Pending {}

/// Returns the time for which a store may wait for a pending change. The rest of the timeout is for the change itself.
pub(crate) fn wait_of_store(global: &Global) -> Duration {
    (global.timeout / 5 * 2).min(global.pending_wait.unwrap_or(WAIT_DEFAULT))
}

/// Repeats a call while its change is pending, and returns the first other result.
///
/// # Errors
/// The change takes too long or makes no progress, or has taken away the credential with which the call could be repeated.
pub(crate) async fn until_settled<T>(
    global: &Global,
    call: impl AsyncFn() -> Result<T, Status>,
) -> Result<Result<T, Status>, Pending> {
    let mut last: Option<(String, Instant)> = None;
    let (started, stall_max) = (Instant::now(), STALL_MAX.min(global.timeout.saturating_mul(TIMEOUTS_MAX)));
    loop {
        match (call().await, &last) {
            (Err(status), _) if status.metadata().contains_key(PENDING) => {
                let text = status.message().trim_start_matches("pontoon: ");
                if started.elapsed() >= global.pending_wait.unwrap_or(WAIT_DEFAULT) {
                    return Err(Pending(text.to_owned()));
                }
                let is_access = status.metadata().get(PENDING).is_some_and(|kind| kind == PENDING_ACCESS);
                let (message, since) = last.get_or_insert_with(|| (String::new(), Instant::now()));
                if message != text {
                    (*message, *since) = (text.to_owned(), Instant::now());
                    note(&format!(
                        "waiting: {}",
                        message.split_once(". ").map_or(&message[..], |(what, _)| what)
                    ));
                } else if is_access && since.elapsed() >= stall_max {
                    return Err(Pending(message.clone()));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            (Err(status), Some((message, _)))
                if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) =>
            {
                return Err(Pending(message.clone()));
            }
            (result, _) => return Ok(result),
        }
    }
}

/// Returns the id with which the deletion of a missing group can be completed, if an earlier command has left it unfinished.
pub(crate) fn deleted_id(status: &Status) -> Option<u64> {
    status.metadata().get(DELETED_ID)?.to_str().ok()?.parse().ok()
}
