//! Adds and removes stores, moves replicas and balances leaders.
//!
//! | file | job |
//! |---|---|
//! | `membership/join.rs` | the client and server sides of a join |
//! | `membership/driver.rs` | changes each group's Raft configuration to match the registry |
//! | `membership/change_detector.rs` | tells the driver when leaders, members or stores have changed |
//! | `membership/move_throttle.rs` | slows down moves that raise client latency |
//! | `membership/leader_balance.rs` | evens out the number of groups that each store leads |

pub(crate) mod change_detector;
pub(crate) mod driver;
pub(crate) mod join;
pub(crate) mod leader_balance;
pub(crate) mod move_throttle;
