//! The record of injected faults, from which the availability check knows which replicas are good.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::world::lock;
use tokio::time::Instant;

/// The faults that are in place. The injector keeps this record, so the check does not rely on what the stores report.
#[derive(Default)]
pub(crate) struct Impairments(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of faults of each store, or of all stores.
    active: BTreeMap<Option<StoreId>, usize>,
    ended: BTreeMap<Option<StoreId>, Instant>,
    /// The stores with damaged files, each with the only group that the damage concerns, if that is known.
    damaged: BTreeSet<(StoreId, Option<GroupId>)>,
}

/// Ends a fault's entry when it is dropped.
pub(crate) struct Impairment<'a>(&'a Impairments, Option<StoreId>);

impl Drop for Impairment<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.0);
        *state.active.entry(self.1).or_default() -= 1;
        state.ended.insert(self.1, Instant::now());
    }
}

impl Impairments {
    /// Records a fault of one store, or of all.
    pub(crate) fn begin(&self, store: Option<StoreId>) -> Impairment<'_> {
        *lock(&self.0).active.entry(store).or_default() += 1;
        Impairment(self, store)
    }

    /// Records damage to a store's replica of `group`, or to any of its replicas.
    pub(crate) fn damage(&self, store: StoreId, group: Option<GroupId>) {
        lock(&self.0).damaged.insert((store, group));
    }

    pub(crate) fn damaged_stores(&self) -> BTreeSet<StoreId> {
        lock(&self.0).damaged.iter().map(|(store, _)| *store).collect()
    }

    pub(crate) fn repaired(&self) {
        lock(&self.0).damaged.clear();
    }

    /// Whether a replica is undamaged, and its store has had no fault since `since`.
    pub(crate) fn is_good(&self, store: StoreId, group: GroupId, since: Instant) -> bool {
        let state = lock(&self.0);
        let is_calm = |of| {
            state.active.get(&of).is_none_or(|n| *n == 0)
                && state.ended.get(&of).is_none_or(|at| *at <= since)
        };
        is_calm(None)
            && is_calm(Some(store))
            && [None, Some(group)].iter().all(|of| !state.damaged.contains(&(store, *of)))
    }
}
