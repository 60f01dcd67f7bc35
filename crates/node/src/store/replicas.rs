//! The managed store's side of the reconciler (`crate::reconcile`): the application's state machines and their directories.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use pontoon_platform::fs;
use pontoon_platform::sync::Mutex;
use pontoon_platform::task::in_order;
use pontoon_raft_core::types::{Configuration, GroupId, HardState, ReplicaId, SnapshotMeta, StoreId, Term};
use pontoon_storage::{Batch, GroupWrite};

use super::Store;
use super::blocking::blocking;
use super::bulk::BulkWindow;
use super::clients::Clients;
use super::managed::{Managed, Reader};
use super::members::IDLE_INTERVAL;
use super::sessions::Deduplicated;
use super::wire::Roster;
use crate::error::describe;
use crate::meta::internal::Versions;
use crate::meta::{ClusterVersion, GroupKind, GroupRecord, META_GROUP, Registry, RegistryMachine};
use crate::node::{Creation, Node};
use crate::purge;
use crate::reconcile::{Event, Host, HostError, Placed, Reconciler, open_replicas};
use crate::state_machine::StateMachine;

/// The kind of a group that starts from an imported state (`export.rs`). A managed store has no keyspaces, so it has no
/// other use for this kind.
pub(super) const IMPORTED: GroupKind = GroupKind::Kv;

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
        if let Err(error) = self.open_registry(roster, machine).await {
            return self.node().fail_store(&describe(&*error));
        }
        let (mut changes, mut reconciler) = (self.managed.registry.clone(), Reconciler::default());
        let (this, mut versions) = (Arc::new(self), Versions::new());
        let host: Arc<dyn Host> = Arc::<Self>::clone(&this);
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            if versions != *registry.finalized_versions() {
                versions.clone_from(registry.finalized_versions());
                this.close_outdated(&registry, &mut reconciler).await;
            }
            let is_complete = reconciler.follow(&host, &registry).await;
            pontoon_platform::select! {
                changed = in_order(changes.changed()) => if changed.is_err() { return },
                () = async {
                    if is_complete { std::future::pending().await } else { tokio::time::sleep(IDLE_INTERVAL).await }
                } => {}
            }
        }
    }

    /// Removes deleted groups from the log's files until the task is aborted. A state has files of its own, which the
    /// reconciler deletes.
    pub(super) async fn purge(self) {
        let this = Arc::new(self);
        let are_states_gone = |groups: BTreeSet<GroupId>, _| {
            let this = Arc::clone(&this);
            blocking(move || match this.states()?.into_iter().find(|group| groups.contains(group)) {
                Some(group) => Err(format!("the directory of group {group} is not deleted yet").into()),
                None => Ok(()),
            })
        };
        purge::run(this.node().clone(), this.managed.registry.clone(), are_states_gone).await;
    }

    /// Closes the replicas that this build can no longer run. The reconciler then fails to open them, and reports the reason.
    async fn close_outdated(&self, registry: &Registry, reconciler: &mut Reconciler) {
        let is_outdated = |group: &&GroupRecord| {
            self.is_open(group.id()) && self.managed.finalized_version(registry, &group.name).is_err()
        };
        for group in Vec::from_iter(registry.groups.values().filter(is_outdated).map(GroupRecord::id)) {
            self.managed.readers.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
            self.node().close_group(group).await;
            reconciler.check_again(group);
        }
    }

    async fn open_registry(&self, roster: Roster, machine: RegistryMachine) -> Result<(), HostError> {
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

    fn dir_of(&self, group: GroupId, own: ReplicaId) -> PathBuf {
        self.dir.join(format!("{group}-{}", own.number))
    }

    /// Opens the state machine of a replica, and returns it with its read side. Blocks.
    fn open_state(&self, placed: &Placed) -> Result<(Box<dyn StateMachine>, Reader), HostError> {
        let Placed { record, own, has_leftover } = placed;
        let group = record.id();
        self.managed.finalized_version(&self.managed.registry(), &record.name)?;
        // After a restart, the registry may still name a replica that has left this store, although the log is that of a later one.
        let dir = self.dir_of(group, self.node().log().replica(group).unwrap_or(*own));
        // A crash may have interrupted an import.
        if *has_leftover || (record.kind() == IMPORTED && self.node().log().replica(group).is_none()) {
            self.destroy_states(&[group])?;
        }
        [&self.dir, &dir, &dir.join("state")].into_iter().try_for_each(|dir| fs::make_directory(dir))?;
        let (_, state_type) = self.managed.state_type(&record.name)?;
        let (machine, query) = (state_type.open)(group, &record.name, &dir.join("state"))?;
        let mut machine = Deduplicated::open(&dir, group, machine, state_type.version)?;
        machine.observer.clone_from(&self.managed.observer);
        (machine.reply_bytes_max, machine.may_run_long) =
            (self.managed.reply_bytes_max, state_type.may_run_long);
        let reader = Reader {
            query,
            summary: machine.summary(),
            supported: state_type.version,
            batch_clients: Clients::default(),
            bulk: BulkWindow::default(),
            discards: Arc::clone(&machine.discards),
        };
        Ok((Box::new(machine), reader))
    }

    fn serve(&self, group: GroupId, reader: Reader) {
        self.managed.readers.write().unwrap_or_else(PoisonError::into_inner).insert(group, Arc::new(reader));
        self.managed.unopened.send_if_modified(|unopened| unopened.remove(&group).is_some());
    }

    /// Creates this store's replica of an imported group from the state that `seed` loads. Blocks.
    pub(super) fn import(
        &self,
        record: &GroupRecord,
        seed: impl FnOnce(&mut dyn StateMachine) -> io::Result<()>,
    ) -> Result<(), HostError> {
        let _opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let (node, group) = (self.node(), record.id());
        let own = record.on(node.store().0).ok_or("the cluster's stores have changed; repeat the call")?.id();
        if node.is_stopping() {
            return Ok(());
        }
        let (mut machine, reader) =
            self.open_state(&Placed { record: record.clone(), own, has_leftover: false })?;
        let seeded = seed(&mut *machine).map_err(HostError::from);
        if let Err(error) = seeded.and_then(|()| self.check_imported(&record.name, &reader)) {
            drop((machine, reader));
            self.destroy_states(&[group])?;
            return Err(error);
        }
        let (term, election_timer_ms) = (Term(1), node.config().election_timer_ms);
        let configuration = Configuration::of_voters(record.founder_ids());
        let write = GroupWrite {
            group,
            create: Some(own),
            hard_state: Some(HardState { term, voted_for: Some(own) }),
            snapshot: Some(SnapshotMeta {
                index: machine.applied(),
                term,
                configuration,
                election_timer_ms,
                last_command: None,
            }),
            ..GroupWrite::default()
        };
        node.log().commit(Batch { groups: vec![write] })?;
        node.join_group(group, own, machine)?;
        self.serve(group, reader);
        Ok(())
    }

    /// Checks that an imported state does not prevent a rollback that the cluster still allows.
    fn check_imported(&self, name: &str, reader: &Reader) -> Result<(), HostError> {
        let (registry, version) = (self.managed.registry(), reader.summary().version.unwrap_or(0));
        let finalized = self.managed.finalized_version(&registry, name)?;
        if reader.summary().tracks_evictions && self.node().require(&registry, ClusterVersion::V0_5).is_err()
        {
            return Err("it needs the cluster version 0.5; call `Store::finalize_upgrade` first".into());
        }
        if version <= finalized {
            return Ok(());
        }
        Err(format!(
            "it has version {version}, and this cluster has {finalized}; call `Store::finalize_upgrade` first"
        )
        .into())
    }

    /// Returns the directories of all replicas, each with its group.
    fn directories(&self) -> io::Result<Vec<(GroupId, PathBuf)>> {
        fs::make_directory(&self.dir)?;
        let paths =
            fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        Ok(paths.into_iter().filter_map(|path| Some((group_of(&path)?, path))).collect())
    }
}

