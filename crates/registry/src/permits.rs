//! Maintenance permits: the record that a store may stop.
//!
//! `pontoon_cluster::maintenance` decides whether to grant one. The registry only orders the decisions: it refuses a grant
//! that overlooked another permit. A permit ends when its store starts again or is removed, or when it is released. It
//! expires by a release too, so applying commands needs no clock.
//!
//! These commands need no [cluster version](super::ClusterVersion), because the upgrade itself uses them. Release 0.2.0 skips
//! them, and the result of no other command depends on a permit.

use super::commands::MetaReply;
use super::control::{ControlCommand, Grant, Permit, Step};
use super::records::Registry;

impl ControlCommand {
    /// Grants or renews a store's permit, unless `decided_on` lacks a permit that the registry has by then.
    #[must_use]
    pub fn grant(store: u64, permit: Permit, decided_on: &Registry) -> Self {
        let considered = decided_on.permits().map(|(_, permit)| permit.id).collect();
        Self { step: Some(Step::Grant(Grant { store, permit, considered })) }
    }

    /// Ends a permit.
    #[must_use]
    pub fn release(permit: &Permit) -> Self {
        Self { step: Some(Step::Release(permit.id)) }
    }
}

impl Registry {
    /// Returns the maintenance permits, each with its store.
    pub fn permits(&self) -> impl Iterator<Item = (u64, &Permit)> {
        self.groups.control.permits.iter().map(|(store, permit)| (*store, permit))
    }

    /// Returns a store's maintenance permit.
    #[must_use]
    pub fn permit(&self, store: u64) -> Option<&Permit> {
        self.groups.control.permits.get(&store)
    }

    pub(super) fn grant(&mut self, Grant { store, permit, considered }: Grant) -> MetaReply {
        let Some(record) = self.stores.get(&store).filter(|record| !record.goes()) else {
            return MetaReply::missing(format!(
                "the store {store:016x} is being removed, or is not a member"
            ));
        };
        let is_overlooked = |other: &Permit| other.id != permit.id && !considered.contains(&other.id);
        if record.start > permit.start || self.permits().any(|(_, other)| is_overlooked(other)) {
            return MetaReply::exists(
                "the store has restarted or another permit was granted meanwhile; retry",
            );
        }
        self.groups.control.permits.insert(store, permit);
        MetaReply { store, ..MetaReply::default() }
    }

    pub(super) fn release(&mut self, id: u64) -> MetaReply {
        self.groups.control.permits.retain(|_, permit| permit.id != id);
        MetaReply::default()
    }

    /// Ends the permits of stores that have started again, or that are no longer members.
    pub(super) fn end_used_permits(&mut self) {
        let stores = &self.stores;
        self.groups.control.permits.retain(|store, permit| {
            stores.get(store).is_some_and(|record| record.start <= permit.start && !record.goes())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::MetaCommand;
    use super::super::commands::meta_command::{Change, RemoveStore};
    use super::super::records::StoreRecord;
    use super::*;

    fn store(store: u64, start: u64) -> StoreRecord {
        StoreRecord { store, lineage: store, start, ..StoreRecord::default() }
    }

    fn grant(store: u64, id: u64, decided_on: &Registry) -> bytes::Bytes {
        let permit = Permit { id, start: decided_on.stores[&store].start, ..Permit::default() };
        ControlCommand::grant(store, permit, decided_on).to_bytes()
    }

    fn permitted(registry: &Registry) -> Vec<u64> {
        registry.permits().map(|(store, _)| store).collect()
    }

    #[test]
    fn only_the_first_of_two_concurrent_decisions_counts() {
        let mut registry = Registry::bootstrap((1..=3).map(|id| store(id, 1)));
        let [first, second, twin] = [(1, 11), (2, 12), (1, 13)].map(|(to, id)| grant(to, id, &registry));
        assert!(registry.apply(&first).is_done());
        assert!(registry.apply(&second).exists && registry.apply(&twin).exists);
        assert!(registry.apply(&first).is_done(), "a retry succeeds");
        assert_eq!(permitted(&registry), [1]);

        let expiry = ControlCommand::release(registry.permit(1).expect("granted")).to_bytes();
        assert!(registry.apply(&grant(1, 14, &registry)).is_done());
        registry.apply(&expiry);
        assert_eq!(permitted(&registry), [1], "a late expiry does not end the renewed permit");
        registry.apply(&ControlCommand::release(registry.permit(1).expect("renewed")).to_bytes());
        assert_eq!(permitted(&registry), [0; 0]);
    }

    #[test]
    fn a_permit_ends_when_its_store_starts_again_or_is_removed() {
        let mut registry = Registry::bootstrap((1..=5).map(|id| store(id, 1)));
        let late = grant(1, 10, &registry);
        for id in [1, 2] {
            assert!(registry.apply(&grant(id, id, &registry)).is_done());
        }
        let mut apply = |change| {
            assert!(registry.apply(&MetaCommand { change: Some(change) }.to_bytes()).is_done());
            permitted(&registry)
        };
        assert_eq!(apply(Change::AnnounceStore(store(1, 1))), [1, 2], "the same process");
        assert_eq!(apply(Change::AnnounceStore(store(1, 2))), [2]);
        assert_eq!(apply(Change::RemoveStore(RemoveStore { store: 2, kick: true })), [0; 0]);
        assert!(registry.apply(&late).exists, "the decision was about the previous process");
    }
}
