//! Calls that wait until their change holds: the time that they have, and their error when it is over.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use pontoon_proto::metadata::{PENDING, WAIT_MS};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

/// The header with a call's timeout.
pub const TIMEOUT: &str = "grpc-timeout";
/// The value of [`PENDING`] for a change that may take long without a sign of progress, such as the copy of a replica.
const PENDING_WORK: &str = "work";
/// The wait of a call without a timeout.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// The longest wait. A change keeps waiting after its caller has disconnected.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// A wait ends this long before the call's timeout, so that the caller gets the reason. A short call has a tenth of its time.
const MARGIN_MAX: Duration = Duration::from_millis(500);

/// Parses `grpc-timeout` and subtracts a margin. tonic has its own timer for the same header, which reports CANCELLED; ours must
/// fire first.
#[must_use]
pub fn time_left(timeout: &HeaderValue) -> Option<Duration> {
    let text = timeout.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    let limit = match unit {
        "H" => Duration::from_secs(n * 3600),
        "M" => Duration::from_secs(n * 60),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    };
    Some(limit - (limit / 10).min(Duration::from_millis(20)))
}

/// Returns the wait that a caller has asked for, which then repeats the call by itself.
#[must_use]
pub fn asked_wait(headers: &HeaderMap) -> Option<Duration> {
    headers.get(WAIT_MS)?.to_str().ok()?.parse().ok().map(Duration::from_millis)
}

/// Returns the time until which a call that has just arrived may wait for its change.
pub fn deadline<T>(request: &Request<T>) -> Instant {
    let headers = request.metadata().as_ref();
    let left = || headers.get(TIMEOUT).and_then(time_left).map(|left| left - (left / 10).min(MARGIN_MAX));
    Instant::now() + asked_wait(headers).or_else(left).unwrap_or(WAIT_DEFAULT).min(WAIT_MAX)
}

/// Returns the error of a call whose change is recorded, but does not hold yet.
#[must_use]
pub fn status(reason: &dyn std::fmt::Display) -> Status {
    let mut status = Status::unavailable(format!(
        "pontoon: not complete yet: {reason}. The change continues; retry to wait for it"
    ));
    status.metadata_mut().insert(PENDING, MetadataValue::from_static(PENDING_WORK));
    status
}
