//! The units of the admin API.

use std::time::Duration;

/// Converts a duration to milliseconds, the admin API's unit.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
