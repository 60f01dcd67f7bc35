//! The node's side of its connections to other stores.

pub(crate) mod callers;
pub(crate) mod features;
pub(crate) mod health;
pub(crate) mod inbound;
pub(crate) mod link_timers;
pub(crate) mod liveness;
pub(crate) mod origins;
pub(crate) mod outages;
pub(crate) mod ranking;
pub(crate) mod replicas;
pub(crate) mod suspects;
