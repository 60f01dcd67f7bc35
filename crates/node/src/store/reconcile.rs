//! The background tasks of a managed store. They make its peers and replicas match the registry, and run the planner
//! and the mover. Every step is idempotent.
//!
//! After a restart, the registry is replayed from its last checkpoint, so it can be older than what this store has
//! already done. Replica numbers and start counters only grow, which keeps an old version from undoing anything.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pontoon_raft_core::types::{Configuration, GroupId, HardState, ReplicaId, SnapshotMeta, StoreId, Term};
use pontoon_storage::disk::make_directory;
use pontoon_storage::{Batch, GroupWrite};
use tokio::time::Instant;

use super::Store;
use super::address::{host, is_loopback};
use super::blocking::blocking;
use super::error::StoreError;
use super::managed::{Managed, Reader, replacement_of};
use super::recover::is_lost;
use super::sessions::Deduplicated;
use super::wire::Roster;
use crate::error::describe;
use crate::meta::meta_command::{Change, MoveReplica, RemoveStore, Step};
use crate::meta::{
    GroupKind, GroupRecord, META_GROUP, Observed, Registry, RegistryMachine, ReplicaRecord, ReplicaState,
    StoreRecord, StoreState, plan,
};
use crate::mover::{Mover, StepThrottle, change_registry, has_more_members, is_busy};
use crate::node::Creation;
use crate::state_machine::StateMachine;

/// The polling interval while nothing changes, and the delay before a failed step is retried.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of a group that starts from an imported state (`export.rs`). A managed store has no keyspaces, so it has no
/// other use for this kind.
pub(super) const IMPORTED: GroupKind = GroupKind::Kv;

type AnyError = Box<dyn std::error::Error + Send + Sync>;
/// Loads the initial state of an imported group.
type Seed<'a> = &'a dyn Fn(&mut dyn StateMachine) -> io::Result<()>;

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
            replaces: 0,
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
        if let Ok(Err(_)) = tokio::time::timeout(pause, changes.changed()).await {
            return;
        }
    }
}

/// Opens and destroys this store's replicas.
pub(super) struct Replicas {
    managed: Arc<Managed>,
    /// Holds one directory per replica, named `<group>-<replica number>`.
    dir: PathBuf,
    /// Held while a replica is opened, so that a shutdown can wait for that.
    opening: Arc<Mutex<()>>,
}

impl Replicas {
    pub(super) fn of(store: &Store, managed: &Arc<Managed>) -> Self {
        Self {
            managed: Arc::clone(managed),
            dir: store.dir.join("groups"),
            opening: Arc::clone(&store.opening),
        }
    }

