//! The calls that change the stores and groups of a managed cluster. Each records its intent in the registry, so the
//! change completes even if the caller stops, and each is safe to repeat.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, StoreId};

use super::Store;
use super::address::{host, is_loopback};
use super::error::{ClusterError, StoreError};
use super::handle::GroupHandle;
use super::managed::{Managed, replacement_of};
use super::members::next_steps;
use super::wire::{Call, Request};
use crate::meta::internal::Wait;
use crate::meta::meta_command::{Change, CreateGroup, CreatePlaced, ReaddressStore, RemoveStore};
use crate::meta::{
    GroupKind, GroupRecord, MetaCommand, MoveOutcome, Registry, StoreRecord, StoreState, check_group_name,
    may_go,
};
use crate::mover::{is_busy, is_settled, removal_wait};

pub(super) fn named<'a>(registry: &'a Registry, name: &str) -> Result<&'a GroupRecord, ClusterError> {
    registry.group_named(name).ok_or_else(|| ClusterError::NoSuchGroup { name: name.to_owned() })
}

fn member(registry: &Registry, store: StoreId) -> Result<&StoreRecord, ClusterError> {
    registry
        .stores
        .get(&store.0)
        .ok_or_else(|| ClusterError::refused(format!("store {} is not in the cluster", store.0)))
}

/// Checks that `store` is a member, or was one.
fn check_known(registry: &Registry, store: StoreId) -> Result<(), ClusterError> {
    if registry.removed.contains_key(&store.0) { Ok(()) } else { member(registry, store).map(drop) }
}

/// Checks that the store's replicas can move to its replacement. Its removal starts only once that store has joined.
fn check_replaceable(managed: &Managed, registry: &Registry, old: &StoreRecord) -> Result<(), ClusterError> {
    let alive = managed.observed().alive;
    let mut groups = registry.group_sorts().filter(|group| !old.goes() && group.on(old.store).is_some());
    groups
        .find_map(|group| registry.quorum_loss(group, &alive))
        .map_or(Ok(()), |reason| Err(ClusterError::refused(reason)))
}

/// Checks the arguments of a call that creates a group.
pub(super) fn check_new_group(managed: &Managed, name: &str, replicas: u32) -> Result<(), ClusterError> {
    check_group_name(name).map_err(ClusterError::refused)?;
    if replicas == 0 {
        return Err(ClusterError::refused("a group needs at least one replica"));
    }
    managed.state_type(name).map(drop)
}

/// Returns the change that creates a group. It has a voter on one of the `unreachable` stores only if it needs more stores.
pub(super) fn create_change(name: &str, kind: GroupKind, replicas: u32, unreachable: Vec<u64>) -> Change {
    let create = CreateGroup { name: name.to_owned(), kind: kind as i32, replicas: 0, wished: replicas };
    let command = MetaCommand { change: Some(Change::CreateGroup(create)) }.to_bytes().to_vec();
    Change::CreatePlaced(CreatePlaced { command, unreachable })
}

fn is_moving(registry: &Registry, group: &GroupRecord) -> bool {
    group
        .replicas
        .iter()
        .any(|it| !is_settled(it) || (it.replaces != 0 && !registry.keeps_replaced(group, it.replaces)))
}

