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
//! | `net/` | addresses, host names, peer liveness and calls between stores |
//! | `membership/` | joins, membership changes and leader balancing |
//! | `replicas/` | opens, reopens, compares, repairs and destroys this store's replicas |
//! | `placement/` | zones, drains, lost stores and their replacement |
//! | `maintenance/` | decides whether a store may stop, and grants the permit |
//! | `diagnosis/` | derives problems from health reports |
//! | `recovery/` | recovery from quorum loss, in a running cluster or on the directories of stopped stores |
//! | `access.rs` | puts changes of access into force |
//! | `upgrade.rs` | finalizes an upgrade |
//! | `consensus.rs` | adapts the node to the consensus interface of the etcd services |
//! | `registry.rs` | proposes registry changes to the meta group |
//! | `restorable.rs` | derives the restorable time from the stores' confirmed uploads |
//! | `operator_token.rs` | operators' login tokens |
//! | `ids.rs`, `random.rs` | matches the ids that users type; generates random ids |
//! | `work_kind.rs` | the kinds of operations in progress |
//! | `process/` | the binary's version, exit codes, and the escaping of text for terminals |

mod access;
mod consensus;
pub mod diagnosis;
mod handle;
mod ids;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod maintenance;
mod membership;
mod net;
mod operator_token;
pub mod placement;
mod process;
mod random;
pub mod recovery;
mod registry;
mod replicas;
mod restorable;
#[doc(hidden)]
pub mod runtime;
mod startup;
mod supervision;
mod timeline;
#[doc(hidden)]
pub mod upgrade;
mod work_kind;

pub use consensus::{NodeConsensus, Schemes};
pub use handle::{Components, StoreHandle};
pub use ids::is_id;
pub use membership::driver::{Members, is_settled, observed};
pub use membership::join::request_join_with_token;
pub use membership::join::{
    Granted, JoinAttempt, JoinAudit, JoinNote, JoinRules, MembershipService, Peer, UnannouncedJoins,
    establish, request_join,
};
pub use net::address::{ClientListener, Endpoint, HostPort, NamedAddress, keyspace_name, store_name};
pub use net::address_book::{AddressBook, alternate_addresses};
pub use net::advertise::advertised_address;
pub use net::hosts;
pub use operator_token::OperatorToken;
#[doc(inline)]
pub use pontoon_platform::internal::now_ms;
pub use process::build_info::BuildInfo;
pub use process::error::{UsageError, exit_code, one_line};
pub use process::escape::{escape_unprintable, is_unprintable};
pub use random::{random_entry_id, random_id, random_u64};
pub use registry::{change_registry, change_restores};
pub use replicas::compare::ReplicasService;
pub use replicas::directory::KeyspaceDirectory;
pub use replicas::dormant;
pub use replicas::reconcile::{Followed, Reconciler};
pub use replicas::reopen_backoff::ReopenBackoff;
#[doc(hidden)]
pub use replicas::repair::Repairer;
pub use startup::lost_log;
pub use startup::retry::{StartupRetry, is_transient_bind_error};
pub use startup::{data_dir, identity, privacy, states};
pub use supervision::{fatal_errors, restart, shutdown, systemd};
