//! Crashes, partitions and wrong clocks, and the guarantees that hold under them.

mod clocks;
pub(crate) mod drivers;
mod failures;
mod lease_reads;
mod locks;
mod losses;
mod peer_calls;
mod restarts;
mod scenarios;
mod stale_registry;
mod steadiness;
mod timers;
mod watchers;