/// Management of the cluster. These methods need [`StoreBuilder::manage`](crate::StoreBuilder::manage), and work on any
/// store. On a new cluster they wait until all initial members have started.
///
/// A wait without progress ends with [`ClusterError::Unavailable`], which gives the reason. That takes four
/// [proposal timeouts](crate::NodeConfig::propose_timeout) if a group has no quorum, and otherwise the
/// [management timeout](crate::StoreBuilder::management_timeout). The change continues, and repeating the call waits again.
impl Store {
    /// Creates a group with `replicas` voters on the least loaded stores, or returns the existing group of that name.
    /// While the cluster has fewer stores, the group has a voter on each. The group has the [version](Self::finalize_upgrade)
    /// of its state type.
    ///
    /// An application can call it at each start. It finds an existing group without a quorum, as [`group`](Self::group) does, and
    /// leaves a count from [`set_replicas`](Self::set_replicas) as it is.
    ///
    /// # Errors
    /// The name is not a DNS label or has no state type, `replicas` is 0, the group was created with another count and still has
    /// that, or too many stores are down.
    pub async fn create_group(&self, name: &str, replicas: u32) -> Result<GroupHandle, ClusterError> {
        let managed = self.ready().await?;
        check_new_group(managed, name, replicas)?;
        let attempt = || async {
            let registry = managed.current_or_local(name, managed.current_versioned()).await?;
            let alive = managed.observed().alive;
            match registry.group_named(name) {
                Some(group) if group.wished == replicas || group.wished as usize != group.founders.len() => {
                    return Ok(group.id());
                }
                Some(group) => {
                    return Err(ClusterError::refused(format!(
                        "the group {name:?} exists with a replica count of {}; pass that count, or call `Store::set_replicas`",
                        group.wished
                    )));
                }
                None => {}
            }
            let down = registry.stores.keys().copied().filter(|store| !alive.contains(store)).collect();
            // During a rolling upgrade, an earlier build would open the group with the type of a shorter prefix.
            managed.prepare_state_type(&registry, name).await?;
            match managed.change(create_change(name, GroupKind::Log, replicas, down)).await {
                Ok(reply) => Ok(GroupId(reply.group)),
                // Another store has just created the group, or too few stores are up.
                Err(ClusterError::Refused { reason }) => Err(ClusterError::unavailable(&reason)),
                Err(error) => Err(error),
            }
        };
        Ok(GroupHandle::new(Arc::clone(managed), self.retry_from_start(managed, attempt).await?, name))
    }

    /// Returns the group of that name. Keep the handle, because this call consults a quorum of the registry. Without
    /// one, it uses this store's copy. If a restarted store's copy lacks the group, the call waits for the other stores, up to the
    /// [management timeout](crate::StoreBuilder::management_timeout).
    ///
    /// # Errors
    /// The group does not exist.
    pub async fn group(&self, name: &str) -> Result<GroupHandle, ClusterError> {
        let managed = self.ready().await?;
        let attempt = || async {
            let registry = managed.current_or_local(name, managed.current()).await?;
            named(&registry, name).map(GroupRecord::id)
        };
        Ok(GroupHandle::new(Arc::clone(managed), self.retry_from_start(managed, attempt).await?, name))
    }

    /// Returns all groups by name, from this store's copy of the registry. Empty if the cluster is not managed.
    #[must_use]
    pub fn groups(&self) -> BTreeMap<String, GroupHandle> {
        let Some(managed) = &self.managed else { return BTreeMap::new() };
        let handle = |group: &GroupRecord| {
            (group.name.clone(), GroupHandle::new(Arc::clone(managed), group.id(), &group.name))
        };
        managed.registry().groups.values().map(handle).collect()
    }

    /// Deletes a group, and waits until no store that this one reaches serves it. Every store then deletes the log and the
    /// directory of its replica, a stopped store when it returns.
    ///
    /// The group's commands are still in the stores' shared log files when this returns. Each store replaces those files in the
    /// background within ten minutes; see [`pending_purges`](Self::pending_purges).
    ///
    /// # Errors
    /// The group does not exist.
    pub async fn delete_group(&self, name: &str) -> Result<(), ClusterError> {
        let (managed, group) = (self.ready().await?, self.group(name).await?);
        let stores = group.stores();
        managed.delete(name, group.id()).await?;
        let is_closed = || async {
            let alive = managed.observed().alive;
            for store in stores.iter().filter(|store| alive.contains(&store.0)) {
                let read = Request { group: group.id().0, ..Request::new(Call::Inspect(())) };
                if managed.send(*store, read).await.is_ok() {
                    let reason = format!("the group is deleted, but store {} still serves it", store.0);
                    return Err(ClusterError::Unavailable { reason, outcome_is_unknown: true });
                }
            }
            Ok(())
        };
        managed.retry(is_closed).await
    }

    /// Returns the deleted groups whose commands or states may still be in this store's files. It covers every group that was
    /// deleted before the call. Each store answers only for itself.
    ///
    /// # Errors
    /// The cluster's registry has no quorum.
    pub async fn pending_purges(&self) -> Result<Vec<GroupId>, ClusterError> {
        let managed = self.ready().await?;
        let registry = managed.retry(|| managed.current()).await?;
        Ok(crate::purge::pending(managed.node.log(), &registry))
    }

