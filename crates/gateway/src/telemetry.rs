//! Measurements of requests. `health/` exports them as metrics.
//!
//! | file | job |
//! |---|---|
//! | `telemetry/calls.rs` | counts calls by status code, and logs failed calls |
//! | `telemetry/causes.rs` | derives the cause of a failure from its status |
//! | `telemetry/outcomes.rs` | each keyspace's recent requests, latency and failures by cause |
//! | `telemetry/latency.rs` | latency histograms by method and work class |
//! | `telemetry/recent.rs` | statistics of the last minute |
//! | `telemetry/traces.rs` | request ids and trace export |

pub(crate) mod calls;
pub(crate) mod causes;
pub(crate) mod latency;
pub(crate) mod outcomes;
pub mod recent;
pub(crate) mod traces;
