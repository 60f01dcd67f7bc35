//! Detection of failed replicas, and recovery of a lost state or a lost log tail.

pub(crate) mod doubts;
pub(crate) mod failure_monitor;
pub(crate) mod lost_state;
pub(crate) mod state_fetch;
