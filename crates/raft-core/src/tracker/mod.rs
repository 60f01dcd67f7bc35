//! The leader's per-follower replication state.

mod by_replica;
pub(crate) mod inflights;
mod patience;
pub(crate) mod progress;

pub(crate) use by_replica::ByReplica;
pub(crate) use progress::{FollowerDoubt, Progress, SendState};
