//! The database of a store, with the state that all its keyspaces share.
//!
//! Applying a command syncs nothing: the Raft log is durable, and what a crash takes from the database is applied again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use pontoon_measure::works::Works;
use pontoon_platform::fs::File;
use pontoon_raft_core::types::GroupId;

use crate::archive::gate::FenceGate;
use crate::check::Limits;
use crate::db::{self, Batch, Database, Snapshot, Survey, Table, is_page_error};
use crate::engine::creation::Creation;
use crate::engine::format;
use crate::engine::group_commit::GroupCommit;
use crate::engine::{layout, quarantine};
use crate::error::StoreError;
use crate::limits::responses::ResponsePools;
use crate::mvcc::compaction::deferrals::Deferrals;
use crate::mvcc::slot::{self, SlotMeta};

/// Limits of the embedded database. They hold for the store, not for each keyspace.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// The size of the page cache in bytes. Default 8 MiB. If it is too small, reads go to the file system more often.
    pub cache_bytes: u64,
    /// Changed pages are written to disk before they take this much memory, and writes wait at three times as much.
    /// Default 16 MiB, at least 1 MiB. If it is too small, the same pages are written more often. A store with many groups
    /// raises both limits by up to a quarter of `cache_bytes`, and shrinks the cache to make room.
    pub write_buffer_bytes: u64,
    /// The number of records in one step of background work, such as removing compacted versions. Default 512. Larger
    /// steps finish earlier and make writes wait longer.
    pub background_step_records: usize,
    /// The shortest pause between two background steps, in milliseconds. Default 2. Skipped while a client waits for a
    /// physical compaction.
    pub background_pause_ms: u64,
    /// The memory budget for large responses (more than 64 KiB), which also limits the size of one response.
    /// Responses of transactions have a second budget of the same size. Default 512 MiB, at least 1 MiB.
    /// Encoding a response takes up to three times its size. If the budget is too small, long lists are
    /// rejected or wait for each other.
    pub answers_bytes_max: u64,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 8 << 20,
            write_buffer_bytes: 16 << 20,
            background_step_records: 512,
            background_pause_ms: 2,
            answers_bytes_max: 512 << 20,
        }
    }
}

impl EngineOptions {
    /// The smallest memory budget.
    pub const MEMORY_BUDGET_MIN: u64 = 16 << 20;

    /// Divides a memory budget in bytes between the write buffers and the page cache. A smaller budget than
    /// [`MEMORY_BUDGET_MIN`](Self::MEMORY_BUDGET_MIN) counts as that.
    #[must_use]
    pub fn with_memory_budget(self, bytes: u64) -> Self {
        let bytes = bytes.max(Self::MEMORY_BUDGET_MIN);
        // The Raft log asks for a database checkpoint every 16 MiB, so a larger write buffer would rarely
        // fill.
        let write_buffer_bytes = (bytes / 8).min(16 << 20);
        // Reserve four write buffers: commits may fill three, and the segment cleaner needs one.
        Self { write_buffer_bytes, cache_bytes: bytes - 4 * write_buffer_bytes, ..self }
    }
}

/// The most segment files that the engine keeps open, in a process that may have `limit` open files.
#[must_use]
pub fn table_files_max(limit: usize) -> usize {
    (limit / 4).min(900)
}

pub(crate) struct Tables {
    pub(crate) db: Database,
    pub(crate) group_commit: GroupCommit,
    pub(crate) answers: ResponsePools,
    /// The compacted versions whose removal is deferred.
    pub(crate) deferrals: Arc<Deferrals>,
    pub(crate) dir: Box<Path>,
    /// Long-running operations on keyspaces, such as backups.
    pub(crate) works: Works,
    pub(crate) accounts: Arc<crate::accounts::Accounts>,
    /// Whether a standby has fenced all keyspaces of the cluster.
    pub(crate) is_taken_over: AtomicBool,
    pub(crate) fence_gate: FenceGate,
    /// The periodic progress notifications that were skipped under overload.
    pub(crate) skipped_progress: AtomicU64,
    /// The limits of keyspaces that have none of their own. Set when background maintenance starts.
    pub(crate) default_limits: OnceLock<Limits>,
    undecodable: Mutex<BTreeMap<GroupId, String>>,
    spared_from_replacement: Mutex<BTreeSet<GroupId>>,
    /// The lock on the engine's directory. It is declared after `db`, so that it is released after the last
    /// checkpoint.
    _lock: File,
}

