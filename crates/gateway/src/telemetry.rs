//! Measurements of requests. `health/` exports them as metrics.
//!
//! | file | job |
//! |---|---|
//! | `telemetry/calls.rs` | counts calls by status code, and logs failed calls |
//! | `telemetry/clients.rs` | remembers refused clients |
//! | `telemetry/cpu.rs` | measures the wait for a CPU |
//! | `telemetry/outcomes.rs` | each keyspace's recent requests, latency and failures by cause |
//! | `telemetry/latency.rs` | latency histograms by method and work class |
//! | `telemetry/recent.rs` | statistics of the last minute |
//! | `telemetry/symptoms.rs` | slow and failed calls, pauses, and the state of the links |
//! | `telemetry/traces.rs` | request ids and trace export |
//! | `telemetry/units.rs` | the units of the admin API |

pub(crate) mod calls;
mod clients;
mod cpu;
pub(crate) mod latency;
pub(crate) mod outcomes;
pub mod recent;
pub(crate) mod symptoms;
pub(crate) mod traces;
mod units;
