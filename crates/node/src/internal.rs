//! Items for Pontoon's own crates. They are not offered to users, and may change in any release.

use pontoon_raft_core::types::StoreId;
use tokio::sync::watch;

use crate::meta::GroupRecord;
use crate::node::Node;

pub use pontoon_transport::internal::Contact;

pub use crate::dormant::Need;
pub use crate::elections::placement::{place_leaders, reported_leads, why_it_leads};
pub use crate::failure::crash_points::{CrashPoint, DriverStep, UnknownCrashPoint};
pub use crate::failure::{FailureTest, Failures, FailuresForbidden, Injection, UnknownFailureTest};
pub use crate::flow::FlowView;
pub use crate::meta::RegistryMachine;
pub use crate::monitoring::activity::ChangedGroups;
pub use crate::monitoring::lags::Lag;
pub use crate::monitoring::log_digest::LogDigest;
pub use crate::monitoring::rejections::overload_rejections;
pub use crate::node::oldest_version::finalize_oldest_version;
pub use crate::node::{Load, Opening};
pub use crate::peers::features::Lacking;
pub use crate::peers::health::{StoreHealth, test_disk};
pub use crate::peers::liveness::{alive_stores, connected_peers, peers_where};
pub use crate::peers::outages::report_outages;
pub use crate::peers::ranking::{Candidate, awaits_report, is_outdone, ranked_stores, until_reported};
pub use crate::peers::replicas::{Condition, ReplicaHealth};
pub use crate::repair::log_damage::{LogDamage, LogScrub};
pub use crate::store::Observer;
pub use crate::store::sample_query;
pub use crate::unknown_command::UnknownCommand;

/// The parts of a recovery from quorum loss that the server shares with the library.
pub mod recovery {
    pub use crate::recovery::directories::{
        DirectoryPlan, RecoveryError, ReplayedRegistry, Survivor, no_such_store,
    };
    pub use crate::recovery::running::{decision, forcing_write, is_due_in, left_in, outcome};
    pub use crate::recovery::*;

    /// Writes the registry's checkpoint, if it lacks an applied change.
    pub async fn checkpoint_registry(node: &crate::Node) {
        node.checkpoint_registry().await;
    }
}

/// Returns the current health of `store`, which may be the node's own.
#[must_use]
pub fn store_health(node: &Node, store: StoreId) -> StoreHealth {
    node.health_of(store)
}

/// Returns the current health of the replica of `group` on `store`, which may be the node's own.
#[must_use]
pub fn replica_health(node: &Node, group: &GroupRecord, store: StoreId) -> ReplicaHealth {
    node.replica_health(group, store)
}

/// Returns whether one of the node's replicas may be, or may soon be, worse off than another of its group. It costs one atomic
/// load, so the request path asks this before it compares replicas.
#[must_use]
pub fn is_alert(node: &Node) -> bool {
    node.alerts().is_raised()
}

/// Counts the elections that the node has won, other than the first of each group.
#[must_use]
pub fn elections_won(node: &Node) -> u64 {
    node.activity().elections_won.load(std::sync::atomic::Ordering::Relaxed)
}

/// Returns whether failure injection has stopped the node's RPC, so that it must not forward the calls to its replicas either.
#[must_use]
pub fn has_stopped_rpc(node: &Node) -> bool {
    node.failures().drops_all_messages()
}

/// Subscribes to the changes after which a replica on `store`, which may be the node's own, may be worse off than another.
#[must_use]
pub fn health_changes(node: &Node, store: StoreId) -> watch::Receiver<()> {
    let alerts = node.alerts();
    if store == node.store() { alerts.here.subscribe() } else { alerts.elsewhere.subscribe() }
}

/// Moves replicas: makes each group's Raft configuration match the registry.
pub mod mover {
    pub use crate::mover::*;
}

/// Removes the bytes of permanently deleted groups from this store's files, and tells which groups may still be in them.
pub mod purge {
    pub use crate::purge::*;
}

/// The reconciler: opens the replicas that the registry places on this store, and destroys those that it has removed.
pub mod reconcile {
    pub use crate::reconcile::*;
}
