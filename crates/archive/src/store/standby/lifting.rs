//! Decides whether the primary serves again after its fence was lifted, by `standby cancel` or `standby unfence`.

use std::time::Duration;

use pontoon_bucket::Bucket;
use pontoon_platform::time::Instant;

use crate::error::Error;
use crate::format::fence::Ownership;
use crate::format::heartbeat::{Heartbeat, HeartbeatReader};
use crate::now_ms;

/// The time within which a running primary that reaches the bucket has read a new record.
pub(super) const READ_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which `standby unfence` waits for the primary.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const UNCONFIRMED: &str =
    "the fence is lifted in the bucket, but the primary has not confirmed that it serves again";

/// Whether the primary may still apply a fence that the newest record, of this `age`, has lifted. One that is silent and has never
/// confirmed that fence reads the record before it serves, if it starts again.
pub(super) fn is_unconfirmed(ownership: &Ownership, age: Duration, heartbeat: Option<Heartbeat>) -> bool {
    let (record, heartbeat) = (ownership.current(), heartbeat.unwrap_or_default());
    match heartbeat.served_record {
        _ if record.last_fence == 0 => false,
        Some(served) if served >= ownership.number() => false,
        _ if age < READ_DELAY => true,
        Some(_) => heartbeat.fence > record.newest().unwrap_or(0) || !heartbeat.is_stale(now_ms()),
        None => false,
    }
}

/// Waits until the primary has applied the record that was just read or written.
pub(super) async fn until_confirmed(history: &Bucket, ownership: &Ownership) -> anyhow::Result<()> {
    let (begun, mut heartbeats) = (Instant::now(), HeartbeatReader::default());
    // The primary stops its heartbeats once it has confirmed the fence of all keyspaces. A fence's id is its time.
    let fenced_ms = Some(ownership.current().last_fence);
    while is_unconfirmed(ownership, begun.elapsed(), heartbeats.read(history, now_ms(), fenced_ms).await?) {
        if begun.elapsed() > CONFIRMATION_TIMEOUT {
            let advice = "make sure that its stores run and reach the bucket, and run this again";
            return Err(Error::Unavailable(format!("{UNCONFIRMED}; {advice}")).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
