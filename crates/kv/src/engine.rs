//! The embedded database of a store, shared by all its keyspaces.
//!
//! Keyspaces have no tables of their own. Each record's key begins with the number of a *slot*, so thousands of
//! keyspaces need no files or write buffers. A group has one live slot. A snapshot from another store is written to a
//! fresh slot, which one small record then makes live. The old slot is cleared in the background.
//!
//! | topic | modules |
//! |---|---|
//! | writing | `tables` (the open database), `group_commit` (shared write batches), `background` (removals in small steps) |
//! | a group's state | `slots` (its lifecycle), `staging` (received snapshots), `dormant` (lazy loading), `usage` (sizes), `erasure` (its removal from the files) |
//! | the directory | `creation`, `format`, `migration` (from earlier releases), `quarantine` (of damaged files) |
//! | damaged pages | `layout` (the states that a page concerns), `damage` (their repair) |

pub(crate) mod background;
pub(crate) mod creation;
pub(crate) mod damage;
mod dormant;
pub(crate) mod durable_index;
mod erasure;
pub(crate) mod format;
pub(crate) mod group_commit;
pub(crate) mod layout;
#[cfg(feature = "fjall-migration")]
pub(crate) mod migration;
pub(crate) mod quarantine;
pub(crate) mod slots;
pub(crate) mod staging;
pub(crate) mod stop;
pub(crate) mod tables;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pontoon_measure::works::Works;
use pontoon_node::state_machine::{MachineError, SyncDone};
use pontoon_platform::sync::Mutex as PlatformMutex;
use pontoon_platform::task::in_order;
use pontoon_raft_core::types::GroupId;
use pontoon_storage::SpaceReport;
use pontoon_storage::background::BackgroundBudget;

use self::background::{Background, Clear, Job};
use self::staging::StagingFlag;
use self::tables::{EngineOptions, Tables};
use crate::db::{Batch, Table};
use crate::error::StoreError;
use crate::mvcc::slot::{self, SlotMeta, SlotState};
use crate::mvcc::state::Keyspace;
use pontoon_btree::DiskUsage;
use pontoon_platform::internal::sharing::pool::Pool;

/// Wraps an error of the engine for the node.
pub(crate) fn machine_error(group: GroupId, e: StoreError) -> MachineError {
    MachineError::with_source(format!("state of group {group}"), e)
}

struct Inner {
    tables: Arc<Tables>,
    background: Background,
    /// The next unused slot, the key prefix of one group's state.
    next_slot: Mutex<u64>,
    /// The slots (key prefixes) that may hold snapshots received from a leader, by group.
    images: Mutex<BTreeSet<(GroupId, u64)>>,
    /// The snapshots that are being received, by group and slot. A reception can outlive its state machine.
    receptions: Mutex<BTreeMap<(GroupId, u64), StagingFlag>>,
    /// The keyspaces and logs that were not opened at startup, with their sizes in bytes.
    dormant: Mutex<BTreeMap<GroupId, u64>>,
    /// The keyspaces that have leases.
    leased: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
    /// All keyspaces that are open.
    open: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
    /// The open keyspaces that have changed since the last [`Engine::take_changed`].
    changed: Mutex<BTreeMap<GroupId, Weak<Keyspace>>>,
    ledger: Mutex<damage::Ledger>,
    repairing: PlatformMutex<()>,
}

/// A store's storage engine. Cheap to clone. It syncs and closes when the last clone and the last keyspace are dropped.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

