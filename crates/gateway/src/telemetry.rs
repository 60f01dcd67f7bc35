//! Measurements of requests. `health/` exports them as metrics.
//!
//! | file | job |
//! |---|---|
//! | `telemetry/calls.rs` | counts calls by status code, and logs failed calls |
//! | `telemetry/latency.rs` | latency histograms by method and work class |
//! | `telemetry/recent.rs` | statistics of the last minute |
//! | `telemetry/traces.rs` | request ids and trace export |

pub(crate) mod calls;
pub(crate) mod latency;
pub mod recent;
pub(crate) mod traces;
