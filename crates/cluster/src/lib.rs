//! Cluster membership: adding, moving and removing stores and replicas.
//!
//! A store either bootstraps a cluster ([`data_dir`]) or joins one ([`ask_until_let_in`]). It then reconciles itself with the
//! registry ([`Reconciler`]): it dials peers, and opens and destroys replicas. Each group's leader changes the group's membership
//! to match the registry ([`Members`]), and leaders are balanced across the stores.
//!
//! Long-running tasks are returned as boxed futures, so they are compiled once in this crate and not in each caller.
//!
//! | file | job |
//! |---|---|
//! | `data_dir.rs` | initialises and opens a data directory, and marks that of a removed store |
//! | `join.rs`, `join/` | the client and server sides of a join |
//! | `registry.rs` | proposes registry changes to the meta group |
//! | `reconcile.rs`, `opening.rs`, `directory.rs` | reconciles this store with the registry; tracks the groups it serves |
//! | `dormant.rs` | lazy loading of idle keyspaces |
//! | `members.rs`, `move_pace.rs`, `survey.rs`, `spread.rs` | membership changes, their throttling, and leader balancing |
//! | `placement.rs`, `placement/` | zones, drains, lost stores and their replacement |
//! | `hosts.rs` | host name aliases, and the addresses in member lists |
//! | `compare.rs`, `compare/` | detects diverged replicas by comparing state hashes |
//! | `diagnosis.rs`, `diagnosis/` | derives problems from health reports |
//! | `vitals.rs`, `revive.rs` | fatal-error detection; back-off for reopening failed replicas |
//! | `recovery.rs`, `recovery/` | recovery from quorum loss, on the directories of stopped stores |
//! | `consensus.rs` | adapts the node to the consensus interface of the etcd services |
//! | `reach.rs`, `peers.rs` | finds healthy stores; calls them |
//! | `identity.rs`, `random.rs` | ids derived from `--initial-cluster`; random ids |
//! | `operator_token.rs` | operators' login tokens |
//! | `whereabouts.rs`, `dialable.rs` | the peer address book; this store's advertised addresses |
//! | `patience.rs` | retries start-up steps whose resources are not ready yet |
//! | `states.rs` | opens state-machine data, and fetches lost data from other stores |
//! | `shutdown.rs`, `restart.rs` | graceful shutdown; self-restart after a fatal error |
//! | `privacy.rs` | restricts file permissions to the owner |
//! | `address.rs`, `ids.rs` | parses addresses, names and ids |
//! | `error.rs` | maps errors to exit codes |

mod address;
mod compare;
mod consensus;
pub mod data_dir;
pub mod diagnosis;
mod dialable;
mod directory;
pub mod dormant;
mod error;
pub mod hosts;
pub mod identity;
mod ids;
mod join;
mod members;
mod move_pace;
mod opening;
mod operator_token;
mod patience;
mod peers;
pub mod placement;
pub mod privacy;
mod random;
mod reach;
mod reconcile;
pub mod recovery;
mod registry;
pub mod restart;
mod revive;
pub mod shutdown;
mod spread;
pub mod states;
mod survey;
pub mod vitals;
mod whereabouts;

pub use address::{ClientListener, Endpoint, HostPort, NamedAddress, keyspace_name, store_name};
pub use compare::{Comparer, ReplicasService};
pub use consensus::{NodeConsensus, Schemes};
pub use dialable::dialable;
pub use directory::KeyspaceDirectory;
pub use error::{UsageError, exit_code, one_line};
pub use ids::is_id;
pub use join::ask_with_token;
pub use join::{
    Granted, JoinAttempt, JoinAudit, JoinNote, MembershipService, Peer, ask_until_let_in, establish,
};
pub use members::{Members, is_settled, now_ms, observed};
pub use operator_token::OperatorToken;
pub use patience::{Patience, may_be_bound_later};
pub use random::{random_entry_id, random_id, random_u64};
pub use reach::{answers, leads, reached};
pub use reconcile::{Followed, Reconciler};
pub use registry::change_registry;
pub use revive::Revivals;
pub use whereabouts::{Whereabouts, seek};
