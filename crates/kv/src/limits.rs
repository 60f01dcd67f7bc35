//! Limits on the memory, CPU time and request rate that clients can take from a store. `mvcc/state/limits.rs` applies
//! the rate limits and quotas of a single keyspace.

pub(crate) mod demand;
pub(crate) mod hashing;
pub(crate) mod low_priority;
pub(crate) mod responses;
pub(crate) mod shares;
pub(crate) mod slow_watcher;
pub(crate) mod stats;
pub(crate) mod token_bucket;
