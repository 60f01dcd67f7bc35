//! Recovery from the permanent loss of a quorum. The algorithm is in `pontoon_node::internal::recovery`.
//!
//! While the registry has a quorum, the running cluster recovers its other groups through the admin API. Otherwise
//! [`Plan::new`] reads the data directories of the stopped survivors, and [`Plan::apply`] writes the new configurations into
//! their Raft logs.

mod offline;
pub(crate) mod online;
mod summary;
pub(crate) mod survey;

pub use offline::Plan;
pub use summary::{GroupFate, GroupSummary, PlanSummary};

pub use crate::startup::stopped::Stopped;
