//! Recovery from the permanent loss of a quorum, on the data directories of stopped stores.
//!
//! [`Plan::new`] reads the survivors' directories and decides the fate of each group. [`Plan::apply`] writes the new
//! configurations into their Raft logs. The algorithm is in `pontoon_node::recovery`.

mod apply;
mod plan;

pub use plan::{GroupFate, GroupSummary, Plan, PlanSummary};

pub use crate::startup::stopped::Stopped;