    /// Moves a group's replica from the store `from` to the store `to`, and waits until the move is complete. The old
    /// replica is deleted after the new one has caught up. The balancer leaves the replica on `to`, and may move other
    /// groups instead.
    ///
    /// # Errors
    /// `from` has no voter of the group, or `to` has one already, is down, or is not a member. The move is cancelled if
    /// `to` stays down for a [proposal timeout](crate::NodeConfig::propose_timeout).
    pub async fn move_group(&self, name: &str, from: StoreId, to: StoreId) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        let attempt = || async {
            let registry = managed.current().await?;
            let group = named(&registry, name)?;
            check_known(&registry, from)?;
            let refused = |problem: &str, store: StoreId| {
                Err(ClusterError::refused(format!("store {} {problem}", store.0)))
            };
            if let Some(started) = group.started_move(from.0, to.0) {
                return Ok((group.id(), started));
            }
            match (group.on(from.0), group.on(to.0)) {
                _ if is_moving(&registry, group) => {
                    return Err(ClusterError::unavailable(&"another move of the group is in progress"));
                }
                (_, Some(_)) => return refused("has a replica of the group already", to),
                (None, None) => return refused("has no replica of the group", from),
                (Some(_), None) => {}
            }
            if !member(&registry, to)?.stays() || !managed.observed().alive.contains(&to.0) {
                return refused("is down, joining or leaving, and accepts no replicas", to);
            }
            if let Some(reason) = registry.quorum_loss(group, &managed.observed().alive) {
                return Err(ClusterError::unavailable(&reason));
            }
            let (step, started) = group.request_move(from.0, to.0);
            match managed.change(Change::MoveReplica(step)).await {
                // The group has changed meanwhile.
                Err(ClusterError::Refused { reason }) => Err(ClusterError::unavailable(&reason)),
                placed => placed.map(|_| (group.id(), started)),
            }
        };
        let (id, started) = managed.retry(attempt).await?;
        self.until(managed, |registry| {
            let Some(group) = registry.group(id) else {
                return Ok(Err(ClusterError::NoSuchGroup { name: name.to_owned() }));
            };
            let alive = managed.observed().alive;
            let cause = match registry.move_outcome(group, &started) {
                MoveOutcome::Done => return Ok(Ok(())),
                MoveOutcome::Running => return Err(registry.placement_wait([group], &alive)),
                MoveOutcome::Cancelled if !alive.contains(&to.0) => format!("store {} is down", to.0),
                MoveOutcome::Cancelled => "the cluster's stores have changed".to_owned(),
            };
            Ok(Err(ClusterError::refused(format!("the move was cancelled, because {cause}"))))
        })
        .await?
    }

    /// Permits a store with an unused id to join at `address` (`host:port`). Start it with
    /// [`StoreBuilder::join`](crate::StoreBuilder::join), before or after this call. Replicas then move to it until the
    /// stores are balanced. Until the store has joined, a repeated call corrects its address.
    ///
    /// # Errors
    /// The id has been used before, or the address is invalid or belongs to another store.
    pub async fn add_store(&self, id: StoreId, address: &str) -> Result<(), ClusterError> {
        self.reserve(id, address, None).await
    }

    /// Like [`add_store`](Self::add_store), and removes the store `old` once the new one has joined. The new store may
    /// take over the address of an old one that is down. A running `old` must keep running until
    /// [`settled`](Self::settled) has returned.
    ///
    /// # Errors
    /// As `add_store`, `old` is not in the cluster, or one of its groups has no quorum.
    pub async fn replace_store(&self, old: StoreId, new: StoreId, address: &str) -> Result<(), ClusterError> {
        self.reserve(new, address, Some(old)).await
    }

    async fn reserve(&self, id: StoreId, address: &str, old: Option<StoreId>) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        if id.0 == 0 || host(address).is_none() {
            return Err(ClusterError::refused(
                "a store needs an id other than 0, and an address of the form host:port",
            ));
        }
        if !managed.allows_remote && !is_loopback(address) {
            return Err(ClusterError::refused(
                StoreError::Plaintext { address: address.to_owned() }.to_string(),
            ));
        }
        let record = StoreRecord {
            store: id.0,
            peer_address: address.to_owned(),
            client_address: old.map(|old| replacement_of(old.0)).unwrap_or_default(),
            ..StoreRecord::default()
        };
        let attempt = || async {
            let registry = managed.current().await?;
            let is_same = |it: &&StoreRecord| it.client_address == record.client_address && !it.goes();
            match registry.stores.get(&id.0).filter(is_same) {
                Some(known) if known.peer_address == address => return Ok(()),
                Some(known) if known.state() == StoreState::Reserved => {
                    let correction = ReaddressStore { store: id.0, peer_address: address.to_owned() };
                    return managed.change(Change::ReaddressStore(correction)).await.map(drop);
                }
                _ if check_known(&registry, id).is_err() => {}
                _ => {
                    return Err(ClusterError::refused(format!(
                        "the id {} has been used before; choose a new one",
                        id.0
                    )));
                }
            }
            let old = old
                .filter(|old| !registry.removed.contains_key(&old.0))
                .map(|old| member(&registry, old))
                .transpose()?;
            old.map_or(Ok(()), |old| check_replaceable(managed, &registry, old))?;
            if let Some(old) = old.filter(|old| old.peer_address == address) {
                if managed.observed().alive.contains(&old.store) {
                    return Err(ClusterError::refused(format!(
                        "store {} still runs at {address}; choose another address",
                        old.store
                    )));
                }
                // Only a forced removal releases the address.
                managed.change(Change::RemoveStore(RemoveStore { store: old.store, kick: true })).await?;
            }
            managed.change(Change::ReserveStore(record.clone())).await.map(drop)
        };
        managed.retry(attempt).await
    }

    /// Removes a store, running or lost, and waits until that is complete. Its replicas move to other stores first. If
    /// it runs, its [`failed`](Self::failed) then returns [`StoreError::Removed`]. Its id cannot be used again.
    ///
    /// # Errors
    /// The store is not in the cluster or is the last one, or a group has no quorum or would lose it.
    pub async fn remove_store(&self, id: StoreId) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        let attempt = || async {
            let registry = managed.current().await?;
            check_known(&registry, id)?;
            may_go(&registry, &managed.observed(), id.0, false)
                .map_err(|why| ClusterError::refused(why.to_string()))?;
            managed.change(Change::RemoveStore(RemoveStore { store: id.0, kick: false })).await
        };
        managed.retry(attempt).await?;
        let is_removed = |registry: &Registry| {
            removal_wait(&self.node, registry, id.0, &managed.observed().alive).map_or(Ok(()), Err)
        };
        // This store's own removal ends the wait as a failure of the store.
        self.until(managed, is_removed)
            .await
            .or_else(|error| is_removed(&managed.registry()).map_err(|_| error))
    }

    /// Returns the peer addresses of the stores, from this store's copy of the registry. It includes stores that are
    /// joining or leaving. If the cluster is not managed, returns the member list.
    #[must_use]
    pub fn stores(&self) -> BTreeMap<StoreId, String> {
        let Some(managed) = &self.managed else { return self.members.clone() };
        let address = |store: &StoreRecord| {
            self.node.transport().peer_address(store.id()).or_else(|| self.members.get(&store.id()).cloned())
        };
        let entry = |store: &StoreRecord| {
            let recorded = Some(store.peer_address.clone()).filter(|address| !address.is_empty());
            (store.id(), recorded.or_else(|| address(store)).unwrap_or_default())
        };
        managed.registry().stores.values().map(entry).collect()
    }

    /// Waits until every added store has joined, every removed one is gone, and no replica is moving or due to move.
    ///
    /// # Errors
    /// The store has failed, the registry has no quorum, or a change makes no progress.
    pub async fn settled(&self) -> Result<(), ClusterError> {
        let managed = self.ready().await?;
        managed.retry(|| managed.current()).await?;
        let is_complete = |registry: &Registry| {
            let observed = managed.observed();
            let changing = registry.stores.values().find(|store| store.state() != StoreState::Member);
            if changing.is_none() && !is_busy(registry) && next_steps(registry, &observed).is_empty() {
                return Ok(());
            }
            let leaves = |store| registry.stores.get(&store).is_some_and(StoreRecord::goes);
            let is_changing =
                |group: &&GroupRecord| group.replicas.iter().any(|it| !is_settled(it) || leaves(it.store));
            Err(registry.groups_wait(registry.group_sorts().filter(is_changing), &observed.alive).unwrap_or_else(|| {
                Wait::Pending(match changing {
                    Some(store) if store.goes() => {
                        format!("the replicas of store {} need a store that is up", store.store)
                    }
                    Some(store) => {
                        format!("store {} was added, but has not joined; start it with `StoreBuilder::join`, or remove it", store.store)
                    }
                    None => "the registry's leader has not planned the next move".to_owned(),
                })
            }))
        };
        self.until(managed, is_complete).await
    }
}
