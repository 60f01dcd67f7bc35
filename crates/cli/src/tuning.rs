//! Commands that tune or debug a running store or group.

pub(crate) mod backlog;
pub(crate) mod failpoint;
pub(crate) mod flow;
pub(crate) mod leadership;
pub(crate) mod log_level;
pub(crate) mod memory;