impl Host for Replicas {
    fn node(&self) -> &Node {
        &self.managed.node
    }

    fn is_open(&self, group: GroupId) -> bool {
        self.node().progress(group).is_some()
    }

    /// An import opens its replica by itself, before it releases the name.
    fn stays_closed(&self, record: &GroupRecord) -> bool {
        record.kind() == IMPORTED
            && self.managed.importing.lock().unwrap_or_else(PoisonError::into_inner).contains(&record.name)
    }

    fn open(&self, placed: &[Placed]) -> Vec<Result<(), HostError>> {
        let _opening = self.opening.lock().unwrap_or_else(PoisonError::into_inner);
        if self.node().is_stopping() {
            return placed.iter().map(|_| Ok(())).collect();
        }
        let opened = open_replicas(self.node(), placed, |it| it.kind() != IMPORTED, |it| self.open_state(it));
        let opened = opened.into_iter().zip(placed);
        opened.map(|(reader, placed)| reader.map(|reader| self.serve(placed.record.id(), reader))).collect()
    }

    fn states(&self) -> Result<Vec<GroupId>, HostError> {
        Ok(self.directories()?.into_iter().map(|(group, _)| group).collect())
    }

    fn destroy_states(&self, groups: &[GroupId]) -> Result<(), HostError> {
        // The destruction of the logs may not be durable then.
        if let Some(failed) = self.node().log().failed() {
            return Err(failed.into());
        }
        let mut destroyed = self.directories()?.into_iter().filter(|(group, _)| groups.contains(group));
        Ok(destroyed.try_for_each(|(_, dir)| fs::remove_dir_all(dir))?)
    }

    fn notify(&self, event: Event<'_>) {
        let Managed { readers, unopened, .. } = &*self.managed;
        match event {
            Event::Destroying(group) => {
                _ = readers.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
            }
            Event::Unopened(record, reason) => {
                unopened.send_if_modified(|all| {
                    all.insert(record.id(), reason.to_owned()).as_deref() != Some(reason)
                });
            }
            Event::Followed(&GroupRecord { group, .. }) | Event::Unused(GroupId(group)) => {
                unopened.send_if_modified(|all| all.remove(&GroupId(group)).is_some());
            }
            Event::Changed { .. } | Event::Closing(_) | Event::Destroyed(_) | Event::Swept(_) => {}
        }
    }
}

fn group_of(dir: &Path) -> Option<GroupId> {
    let (group, number) = dir.file_name()?.to_str()?.split_once('-')?;
    number.parse::<u64>().ok().and_then(|_| group.parse().ok().map(GroupId))
}
