//! Limits on the memory, CPU time and request rate that clients can take from a store.

pub(crate) mod low_priority;
pub(crate) mod shares;
