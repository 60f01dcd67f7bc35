//! Items that serve Pontoon's own crates. They are not offered to users, and may change in any release.

#[cfg(feature = "os")]
mod os;
pub mod sharing;

#[cfg(feature = "os")]
pub use os::*;
