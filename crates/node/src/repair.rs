//! Detection of failed replicas, and recovery of a lost state, a lost log tail or a damaged log.

pub(crate) mod doubts;
pub(crate) mod failure_monitor;
pub(crate) mod log_damage;
mod log_entries;
pub(crate) mod lost_state;
pub(crate) mod state_fetch;
