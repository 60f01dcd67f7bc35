//! The leader's per-follower replication state.

mod by_replica;
pub(crate) mod inflights;
pub(crate) mod progress;
mod retransmit_timeout;

pub(crate) use by_replica::ByReplica;
pub(crate) use progress::{FollowerDoubt, Progress, SendState};
