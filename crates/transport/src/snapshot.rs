//! Snapshot transfer on a separate connection.
//!
//! A *large* snapshot is sent in segments, and resumes after a connection failure. A store receives one at a time.
//!
//! The time of a *small* snapshot, up to one segment, goes into the connection and the final sync, so a store receives
//! several at once. A small snapshot takes one gRPC call, has no transfer id, and starts over after a failure.

pub(crate) mod pacer;
pub(crate) mod receive;
pub(crate) mod resume;
pub(crate) mod send;
pub(crate) mod staging;

/// The most small snapshots that a store receives at once, and that it sends at once to one peer. Each takes a thread and
/// about 4 MiB of memory on the receiver.
pub(crate) const SMALL_SNAPSHOTS_MAX: usize = 8;
