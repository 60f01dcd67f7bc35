//! Cluster membership: adding, moving and removing stores and replicas.
//!
//! A store either bootstraps a cluster ([`data_dir`]) or joins one ([`request_join`]). It then reconciles itself with the
//! registry ([`Reconciler`]): it dials peers, and opens and destroys replicas. Each group's leader changes the group's membership
//! to match the registry ([`Members`]), and leaders are balanced across the stores.
//!
//! Long-running tasks are returned as boxed futures, so they are compiled once in this crate and not in each caller.
//!
//! | module | job |
//! |---|---|
//! | `runtime/` | opens, starts and stops a store; the server and the simulation both run it |
//! | `handle.rs` | the handle through which services and tasks reach the store's components |
//! | `startup/` | data directories, static bootstrap, and retries during start-up |
//! | `supervision/` | fatal-error detection, self-restart and graceful shutdown |
//! | `net/` | advertised addresses, host names and calls between stores |
//! | `membership/` | joins, membership changes and leader balancing |
//! | `replicas/` | opens, reopens, compares, repairs and destroys this store's replicas |
//! | `placement/` | zones, drains, lost stores and their replacement |
//! | `maintenance/` | decides whether a store may stop, and grants the permit |
//! | `recovery/` | recovery from quorum loss, in a running cluster or on the directories of stopped stores |
//! | `access.rs` | puts changes of access into force |
//! | `upgrade.rs` | finalizes an upgrade |
//! | `consensus.rs` | adapts the node to the consensus interface of the etcd services |
//! | `registry.rs` | proposes registry changes to the meta group |

mod access;
mod consensus;
mod handle;
pub mod maintenance;
mod membership;
mod net;
pub mod placement;
pub mod recovery;
mod registry;
mod replicas;
pub mod runtime;
mod startup;
mod supervision;
pub mod upgrade;

pub use consensus::{NodeConsensus, Schemes};
pub use handle::{Components, StoreHandle};
pub use membership::changes::{RemovalError, begin_removal, removal_wait, wait_until};
pub use membership::driver::{Members, is_settled, observed};
pub use membership::join::request_join_with_token;
pub use membership::join::{
    Granted, JoinAttempt, JoinAudit, JoinNote, JoinRules, MembershipService, Peer, UnannouncedJoins,
    establish, request_join,
};
pub use net::address_book::{AddressBook, alternate_addresses};
pub use net::advertise::advertised_address;
pub use net::hosts;
pub use placement::fitness::{Unfit, unfitness};
pub use placement::rejoin::begin_through as begin_rejoin_through;
pub use recovery::online::{begin_recovery, plan_recovery};
pub use registry::{catch_up, change_access, change_batch, change_control, record_positions};
pub use registry::{change_registry, change_restores};
pub use replicas::compare::ReplicasService;
pub use replicas::directory::KeyspaceDirectory;
pub use replicas::dormant;
pub use replicas::purges::local_purges;
pub use replicas::reconcile::{Followed, Reconciler};
pub use replicas::reopen_backoff::ReopenBackoff;
pub use replicas::repair::Repairer;
pub use startup::losses::{Loss, Verdict};
pub use startup::lost_log;
pub use startup::retry::{StartupRetry, is_transient_bind_error};
pub use startup::stopped::verdict;
pub use startup::{data_dir, identity, privacy, states};
pub use supervision::starts::{Running, Starts};
pub use supervision::{fatal_errors, restart, shutdown, systemd};
