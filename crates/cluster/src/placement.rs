//! The runtime side of placement and self-healing. The planner itself is pure: `pontoon_registry::plan_rebuilding`.
//!
//! | file | job |
//! |---|---|
//! | `placement/site.rs` | reports this store's zone, free space and heaviest groups to the registry |
//! | `placement/downtime.rs` | decides which stores count as lost, and which may be replaced |
//! | `placement/catch_up.rs` | delays readiness until this store's replicas have caught up |
//! | `placement/readiness.rs` | decides whether a store can serve, and which store waits for a rebuild |
//! | `placement/fitness.rs` | decides whether this store's clients would be better off at other stores |
//! | `placement/rejoin.rs` | turns an empty directory that the cluster refuses into one that joins |

mod catch_up;
mod downtime;
pub(crate) mod fitness;
mod readiness;
pub mod rejoin;
mod site;

pub use catch_up::{CatchUp, forwards_probed_calls, probed_group};
pub use downtime::Downtime;
pub use site::SiteReporter;
