//! Decides whether this store's clients would be better off at other stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_node::Node;
use pontoon_node::internal::{Contact, StoreHealth, store_health};
use pontoon_registry::Registry;

use crate::placement::readiness::has_available_group;

/// Clients stay while the store's disk has stalled for up to this long, because reconnecting costs them more than the wait.
const DISK_WAIT_MAX: Duration = Duration::from_secs(2);

/// The reason why this store cannot serve its clients, while other stores can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// The store's disk hangs, and stores with better disks have a quorum.
    #[error("the store's disk hangs, and those of other stores do not")]
    Disk,
    /// The store reaches no quorum of any keyspace, and the stores that it cannot reach may have one.
    #[error("the store is cut off from the other stores")]
    Isolated,
}

/// Returns why this store's clients should use other stores, if they should.
#[must_use]
pub fn unfitness(node: &Node, registry: &Registry) -> Option<Unfit> {
    let peers = registry.stores.values().filter(|record| record.id() != node.store());
    let peers = peers.map(|record| (record.store, store_health(node, record.id()))).collect();
    decide(registry, node.store().0, store_health(node, node.store()).disk_wait, &peers)
}

fn decide(
    registry: &Registry,
    own: u64,
    disk_wait: Duration,
    peers: &BTreeMap<u64, StoreHealth>,
) -> Option<Unfit> {
    let select = |counts: &dyn Fn(&StoreHealth) -> bool| -> BTreeSet<u64> {
        peers.iter().filter(|(_, health)| counts(health)).map(|(store, _)| *store).collect()
    };
    if disk_wait > DISK_WAIT_MAX
        && has_available_group(registry, &select(&|it| it.has_better_disk_than(disk_wait)))
    {
        return Some(Unfit::Disk);
    }
    if peers.values().all(|health| health.contact != Contact::Silent) {
        return None;
    }
    let mut reached = select(&StoreHealth::is_responsive);
    reached.insert(own);
    let is_isolated = !has_available_group(registry, &reached)
        && has_available_group(registry, &select(&|it| it.contact != Contact::Stopped));
    is_isolated.then_some(Unfit::Isolated)
}

#[cfg(test)]
mod tests {
    use pontoon_registry::StoreRecord;

    use super::*;

    #[test]
    fn a_store_is_unfit_only_if_other_stores_may_be_better_off() {
        let registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let sound = StoreHealth::default();
        let stalled = StoreHealth { disk_wait: Duration::from_secs(4), ..sound };
        let [silent, stopped] =
            [Contact::Silent, Contact::Stopped].map(|contact| StoreHealth { contact, ..sound });
        for (own_wait_ms, peers, expected) in [
            (0, [sound, sound], None),
            (1500, [sound, sound], None),
            (5000, [sound, sound], Some(Unfit::Disk)),
            (5000, [stalled, stalled], None),
            (5000, [sound, stopped], None),
            (0, [silent, silent], Some(Unfit::Isolated)),
            (0, [sound, silent], None),
            (0, [stopped, silent], None),
            (0, [stopped, stopped], None),
        ] {
            let (wait, by_store) = (Duration::from_millis(own_wait_ms), (2..).zip(peers).collect());
            assert_eq!(decide(&registry, 1, wait, &by_store), expected, "{own_wait_ms} ms, {peers:?}");
        }
    }
}
