//! The peer address book: decides at which address each other store is dialled.
//!
//! A store that changes its address announces it in its handshakes and through the registry. If all stores move at
//! once, no handshake succeeds and the registry has no quorum. The addresses in `--initial-cluster` then serve as a
//! fallback for a store that is unreachable at its registered address. The two addresses are tried alternately, because
//! the flag may be the outdated one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pontoon_node::Node;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{Registry, StoreRecord, StoreState};
use pontoon_transport::Direction;
use tokio::sync::watch;

use pontoon_common::{HostPort, NamedAddress};

/// The time for which an unreachable store is dialled at one of its two candidate addresses before the other
/// is tried. It covers several connection attempts with back-off.
const SWITCH_INTERVAL: Duration = Duration::from_secs(3);

/// Peer addresses from sources other than the registry, by store name.
#[derive(Debug)]
pub struct AddressBook {
    /// The peer addresses from `--dial`, by store name. They override all other sources.
    fixed: BTreeMap<String, String>,
    /// The peer addresses from `--initial-cluster`, by store name.
    given: BTreeMap<String, String>,
    /// The stores that are currently dialled at their `--initial-cluster` address.
    fallback: Mutex<BTreeSet<u64>>,
}

impl AddressBook {
    /// Creates the address book from `--dial` (`fixed`) and `--initial-cluster` (`given`).
    #[must_use]
    pub fn new(fixed: &BTreeMap<String, HostPort>, given: &[NamedAddress]) -> Self {
        let given = given.iter().filter(|store| !store.address.is_unspecified());
        Self {
            fixed: fixed.iter().map(|(name, address)| (name.clone(), address.to_string())).collect(),
            given: given.map(|store| (store.name.clone(), store.address.to_string())).collect(),
            fallback: Mutex::default(),
        }
    }

    /// Returns the address at which to dial `store`. `advertised` is the address that its running process advertises. That
    /// overrides the registry, which a moved store can update only once its peers reach it.
    pub fn of(&self, store: &StoreRecord, advertised: Option<&String>) -> String {
        let advertised = advertised.filter(|a| a.parse::<HostPort>().is_ok_and(|a| !a.is_unspecified()));
        let fallback = || {
            let on_fallback = self.fallback.lock().unwrap_or_else(PoisonError::into_inner);
            self.given.get(&store.name).filter(|_| on_fallback.contains(&store.store))
        };
        let known = self.fixed.get(&store.name).or(advertised).or_else(fallback);
        known.unwrap_or(&store.peer_address).clone()
    }

    /// Returns whether the store's registered peer address differs from its `--initial-cluster` address, and
    /// `--dial` does not override both.
    fn has_two_addresses(&self, store: &StoreRecord) -> bool {
        let given = self.given.get(&store.name);
        !self.fixed.contains_key(&store.name) && given.is_some_and(|given| *given != store.peer_address)
    }

    /// Switches between dialling the store at its registered address and at its `--initial-cluster` address.
    fn switch_address(&self, store: u64) {
        let mut on_fallback = self.fallback.lock().unwrap_or_else(PoisonError::into_inner);
        if !on_fallback.remove(&store) {
            on_fallback.insert(store);
        }
    }
}

/// Runs forever. Dials each unreachable store alternately at its registered address and at its
/// `--initial-cluster` address.
pub async fn alternate_addresses(
    node: Node,
    registry: watch::Receiver<Arc<Registry>>,
    advertised: watch::Receiver<BTreeMap<StoreId, String>>,
    address_book: Arc<AddressBook>,
) {
    loop {
        tokio::time::sleep(SWITCH_INTERVAL).await;
        let known = Arc::clone(&registry.borrow());
        let links = node.transport().links();
        let is_reached = |store: &StoreRecord| {
            links
                .iter()
                .any(|l| l.store.0 == store.store && l.direction == Direction::Outbound && l.connected)
        };
        for store in known.stores.values() {
            let is_peer = store.store != node.store().0
                && store.state() != StoreState::Reserved
                && !node.is_removed(store.id());
            let advertised = advertised.borrow().get(&store.id()).cloned();
            if is_peer && advertised.is_none() && address_book.has_two_addresses(store) && !is_reached(store)
            {
                address_book.switch_address(store.store);
                let address = address_book.of(store, None);
                tracing::info!(
                    name = store.name,
                    address,
                    "a store is unreachable: trying its other address"
                );
                node.transport().set_peer(store.id(), address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registered_and_configured_addresses_alternate_until_a_handshake() {
        let map = |name: &str, address: &str| BTreeMap::from([(name.to_owned(), address.to_owned())]);
        let known = AddressBook {
            fixed: map("n2", "fixed:1"),
            given: map("n1", "new:1"),
            fallback: Mutex::default(),
        };
        let store = |id, name: &str| StoreRecord {
            store: id,
            name: name.to_owned(),
            peer_address: "old:1".to_owned(),
            ..StoreRecord::default()
        };
        let (n1, n2, n3) = (store(1, "n1"), store(2, "n2"), store(3, "n3"));
        assert_eq!([&n1, &n2, &n3].map(|s| known.has_two_addresses(s)), [true, false, false]);
        assert_eq!([&n1, &n2, &n3].map(|s| known.of(s, None)), ["old:1", "fixed:1", "old:1"]);
        known.switch_address(1);
        assert_eq!(known.of(&n1, None), "new:1");
        known.switch_address(1);
        assert_eq!(known.of(&n1, None), "old:1");
        known.switch_address(1);
        assert_eq!(known.of(&n1, Some(&"said:1".to_owned())), "said:1");
        assert_eq!(known.of(&n1, Some(&"0.0.0.0:1".to_owned())), "new:1", "a wildcard address is ignored");
        assert_eq!(known.of(&n2, Some(&"said:1".to_owned())), "fixed:1");
    }
}
