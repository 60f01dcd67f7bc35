//! Items that only Pontoon's own crates use. They are not offered to users, and may change in any release.

mod failover;

pub use failover::Failover;
