//! One embedded database per store, shared by all its keyspaces.
//!
//! Keyspaces do not get tables of their own: all records carry the number of a *slot*, so that thousands of keyspaces
//! cost no files and no write buffers. A group has one live slot. An image from another store is written to a fresh
//! slot and becomes live by one small record; the old slot is emptied in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pontoon_measure::works::Works;
use pontoon_node::state_machine::{MachineError, SyncDone};
use pontoon_raft_core::types::GroupId;
use pontoon_storage::SpaceReport;

use crate::background::{Background, Clear, Job};
use crate::db::{Batch, DiskUsage, Table};
use crate::error::StoreError;
use crate::mvcc::slot::{self, SlotMeta, SlotState};
use crate::mvcc::state::Keyspace;
use crate::set_aside;
use crate::tables::{EngineOptions, Tables};

/// Wraps an error of the engine for the node.
pub(crate) fn machine_error(group: GroupId, e: StoreError) -> MachineError {
    MachineError::with_source(format!("state of group {group}"), e)
}

struct Inner {
    tables: Arc<Tables>,
    background: Background,
    /// The next free slot; held while one is taken.
    next_slot: Mutex<u64>,
    /// The slots that may hold images, by group.
    images: Mutex<BTreeSet<(GroupId, u64)>>,
    /// The states that were left closed, with their sizes.
    dormant: Mutex<BTreeMap<GroupId, u64>>,
    /// The keyspaces that have leases.
    leased: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
    /// All keyspaces that are open.
    open: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
    /// Those of them that have changed since the last [`Engine::take_changed`].
    changed: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
}

/// The store's engine. Cheap to clone; closed (and synced) when the last clone and the last keyspace are gone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

impl Engine {
    /// Opens the database in `dir`, which is created if needed, and takes up unfinished background work.
    ///
    /// # Errors
    /// The directory cannot be used, is locked by another process, or is damaged: then it may be [set aside](Self::set_aside).
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<Self, StoreError> {
        let tables = Arc::new(Tables::open(dir, options)?);
        let background = Background::start(Arc::clone(&tables), options);
        let slots = tables.slots()?;
        let live: BTreeMap<_, _> = slots
            .iter()
            .filter(|(_, meta)| meta.state == SlotState::Live)
            .map(|(_, meta)| (meta.group, meta.applied))
            .collect();
        let (mut next_slot, mut images) = (1, BTreeSet::new());
        for (slot, mut meta) in slots {
            next_slot = next_slot.max(slot + 1);
            let garbage = match meta.state {
                SlotState::Staging | SlotState::Dead => true,
                // An image that nobody needs any more; a newer one waits to be activated.
                SlotState::Staged => live.get(&meta.group).is_some_and(|applied| *applied >= meta.applied),
                SlotState::Live => false,
            };
            if garbage {
                // Clearing takes several steps: what is half cleared must never be used.
                meta.state = SlotState::Dead;
                tables.put_slot(slot, &meta)?;
                background.submit(Clear::new(slot));
            } else if meta.state == SlotState::Staged {
                images.insert((meta.group, slot));
            }
        }
        Ok(Self(Arc::new(Inner {
            tables,
            background,
            next_slot: Mutex::new(next_slot),
            images: Mutex::new(images),
            dormant: Mutex::default(),
            leased: Mutex::default(),
            open: Mutex::default(),
            changed: Mutex::default(),
        })))
    }

    /// Puts the files of an engine aside that is damaged ([`StoreError::is_damage`]), so that the next [`open`](Self::open) begins an
    /// empty one. The states of its groups have to come from their other replicas; the files are kept until
    /// [`forget_damaged`](Self::forget_damaged).
    ///
    /// # Errors
    /// The disk refuses; may be tried again.
    pub fn set_aside(dir: &Path) -> Result<(), StoreError> {
        Ok(set_aside::set_aside(dir)?)
    }

