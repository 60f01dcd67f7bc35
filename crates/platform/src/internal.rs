//! Items that serve Pontoon's own crates. They are not offered to users, and may change in any release.

#[cfg(feature = "os")]
pub mod disk;
#[cfg(feature = "os")]
mod os;
pub mod sharing;

#[cfg(feature = "os")]
pub use os::*;

/// Returns the [wall clock](crate::time::wall_clock) in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    let since = crate::time::wall_clock().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
