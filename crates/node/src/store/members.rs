//! The background tasks of a managed store that keep its peers up to date, and run the planner and the mover.
//!
//! After a restart, the registry is replayed from its last checkpoint, so it can be older than what this store has
//! already done. Start counters only grow, which keeps an old version from undoing anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::task::in_order;
use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal::require_release;
use tokio::time::Instant;

use super::address::{host, is_loopback};
use super::blocking::blocking;
use super::error::StoreError;
use super::managed::{Managed, replacement_of};
use super::recover::is_lost;
use super::wire::Roster;
use crate::error::describe;
use crate::meta::meta_command::{Change, MoveReplica, RemoveStore, Step};
use crate::meta::{
    GroupRecord, Observed, Registry, ReplicaRecord, ReplicaState, StoreRecord, StoreState, plan,
};
use crate::mover::{Mover, StepThrottle, change_registry, has_more_members, is_busy};
use crate::reconcile::follow_removed_stores;

/// The polling interval while nothing changes, and the delay before a failed step is retried.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the next registry changes: the removal of a store whose replacement has joined, or else the planner's steps.
pub(super) fn next_steps(registry: &Registry, observed: &Observed) -> Vec<Change> {
    let is_replaced = |old: &&StoreRecord| {
        let intent = replacement_of(old.store);
        !old.goes() && registry.stores.values().any(|new| new.stays() && new.client_address == intent)
    };
    match registry.stores.values().find(is_replaced) {
        Some(old) => vec![Change::RemoveStore(RemoveStore { store: old.store, kick: false })],
        None => plan(registry, observed),
    }
}

/// Returns the steps that cancel the addition of replicas on the stores for which `is_down` holds. Such an addition cannot
/// complete, and would block every other move of its group.
fn cancel_additions(registry: &Registry, is_down: impl Fn(u64) -> bool) -> Vec<Change> {
    let stranded = |group: &GroupRecord| {
        let is_stranded = |it: &&ReplicaRecord| it.state() == ReplicaState::Joining && is_down(it.store);
        let &ReplicaRecord { store, number, .. } = group.replicas.iter().find(is_stranded)?;
        let (step, version) = (Step::Remove as i32, group.version);
        Some(Change::MoveReplica(MoveReplica {
            group: group.group,
            store,
            number,
            step,
            version,
            ..MoveReplica::default()
        }))
    };
    registry.groups.sorts().filter_map(|(first, _)| stranded(first)).collect()
}

/// Plans and carries out membership changes until the task is aborted.
pub(super) async fn move_replicas(managed: Arc<Managed>) {
    let (node, mut changes) = (&managed.node, managed.registry.clone());
    let mover = Mover { node: node.clone(), registry: changes.clone() };
    let (mut pace, mut down_since) = (StepThrottle::default(), BTreeMap::new());
    loop {
        let (registry, alive) = (Arc::clone(&changes.borrow_and_update()), managed.observed().alive);
        down_since.retain(|store, _| registry.stores.contains_key(store) && !alive.contains(store));
        for store in registry.stores.values().filter(|store| !alive.contains(&store.store)) {
            down_since.entry(store.store).or_insert_with(Instant::now);
            // A `Recovery` has declared the store lost. A failure is retried in the next iteration.
            if store.state() != StoreState::Kicked && is_lost(node, store.id()) {
                let _ =
                    managed.change(Change::RemoveStore(RemoveStore { store: store.store, kick: true })).await;
            }
        }
        let is_down = |store| {
            down_since.get(&store).is_some_and(|since| since.elapsed() >= node.config().propose_timeout)
        };
        let extra = registry
            .all_groups()
            .filter(|group| has_more_members(node, group))
            .map(GroupRecord::id)
            .collect();
        mover.lead(&registry, &extra, &alive, &mut pace).await;
        mover.plan(|registry| cancel_additions(registry, is_down)).await;
        mover.plan(|registry| next_steps(registry, &managed.observed())).await;
        let pause = if is_busy(&registry) { pace.wait() } else { IDLE_INTERVAL };
        if let Ok(Err(_)) = tokio::time::timeout(pause, in_order(changes.changed())).await {
            return;
        }
    }
}

/// Keeps the transport's peers and the stored roster up to date, and announces this store.
pub(super) struct Peers {
    pub(super) managed: Arc<Managed>,
    pub(super) roster: Roster,
    /// This store's record, as the registry should have it.
    pub(super) own: StoreRecord,
}

impl Peers {
    /// Runs until the task is aborted.
    pub(super) async fn run(mut self) {
        let managed = Arc::clone(&self.managed);
        let (mut changes, mut advertised) = (managed.registry.clone(), managed.node.advertised());
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let addresses = advertised.borrow_and_update().clone();
            if let Err(error) = self.follow(&registry, &addresses).await {
                return managed.node.fail_store(&describe(&error));
            }
            // The announcement may wait for a quorum, which may in turn need a new address.
            let announce = async {
                while !self.announce(&registry).await {
                    tokio::time::sleep(IDLE_INTERVAL / 10).await;
                }
                std::future::pending::<()>().await;
            };
            pontoon_platform::select! {
                changed = in_order(changes.changed()) => if changed.is_err() { return },
                changed = in_order(advertised.changed()) => if changed.is_err() { return },
                () = announce => {}
            }
        }
    }

    async fn follow(
        &mut self,
        registry: &Registry,
        advertised: &BTreeMap<StoreId, String>,
    ) -> Result<(), StoreError> {
        let node = self.managed.node.clone();
        require_release(node.transport(), registry.version() as u32);
        let mut stores: BTreeMap<_, _> = self.roster.stores.iter().map(|it| (it.store, it.clone())).collect();
        for record in registry
            .stores
            .values()
            .filter(|it| it.state() != StoreState::Reserved && !it.peer_address.is_empty())
        {
            if stores.get(&record.store).is_none_or(|known| known.start < record.start) {
                stores.insert(record.store, record.clone());
            }
        }
        stores.retain(|id, _| !registry.removed.contains_key(id) && !is_lost(&node, StoreId(*id)));
        for store in stores.values_mut() {
            let is_valid = |address: &&String| {
                host(address).is_some() && (self.managed.allows_remote || is_loopback(address))
            };
            if let Some(address) = advertised.get(&store.id()).filter(is_valid) {
                store.peer_address.clone_from(address);
            }
            node.transport().set_peer(store.id(), &store.peer_address);
        }
        follow_removed_stores(&node, registry);
        if stores.values().eq(&self.roster.stores) {
            return Ok(());
        }
        self.roster.stores = stores.into_values().collect();
        let roster = self.roster.clone();
        blocking(move || {
            roster.stores.iter().for_each(|store| node.learn_start(store.id(), store.lineage, store.start));
            roster.write(node.log())
        })
        .await
    }

    /// Records this store's address and start in the registry. Returns `false` if that must be retried.
    async fn announce(&self, registry: &Registry) -> bool {
        let Some(known) =
            registry.stores.get(&self.own.store).filter(|it| it.state() != StoreState::Reserved)
        else {
            return true;
        };
        let own = StoreRecord {
            state: known.state,
            client_address: known.client_address.clone(),
            ..self.own.clone()
        };
        *known == own || change_registry(&self.managed.node, Change::AnnounceStore(own)).await.is_ok()
    }
}
