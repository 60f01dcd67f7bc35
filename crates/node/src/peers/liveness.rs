//! Selects stores by their health.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_storage::internal::last_sync_micros;
use pontoon_transport::internal::peers;

use crate::node::Node;
use crate::peers::health::StoreHealth;

/// Returns the ids of the other stores whose health passes a test.
#[must_use]
pub fn peers_where(node: &Node, counts: impl Fn(&StoreHealth) -> bool) -> BTreeSet<u64> {
    let peers = peers(node.transport()).into_iter().filter(|store| counts(&node.health_of(*store)));
    peers.map(|store| store.0).collect()
}

/// Returns the ids of the other stores to which this one is connected.
#[must_use]
pub fn connected_peers(node: &Node) -> BTreeSet<u64> {
    peers_where(node, |health| !health.is_disconnected)
}

/// Returns the ids of this store and of all that can take a replica. Placement and changes of the
/// membership count on these.
#[must_use]
pub fn alive_stores(node: &Node) -> BTreeSet<u64> {
    let peers = peers(node.transport());
    let mut all: Vec<_> = peers.iter().map(|store| node.health_of(*store)).collect();
    // A disk whose syncs all take seconds has a short wait whenever one has just begun.
    let own = node.health_of(node.store());
    let last_sync = Duration::from_micros(last_sync_micros(node.log()));
    all.push(StoreHealth { disk_wait: own.disk_wait.max(last_sync), ..own });
    let alive = peers.iter().zip(&all).filter(|(_, health)| health.can_take_replica(&all));
    alive.map(|(store, _)| store.0).chain([node.store().0]).collect()
}
