//! Maintenance permits: whether a store may stop, and the grant and expiry of the permit to stop it.
//!
//! | file | job |
//! |---|---|
//! | `maintenance/report.rs` | the facts that each store contributes to the decision |
//! | `maintenance/decision.rs` | the decision, a pure function of the registry and those facts |
//! | `maintenance/permits.rs` | records a decision in the registry, and lets the record expire |

mod decision;
mod permits;
mod report;

pub use decision::{Stop, Verdict, check_stop};
pub(crate) use permits::expire_permits;
pub use permits::{PermitRequest, acquire_permit, release_permit};
pub use report::report;
