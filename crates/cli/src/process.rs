//! The standard streams and the log of the `pontoon` process. Commands and the server share them.

pub mod outlet;
pub mod telemetry;
