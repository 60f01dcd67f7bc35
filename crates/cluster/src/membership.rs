//! Adds and removes stores, moves replicas and balances leaders.
//!
//! | file | job |
//! |---|---|
//! | `membership/join.rs` | the client and server sides of a join |
//! | `membership/changes.rs` | removes and promotes stores on request, and waits until that holds |
//! | `membership/driver.rs` | runs the planner, the node's mover and the leader balancer |
//! | `membership/change_detector.rs` | tells the driver when leaders, members or stores have changed |
//! | `membership/purge.rs` | decides when the grace period of a deleted group has ended |

pub(crate) mod change_detector;
pub(crate) mod changes;
pub(crate) mod driver;
pub(crate) mod join;
pub(crate) mod purge;
