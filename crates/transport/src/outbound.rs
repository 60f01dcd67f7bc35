//! The dialling side of peer connections: connecting, reconnecting, and building frames from the send queue.

pub(crate) mod dial;
pub(crate) mod frame_builder;
pub(crate) mod lane;
pub(crate) mod lane_task;
pub(crate) mod names;
pub(crate) mod socket;