impl Tables {
    pub(crate) fn open(dir: &Path, options: &EngineOptions) -> Result<Self, StoreError> {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let limits = db::Options {
            cache_bytes: options.cache_bytes,
            write_buffer_bytes: options.write_buffer_bytes,
            // The cache of open segment files gets half of the engine's file descriptors. The other half is for
            // files that readers still hold after the cache has evicted them.
            open_files_max: table_files_max(limit) / 2,
            layout: layout::needed,
        };
        let (lock, db) = match Creation::begin(dir)? {
            Some(creation) => {
                let opened = (format::lock(dir)?, Database::create(dir, limits)?);
                format::write_marker(dir)?;
                format::write_version(dir)?;
                creation.done()?;
                opened
            }
            None => open_existing(dir, limits)?,
        };
        Ok(Self {
            db,
            group_commit: GroupCommit::default(),
            answers: ResponsePools::new(options.answers_bytes_max),
            deferrals: Arc::default(),
            dir: dir.into(),
            works: Works::default(),
            accounts: Arc::default(),
            is_taken_over: AtomicBool::new(false),
            fence_gate: FenceGate::default(),
            skipped_progress: AtomicU64::new(0),
            default_limits: OnceLock::new(),
            undecodable: Mutex::default(),
            spared_from_replacement: Mutex::default(),
            _lock: lock,
        })
    }

    /// Reports a group's state as damaged if `error` says that one of its records does not decode. The database handles
    /// damaged pages itself.
    pub(crate) fn report(&self, group: GroupId, error: &StoreError) {
        if error.is_damage()
            && !is_page_error(error)
            && self.undecodable().insert(group, error.to_string()).is_none()
        {
            self.db.report_damage();
        }
    }

    /// The groups that have a record which does not decode, each with the error.
    pub(crate) fn undecodable(&self) -> MutexGuard<'_, BTreeMap<GroupId, String>> {
        self.undecodable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The groups whose state machines have stopped at a damaged page or an unknown command.
    pub(crate) fn spared_from_replacement(&self) -> MutexGuard<'_, BTreeSet<GroupId>> {
        self.spared_from_replacement.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        self.db.snapshot()
    }

    /// Reads the latest value of a key.
    pub(crate) fn get(&self, table: Table, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StoreError> {
        self.snapshot().get(table, key)
    }

    /// Commits the metadata record of the state with the key prefix `slot`, in a batch of its own.
    pub(crate) fn put_slot(&self, slot: u64, meta: &SlotMeta) -> Result<(), StoreError> {
        let mut batch = Batch::default();
        batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
        self.db.commit(&batch).map(drop)
    }

    pub(crate) fn slot_meta(&self, slot: u64) -> Result<Option<SlotMeta>, StoreError> {
        self.get(Table::Meta, slot::meta_key(slot))?.map(|bytes| SlotMeta::decode(&bytes)).transpose()
    }

    /// Returns the slot (key prefix) of a group's live state, with its metadata.
    pub(crate) fn live_slot(&self, group: GroupId) -> Result<Option<(u64, SlotMeta)>, StoreError> {
        let Some(record) = self.get(Table::Meta, slot::group_key(group))? else { return Ok(None) };
        let slot = slot::decode_group(&record)?;
        let meta = self.slot_meta(slot)?.ok_or_else(|| {
            StoreError::damaged(format!("meta: slot {slot} of group {group} has no record"))
        })?;
        Ok(Some((slot, meta)))
    }

    /// Returns all slots (key prefixes of stored states) whose metadata is readable.
    pub(crate) fn slots(&self) -> Result<Vec<(u64, SlotMeta)>, StoreError> {
        layout::slots(&self.snapshot())
    }
}

fn open_existing(dir: &Path, limits: db::Options) -> Result<(File, Database), StoreError> {
    let is_suspect = quarantine::marked(dir)?;
    #[cfg(feature = "fjall-migration")]
    let lock = crate::engine::migration::upgrade_and_lock(dir, limits)?;
    #[cfg(not(feature = "fjall-migration"))]
    let lock = format::require_current(dir).and_then(|()| format::lock(dir))?;
    format::check_version(dir)?;
    let db = Database::open(dir, limits)?;
    // The engine needs the table `meta` to open, and other pages are isolated when they are first read.
    db.survey_all(Survey::of_tables(&[Table::Meta]))?;
    db.isolate_suspects()?;
    if is_suspect {
        tracing::info!("the key-value engine failed when it last ran; verifying all its pages");
        db.survey_all(Survey::of_tables(&Table::ALL))?;
        quarantine::clear_marker(dir)?;
    }
    Ok((lock, db))
}