    /// Completes the start-up handshake, opens the registry's replica, and then follows the registry until the task is
    /// aborted.
    pub(super) async fn run(self, roster: Roster, machine: RegistryMachine) {
        let this = Arc::new(self);
        let (node, mut changes) = (&this.managed.node, this.managed.registry.clone());
        if let Err(error) = this.open_registry(roster, machine).await {
            return node.fail_store(&describe(&*error));
        }
        let mut needs_sweep = true;
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let mut errors = BTreeMap::new();
            for group in node.log().groups() {
                let is_removed =
                    node.log().replica(group).is_some_and(|replica| is_removed(&registry, group, replica));
                if is_removed && group != META_GROUP {
                    this.managed.readers.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
                    // An error means that the log has failed, which the store reports by itself.
                    needs_sweep |= node.destroy_group(group).await.is_ok();
                }
            }
            for group in registry.groups.values().filter(|group| this.should_open(group)) {
                let (replicas, record) = (Arc::clone(&this), group.clone());
                let opened = tokio::task::spawn_blocking(move || replicas.open(&record, None)).await;
                if let Err(error) = opened.unwrap_or_else(|panicked| Err(panicked.into())) {
                    errors.insert(group.id(), describe(&*error));
                }
            }
            if needs_sweep {
                let replicas = Arc::clone(&this);
                let swept = blocking(move || replicas.sweep(&registry)).await;
                needs_sweep = swept
                    .inspect_err(
                        |error| tracing::warn!(%error, "cannot delete a removed replica's directory"),
                    )
                    .is_err();
            }
            let retries = needs_sweep || !errors.is_empty();
            this.managed.unopened.send_if_modified(|known| std::mem::replace(known, errors) != *known);
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(IDLE_INTERVAL), if retries => {}
            }
        }
    }

    async fn open_registry(
        self: &Arc<Self>,
        roster: Roster,
        machine: RegistryMachine,
    ) -> Result<(), AnyError> {
        let node = self.managed.node.clone();
        let others = roster.stores.iter().filter(|store| store.id() != node.store());
        node.handshake(&others.map(|store| (store.id(), store.peer_address.clone())).collect()).await?;
        let voters: Vec<_> =
            roster.founders.iter().map(|&store| ReplicaId { store: StoreId(store), number: 1 }).collect();
        let (own, opening) =
            (ReplicaId { store: node.store(), number: roster.number }, Arc::clone(&self.opening));
        let open = move || {
            let _opening = opening.lock().unwrap_or_else(PoisonError::into_inner);
            let creation =
                if voters.contains(&own) { Creation::Unanimous(&voters) } else { Creation::Joining(own) };
            if node.is_stopping() {
                Ok(())
            } else {
                node.open_replica(META_GROUP, creation, Box::new(machine))
            }
        };
        Ok(blocking(open).await?)
    }

    /// Returns whether this store has a replica of the group that should be opened now.
    fn should_open(&self, group: &GroupRecord) -> bool {
        let (node, id) = (&self.managed.node, group.id());
        let Some(own) = group.on(node.store().0).map(ReplicaRecord::id) else { return false };
        // Check this first: an import opens the replica before it releases the name.
        let is_importing = group.kind() == IMPORTED
            && self.managed.importing.lock().unwrap_or_else(PoisonError::into_inner).contains(&group.name);
        !is_importing
            && node.progress(id).is_none()
            && node.log().replica(id).is_none_or(|present| present == own)
            && !self.is_destroyed(id, own)
    }

    fn is_destroyed(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.managed.node.log().tombstone(group).is_some_and(|destroyed| replica.number <= destroyed.number)
    }

    /// Opens this store's replica of a group. With `seed`, creates it from the state that `seed` loads. Blocks.
    pub(super) fn open(&self, record: &GroupRecord, seed: Option<Seed<'_>>) -> Result<(), AnyError> {
        let _opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let (node, group, voters) = (&self.managed.node, record.id(), record.founder_ids());
        let own = record.on(node.store().0).ok_or("the cluster's stores have changed; repeat the call")?.id();
        if node.is_stopping() {
            return Ok(());
        }
        let (dir, is_imported) =
            (self.dir.join(format!("{group}-{}", own.number)), record.kind() == IMPORTED);
        if is_imported && node.log().replica(group).is_none() && dir.exists() {
            // A crash has interrupted the import.
            std::fs::remove_dir_all(&dir)?;
        }
        make_directory(&dir.join("state"))?;
        let (_, state_type) = self.managed.state_type(&record.name)?;
        let (machine, query) = (state_type.open)(group, &record.name, &dir.join("state"))?;
        let mut machine = Box::new(Deduplicated::open(&dir, group, machine, state_type.version)?);
        let reader = Arc::new(Reader { query, summary: machine.summary(), supported: state_type.version });
        if let Some(seed) = seed {
            if let Err(error) = seed(&mut *machine) {
                drop((machine, reader));
                std::fs::remove_dir_all(&dir)?;
                return Err(error.into());
            }
            let (term, election_timer_ms) = (Term(1), node.config().election_timer_ms);
            let configuration = Configuration::of_voters(voters.iter().copied());
            let write = GroupWrite {
                group,
                create: Some(own),
                hard_state: Some(HardState { term, voted_for: Some(own) }),
                snapshot: Some(SnapshotMeta {
                    index: machine.applied(),
                    term,
                    configuration,
                    election_timer_ms,
                }),
                ..GroupWrite::default()
            };
            node.log().commit(Batch { groups: vec![write] })?;
        }
        let creation = if voters.contains(&own) && !is_imported {
            Creation::Bootstrap(&voters)
        } else {
            Creation::Joining(own)
        };
        node.open_replica(group, creation, machine)?;
        self.managed.readers.write().unwrap_or_else(PoisonError::into_inner).insert(group, reader);
        Ok(())
    }

    /// Deletes the directories of replicas whose logs are destroyed.
    fn sweep(&self, registry: &Registry) -> io::Result<()> {
        let node = &self.managed.node;
        make_directory(&self.dir)?;
        for entry in std::fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let Some((group, number)) = parse_name(&path) else { continue };
            let replica = ReplicaId { store: node.store(), number };
            let is_superseded = node.log().replica(group).is_some_and(|present| present.number > number);
            let is_gone =
                is_superseded || self.is_destroyed(group, replica) || is_removed(registry, group, replica);
            if is_gone && node.log().replica(group) != Some(replica) && node.log().failed().is_none() {
                std::fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }
}

fn is_removed(registry: &Registry, group: GroupId, replica: ReplicaId) -> bool {
    registry.is_deleted(group) || registry.group(group).is_some_and(|record| record.has_removed(replica))
}

fn parse_name(dir: &Path) -> Option<(GroupId, u64)> {
    let (group, number) = dir.file_name()?.to_str()?.split_once('-')?;
    Some((GroupId(group.parse().ok()?), number.parse().ok()?))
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
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                changed = advertised.changed() => if changed.is_err() { return },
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
        node.set_removed_stores(
            registry.removed.iter().map(|(id, gone)| (StoreId(*id), gone.reason().to_owned())).collect(),
        );
        registry.removed.keys().for_each(|id| node.transport().remove_peer(StoreId(*id)));
        if let Some(own) = registry.removed.get(&self.own.store) {
            node.mark_removed(own.reason().to_owned());
        }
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