    /// Forgets that the engine in `dir` failed when it ran last, so that the next [`open`](Self::open) takes it as it is: for data that
    /// are nowhere else. What is damaged in it fails when it is read. Returns whether anything was to be forgotten.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn forgive(dir: &Path) -> Result<bool, StoreError> {
        Ok(set_aside::forgive(dir)?)
    }

    /// Whether the engine has failed since it was opened, in a way that damage may be the cause of. The next start looks, and has what is
    /// damaged replaced; until then it is no better.
    #[must_use]
    pub fn is_suspect(&self) -> bool {
        self.tables().db.health().is_suspect()
    }

    /// Takes nothing any more, as after an error of the database ([`failed`](Self::failed)): the next start of the store opens it anew,
    /// and checks it if it [is suspect](Self::is_suspect).
    pub fn renew(&self, reason: &str) {
        self.tables().db.health().fail(reason);
    }

    /// Whether files of a damaged engine are kept.
    #[must_use]
    pub fn keeps_damaged(&self) -> bool {
        set_aside::is_kept(&self.tables().dir)
    }

    /// Removes them: all groups have their states again.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn forget_damaged(&self) -> Result<(), StoreError> {
        Ok(set_aside::forget(&self.tables().dir)?)
    }

    /// Forgets a group's state, of whatever kind. Its machine must be closed.
    ///
    /// # Errors
    /// The engine fails.
    pub fn destroy_keyspace(&self, group: GroupId) -> Result<(), MachineError> {
        self.destroy_keyspaces(&[group])
    }

    /// Forgets the states of several groups atomically, with one checkpoint.
    ///
    /// # Errors
    /// As [`destroy_keyspace`](Self::destroy_keyspace).
    pub fn destroy_keyspaces(&self, groups: &[GroupId]) -> Result<(), MachineError> {
        let meant: BTreeSet<_> = groups.iter().copied().collect();
        let destroy = || {
            let tables = self.tables();
            let mut batch = Batch::default();
            let mut dead = Vec::new();
            for group in &meant {
                self.dormant().remove(group);
                for (slot, mut meta) in self.images_of(*group)?.into_iter().chain(tables.live_slot(*group)?) {
                    meta.state = SlotState::Dead;
                    batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
                    dead.push(slot);
                }
                batch.remove(Table::Meta, slot::group_key(*group));
            }
            tables.db.commit(&batch)?;
            // Before the checkpoint, which on a full disk may fit only without the dirty pages of these slots.
            for slot in dead {
                self.submit(Clear::new(slot));
            }
            tables.db.persist()
        };
        destroy().map_err(|e| machine_error(groups.first().copied().unwrap_or_default(), e))
    }

    /// Why no keyspace can go on, if the database has failed: after the first write that fails it takes no other. A new process may
    /// find it well again.
    #[must_use]
    pub fn failed(&self) -> Option<Arc<str>> {
        self.tables().db.health().subscribe().borrow().clone()
    }

    /// Returns when the database has failed, and why.
    pub async fn until_failed(&self) -> Arc<str> {
        let mut failed = self.tables().db.health().subscribe();
        loop {
            if let Some(reason) = &*failed.borrow_and_update() {
                return Arc::clone(reason);
            }
            if failed.changed().await.is_err() {
                // The sender lives as long as the engine.
                std::future::pending::<()>().await;
            }
        }
    }

    /// The groups that have a state here.
    ///
    /// # Errors
    /// The engine fails.
    pub fn groups(&self) -> Result<Vec<GroupId>, StoreError> {
        let live = |(_, m): (u64, SlotMeta)| (m.state == SlotState::Live).then_some(m.group);
        Ok(self.tables().slots()?.into_iter().filter_map(live).collect())
    }

    /// Bytes on disk, for all keyspaces together.
    ///
    /// # Errors
    /// The engine fails.
    pub fn disk_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.disk_usage().physical_bytes)
    }

    /// The size of the engine's files, and the free space of their file system.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        self.tables().db.disk_usage()
    }

    /// Makes the free space that the engine needs part of the log store's [`space`](pontoon_storage::LogStore::space).
    pub fn report_space_to(&self, report: SpaceReport) {
        self.tables().db.report_space_to(report);
    }

    /// Bytes written and not yet in files, which the engine holds in memory. They go up and down as buffers fill and are emptied.
    #[must_use]
    pub fn write_buffer_bytes(&self) -> u64 {
        self.tables().db.dirty_bytes()
    }

    /// Bytes of memory in the page cache.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        self.tables().db.cached_bytes()
    }

    /// What goes on with keyspaces for longer than a moment: backups, saved ones.
    #[must_use]
    pub fn works(&self) -> &Works {
        &self.tables().works
    }

    pub(crate) fn tables(&self) -> &Arc<Tables> {
        &self.0.tables
    }

    pub(crate) fn submit(&self, job: impl Job + 'static) {
        self.0.background.submit(job);
    }

    /// Calls `done` with the applied index of `meta` when `commit` is durable.
    pub(crate) fn start_sync(&self, meta: &SlotMeta, commit: u64, done: SyncDone) {
        let (group, applied) = (meta.group, meta.applied);
        self.tables().db.when_durable(commit, move |synced| {
            done(synced.map(|()| applied).map_err(|e| machine_error(group, e)));
        });
    }

    /// Notes whether a keyspace has leases that have to be looked after.
    pub(crate) fn note_leased(&self, keyspace: &Arc<Keyspace>) {
        let mut leased = self.0.leased.lock().unwrap_or_else(PoisonError::into_inner);
        if keyspace.leases().is_empty() {
            leased.remove(&keyspace.group());
        } else {
            leased.insert(keyspace.group(), Arc::downgrade(keyspace));
        }
    }

    /// Notes that a keyspace is open.
    pub(crate) fn note_open(&self, keyspace: &Arc<Keyspace>) {
        let mut open = self.0.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.insert(keyspace.group(), Arc::downgrade(keyspace));
    }

    /// Notes that a keyspace was opened, or has changed.
    pub(crate) fn note_changed(&self, keyspace: &Arc<Keyspace>) {
        let mut changed = self.0.changed.lock().unwrap_or_else(PoisonError::into_inner);
        changed.insert(keyspace.group(), Arc::downgrade(keyspace));
    }

    /// The keyspaces that were opened or have changed since this was asked last: there may be many, and few that are busy.
    pub(crate) fn take_changed(&self) -> Vec<Arc<Keyspace>> {
        let changed = std::mem::take(&mut *self.0.changed.lock().unwrap_or_else(PoisonError::into_inner));
        changed.into_values().filter_map(|keyspace| keyspace.upgrade()).collect()
    }

    /// The keyspace of a group, if it is open.
    #[must_use]
    pub fn keyspace(&self, group: GroupId) -> Option<Arc<Keyspace>> {
        self.0.open.lock().unwrap_or_else(PoisonError::into_inner).get(&group)?.upgrade()
    }

    /// The keyspaces that are open.
    #[must_use]
    pub fn keyspaces(&self) -> Vec<Arc<Keyspace>> {
        let mut open = self.0.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|_, keyspace| keyspace.strong_count() > 0);
        open.values().filter_map(Weak::upgrade).collect()
    }

    /// The open keyspaces that have leases.
    pub(crate) fn leased(&self) -> Vec<Arc<Keyspace>> {
        let mut leased = self.0.leased.lock().unwrap_or_else(PoisonError::into_inner);
        leased.retain(|_, keyspace| keyspace.strong_count() > 0);
        leased.values().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn dormant(&self) -> MutexGuard<'_, BTreeMap<GroupId, u64>> {
        self.0.dormant.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that an image is written to a slot, whose meta record is there.
    pub(crate) fn note_image(&self, group: GroupId, slot: u64) {
        self.0.images.lock().unwrap_or_else(PoisonError::into_inner).insert((group, slot));
    }

    /// The slots with images of a group, finished or not.
    pub(crate) fn images_of(&self, group: GroupId) -> Result<Vec<(u64, SlotMeta)>, StoreError> {
        let mut noted = self.0.images.lock().unwrap_or_else(PoisonError::into_inner);
        let slots: Vec<_> = noted.range((group, 0)..=(group, u64::MAX)).map(|(_, slot)| *slot).collect();
        let mut images = Vec::new();
        for slot in slots {
            match self.tables().slot_meta(slot)? {
                Some(meta) if matches!(meta.state, SlotState::Staging | SlotState::Staged) => {
                    images.push((slot, meta));
                }
                _ => _ = noted.remove(&(group, slot)),
            }
        }
        Ok(images)
    }

    /// Takes a slot nobody has used. The caller writes its meta record before anything else goes there.
    pub(crate) fn take_slot(&self) -> u64 {
        let mut next: MutexGuard<'_, u64> = self.0.next_slot.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = *next;
        *next += 1;
        slot
    }
}