impl Engine {
    /// Opens or creates the database in `dir`, and resumes unfinished background work.
    ///
    /// # Errors
    /// The directory is unusable, locked by another process, or its manifest is damaged. A damaged one can be
    /// [quarantined](Self::quarantine). Damaged pages are no error here: they fail the reads that need them.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<Self, StoreError> {
        let tables = Arc::new(Tables::open(dir, options)?);
        let background = Background::start(Arc::clone(&tables), options);
        let slots = tables.slots()?;
        let live: BTreeMap<_, _> = slots
            .iter()
            .filter(|(_, meta)| meta.state == SlotState::Live)
            .map(|(_, meta)| (meta.group, meta.applied))
            .collect();
        let (snapshot, mut ledger) = (tables.snapshot(), damage::Ledger::default());
        // The numbers of slots whose metadata is lost must not be used again. They are all below this one.
        let is_metadata_lost = !snapshot.holes(Table::Meta, &layout::all_keys()).is_empty();
        let mut next_slot = if is_metadata_lost { snapshot.generation() << 32 } else { 1 };
        next_slot = next_slot.max(slot::next_slot(&snapshot)?);
        let mut images = BTreeSet::new();
        for (slot, mut meta) in slots {
            next_slot = next_slot.max(slot + 1);
            let garbage = match meta.state {
                SlotState::Staging
                    if snapshot.unchecked().get(Table::Meta, slot::aside_key(slot))?.is_some() =>
                {
                    ledger.aside.insert(meta.group, slot);
                    false
                }
                SlotState::Staging | SlotState::Dead => true,
                // A received snapshot that was never activated is obsolete if the live state has overtaken
                // it. Otherwise it is kept for activation.
                SlotState::Staged => live.get(&meta.group).is_some_and(|applied| *applied >= meta.applied),
                SlotState::Live => false,
            };
            if garbage {
                // Mark the obsolete copy of the group's state as dead before deleting it. The deletion takes
                // several steps, and a half-deleted state must never be used.
                meta.state = SlotState::Dead;
                tables.put_slot(slot, &meta)?;
                background.submit(Clear::new(slot));
            } else if meta.state == SlotState::Staged {
                images.insert((meta.group, slot));
            }
        }
        let engine = Self(Arc::new(Inner {
            tables,
            background,
            next_slot: Mutex::new(next_slot),
            images: Mutex::new(images),
            receptions: Mutex::default(),
            dormant: Mutex::default(),
            leased: Mutex::default(),
            open: Mutex::default(),
            changed: Mutex::default(),
            ledger: Mutex::new(ledger),
            repairing: PlatformMutex::default(),
        }));
        engine.damage().rebuild_metadata()?;
        Ok(engine)
    }

    /// Quarantines the files of a damaged engine ([`StoreError::is_damage`]), so that the next [`open`](Self::open)
    /// creates an empty one. Its groups must fetch their states from other replicas. The files are kept until
    /// [`delete_quarantined_files`](Self::delete_quarantined_files).
    ///
    /// # Errors
    /// An I/O error. The call may be retried.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn quarantine(dir: &Path) -> Result<(), StoreError> {
        Ok(quarantine::move_files(dir)?)
    }

    /// Clears the marker that the engine in `dir` failed in its last run, so that the next [`open`](Self::open) skips
    /// the check. For data that has no other copy: damaged parts then fail when they are read. Returns whether there
    /// was a marker.
    ///
    /// # Errors
    /// An I/O error.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn clear_suspect_marker(dir: &Path) -> Result<bool, StoreError> {
        Ok(quarantine::clear_marker(dir)?)
    }

    /// Whether the engine has damaged data that is not repaired yet.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn is_suspect(&self) -> bool {
        self.damage().remains() || self.tables().db.has_suspects()
    }

    /// Fails the engine as a database error would ([`failed`](Self::failed)), so that it accepts no more writes. The
    /// store's next start reopens it.
    pub fn fail(&self, reason: &str) {
        self.tables().db.health().fail(reason);
    }

    /// Whether quarantined files of a damaged engine exist.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn has_quarantined_files(&self) -> bool {
        quarantine::is_kept(&self.tables().dir)
    }

    /// Deletes the quarantined files. Call it once all groups have their states again.
    ///
    /// # Errors
    /// An I/O error.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn delete_quarantined_files(&self) -> Result<(), StoreError> {
        Ok(quarantine::delete(&self.tables().dir)?)
    }

    /// Deletes the state of a keyspace or a log. Its state machine must be closed.
    ///
    /// # Errors
    /// The engine fails.
    pub fn destroy_keyspace(&self, group: GroupId) -> Result<(), MachineError> {
        self.destroy_keyspaces(&[group])
    }

    /// Deletes the states of several groups atomically, with one checkpoint.
    ///
    /// # Errors
    /// As [`destroy_keyspace`](Self::destroy_keyspace).
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn destroy_keyspaces(&self, groups: &[GroupId]) -> Result<(), MachineError> {
        let meant: BTreeSet<_> = groups.iter().copied().collect();
        let destroy = || {
            let tables = self.tables();
            let mut batch = Batch::default();
            let mut dead = Vec::new();
            for group in &meant {
                self.dormant().remove(group);
                let of_group = (*group, 0)..=(*group, u64::MAX);
                let receptions: Vec<_> =
                    self.receptions().range(of_group).map(|(_, it)| it.clone()).collect();
                receptions.iter().for_each(StagingFlag::stop);
                let damage = self.damage();
                if damage.of(*group).is_some() {
                    damage.set_aside(*group)?;
                }
                damage.delete_aside(*group)?;
                for (slot, mut meta) in self.images_of(*group)?.into_iter().chain(tables.live_slot(*group)?) {
                    meta.state = SlotState::Dead;
                    batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
                    dead.push(slot);
                }
                batch.remove(Table::Meta, slot::group_key(*group));
            }
            tables.db.commit(&batch)?;
            // Start deleting the groups' records before writing the checkpoint. On a full disk, the checkpoint
            // may fit only if the deletion has already dropped their dirty pages.
            for slot in dead {
                self.submit(Clear::new(slot));
            }
            tables.db.persist()
        };
        destroy().map_err(|e| machine_error(groups.first().copied().unwrap_or_default(), e))
    }

    /// Blocks until a checkpoint has written all changes so far.
    ///
    /// # Errors
    /// The database has failed, or its disk is full.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn checkpoint(&self) -> Result<(), StoreError> {
        self.tables().db.persist()
    }

    /// The reason why the database has failed, if it has. After the first failed write it accepts no other, from any
    /// keyspace. A restart may clear the failure.
    #[must_use]
    pub fn failed(&self) -> Option<Arc<str>> {
        self.tables().db.health().subscribe().borrow().clone()
    }

    /// Waits until the database fails, and returns the reason.
    pub async fn until_failed(&self) -> Arc<str> {
        let mut failed = self.tables().db.health().subscribe();
        loop {
            if let Some(reason) = &*failed.borrow_and_update() {
                return Arc::clone(reason);
            }
            if in_order(failed.changed()).await.is_err() {
                // Unreachable in practice: the engine owns the watch channel's sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// The groups whose state machine data is in this engine.
    ///
    /// # Errors
    /// The engine fails.
    pub fn groups(&self) -> Result<Vec<GroupId>, StoreError> {
        let live = |(_, m): (u64, SlotMeta)| (m.state == SlotState::Live).then_some(m.group);
        let mut groups: Vec<_> = self.tables().slots()?.into_iter().filter_map(live).collect();
        let ledger = self.0.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        let only_aside: Vec<_> = ledger.aside.keys().filter(|group| !groups.contains(group)).collect();
        groups.extend(only_aside);
        Ok(groups)
    }

    /// Bytes on disk, for all keyspaces together.
    ///
    /// # Errors
    /// The engine fails.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn disk_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.disk_usage().physical_bytes)
    }

    /// Returns the pools of response memory, for metrics.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn pools(&self) -> [Arc<Pool>; 3] {
        self.tables().answers.pools()
    }

    /// The size of the engine's files, and the free space of their file system.
    #[must_use]
    pub fn disk_usage(&self) -> DiskUsage {
        self.tables().db.disk_usage()
    }

    /// Reports the engine's free disk space to the Raft log store from now on, so that
    /// [`space`](pontoon_storage::LogStore::space) also reflects the engine's needs.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn report_space_to(&self, report: SpaceReport) {
        self.tables().db.report_space_to(report);
    }

    /// Paces the engine's background work by its store's budget from now on.
    ///
    /// # Panics
    /// If it was called before.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn share_background(&self, budget: BackgroundBudget) {
        self.tables().db.share_background(budget);
    }

    /// Counts the periodic progress notifications that were skipped under overload.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn skipped_progress(&self) -> &std::sync::atomic::AtomicU64 {
        &self.tables().skipped_progress
    }

    /// The memory of changed pages that are not yet checkpointed. It rises and falls with each checkpoint.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn write_buffer_bytes(&self) -> u64 {
        self.tables().db.dirty_bytes()
    }

    /// Bytes of memory in the page cache.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.tables().db.cached_bytes()
    }

    /// The long-running operations on keyspaces, such as backups and saves.
    #[must_use]
    pub fn works(&self) -> &Works {
        &self.tables().works
    }

    /// The accounts of the keyspaces and logs.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn accounts(&self) -> &Arc<crate::accounts::Accounts> {
        &self.tables().accounts
    }

    pub(crate) fn tables(&self) -> &Arc<Tables> {
        &self.0.tables
    }

    pub(crate) fn submit(&self, job: impl Job + 'static) {
        self.0.background.submit(job);
    }

    /// Calls `done` with the applied index of `meta` when the database commit `commit` is durable.
    pub(crate) fn start_sync(&self, meta: &SlotMeta, commit: u64, done: SyncDone) {
        let (group, applied) = (meta.group, meta.applied);
        self.tables().db.when_durable(commit, move |synced| {
            done(synced.map(|()| applied).map_err(|e| machine_error(group, e)));
        });
    }

    /// Records whether a keyspace has leases that the expiry task must check.
    pub(crate) fn note_leased(&self, keyspace: &Arc<Keyspace>) {
        let mut leased = self.0.leased.lock().unwrap_or_else(PoisonError::into_inner);
        if keyspace.leases().is_empty() {
            leased.remove(&keyspace.group());
        } else {
            leased.insert(keyspace.group(), Arc::downgrade(keyspace));
        }
    }

    /// Records that a keyspace is open.
    pub(crate) fn note_open(&self, keyspace: &Arc<Keyspace>) {
        let mut open = self.0.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.insert(keyspace.group(), Arc::downgrade(keyspace));
    }

    /// Records that a keyspace was opened or has changed.
    pub(crate) fn note_changed(&self, keyspace: &Arc<Keyspace>) {
        let mut changed = self.0.changed.lock().unwrap_or_else(PoisonError::into_inner);
        changed.insert(keyspace.group(), Arc::downgrade(keyspace));
    }

    /// Returns the keyspaces that were opened or changed since the last call, so that maintenance need not scan the
    /// many idle ones.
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

    fn receptions(&self) -> MutexGuard<'_, BTreeMap<(GroupId, u64), StagingFlag>> {
        self.0.receptions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a received snapshot is being written under the key prefix `slot`, whose metadata record
    /// already exists.
    pub(crate) fn note_image(&self, group: GroupId, slot: u64) {
        self.0.images.lock().unwrap_or_else(PoisonError::into_inner).insert((group, slot));
    }

    /// Returns the slots (key prefixes) that hold a group's received snapshots, complete or not.
    pub(crate) fn images_of(&self, group: GroupId) -> Result<Vec<(u64, SlotMeta)>, StoreError> {
        let mut noted = self.0.images.lock().unwrap_or_else(PoisonError::into_inner);
        let slots: Vec<_> = noted.range((group, 0)..=(group, u64::MAX)).map(|(_, slot)| *slot).collect();
        let mut images = Vec::new();
        for slot in slots {
            let meta = self.tables().slot_meta(slot);
            match meta.or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })? {
                Some(meta) if matches!(meta.state, SlotState::Staging | SlotState::Staged) => {
                    images.push((slot, meta));
                }
                _ => _ = noted.remove(&(group, slot)),
            }
        }
        Ok(images)
    }

    /// The number from which on all slots are unused.
    fn next_slot(&self) -> u64 {
        *self.0.next_slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates an unused slot (key prefix). The caller must write its metadata record before any other.
    pub(crate) fn take_slot(&self) -> u64 {
        let mut next: MutexGuard<'_, u64> = self.0.next_slot.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = *next;
        *next += 1;
        slot
    }
}
