//! Snapshot transfer on a separate connection, which resumes after a connection failure.

mod pacer;
pub(crate) mod receive;
pub(crate) mod resume;
pub(crate) mod send;
pub(crate) mod staging;
