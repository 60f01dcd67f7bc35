//! The life cycle of this store's replicas.
//!
//! | file | job |
//! |---|---|
//! | `replicas/reconcile.rs` | reconciles this store with the registry |
//! | `replicas/keyspace_host.rs` | opens and destroys replicas in batches |
//! | `replicas/purges.rs` | removes deleted groups from the files, and reports what is pending |
//! | `replicas/directory.rs` | tracks which keyspaces and logs this store serves |
//! | `replicas/dormant.rs` | loads idle keyspaces lazily |
//! | `replicas/force.rs` | forces new configurations in a recovery from quorum loss |
//! | `replicas/reopen_backoff.rs` | delays the reopening of replicas that keep failing |
//! | `replicas/compare.rs` | detects diverged replicas by comparing state hashes |
//! | `replicas/repair.rs`, `replicas/swap.rs` | scrubs the store's data, and repairs damaged states |

pub(crate) mod compare;
pub(crate) mod directory;
pub mod dormant;
pub(crate) mod force;
pub(crate) mod keyspace_host;
pub(crate) mod purges;
pub(crate) mod reconcile;
pub(crate) mod reopen_backoff;
pub(crate) mod repair;
mod swap;
