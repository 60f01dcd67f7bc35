//! The tables of a store's one database: how they are opened, and when they are synced.
//!
//! Nothing is synced when it is applied: the log is durable, and what a crash takes from here is applied again. This
//! needs the engine to come back at *some* batch boundary, all tables at the same one. fjall gives that: a batch is one
//! record of its journal, and before a table's buffer is flushed to a file the journal is synced up to there. The
//! second holds only with a single worker thread (with two, one may seal a buffer between the other's sync and flush),
//! which is why the number of workers is no option. What a power cut or a failed sync does to that is in `journal.rs`.
//!
//! # Why fjall
//! The state is applied without syncs, gives room back under long overwrites, and serves old revisions. A state in
//! memory with checkpoint files would be faster, but memory would bound the data, and a restart would read
//! everything. The log's sled gives no room back under data that lives long, and would tie the fate of the log to
//! that of the state.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, CompressionPolicy};
use fjall::{
    AbstractTree as _, CompressionType, Database, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode,
    Readable as _, Snapshot,
};
use pontoon_measure::works::Works;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::answers::Answers;
use crate::buffers::Buffers;
use crate::changes::{Changes, Common};
use crate::commits::{Commits, OwnCommits};
use crate::creation::Creation;
use crate::error::StoreError;
use crate::failing::Failing;
use crate::heads::Heads;
use crate::inventory::Inventory;
use crate::journal;
use crate::low_priority::LowPriority;
use crate::mvcc::records::Revision;
use crate::mvcc::slot::{self, SlotMeta};
use crate::set_aside;
use crate::writeback::Writeback;

/// Bounds of the embedded database. They hold for the store, not for each keyspace.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Bytes of decompressed blocks kept for reads. Default 8 MiB. Too small: reads of cold keys decompress again.
    pub cache_bytes: u64,
    /// Bytes that the write buffers of all tables aim at in total, before they are flushed. Default 16 MiB. Too small:
    /// many small files to merge; too large: memory, and a longer replay at start.
    pub write_buffer_bytes: u64,
    /// Bytes of the database's own journal on disk before tables are flushed to shorten it. Default 128 MiB, at least
    /// 64 MiB. Bounds the replay at start.
    pub journal_bytes: u64,
    /// How many records a background step (removal of compacted versions, clearing of old slots) takes at once.
    /// Default 512. Larger steps finish earlier and make writes wait longer.
    pub background_step_records: usize,
    /// The rest between two background steps, in milliseconds. Default 2. Skipped while a client waits for a
    /// physical compaction.
    pub background_pause_ms: u64,
    /// Bytes of large answers (more than 64 KiB) that are gathered and sent at a time, and so the most that one answer may
    /// take; as many again for those of transactions. Default 512 MiB, at least 1 MiB. While an answer is encoded it takes
    /// up to three times its size. Too small: long lists are refused, or wait for each other.
    pub answers_bytes_max: u64,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 8 << 20,
            write_buffer_bytes: 16 << 20,
            journal_bytes: 128 << 20,
            background_step_records: 512,
            background_pause_ms: 2,
            answers_bytes_max: 512 << 20,
        }
    }
}

/// How many files of tables the engine keeps open at most, in a process that may have `limit` open files. A merge opens a few
/// more for a moment.
#[must_use]
pub fn table_files_max(limit: usize) -> usize {
    (limit / 4).min(900)
}

/// Of the database's worker: a third of what a thread of the usual priority gets beside it. Less, and it could fall behind for so long
/// that writes have to wait for it.
const NICE: i32 = 5;

/// What the files of a table aim at when they are merged, in bytes. Each is synced as a whole, and the log's syncs wait for that; files of 64 MiB
/// made the p99 of writes two to three times as long. Smaller ones would be too many for a large store.
const FILE_BYTES: u64 = 8 << 20;

/// Of a block of values, which is read as a whole. With the engine's own size, a list of Kubernetes' objects would read a block for every
/// second one, and take a quarter longer. Directories of earlier builds keep theirs.
const VALUE_BLOCK_BYTES: u32 = 16 << 10;
/// Of any other block: the engine's own size.
const BLOCK_BYTES: u32 = 4 << 10;

/// How many tables there are.
const TABLES: usize = 7;

/// Versions that the removal of compacted ones has passed and left, by slot and revision: how long each is, and whether it is in `index`.
type Passed = BTreeMap<(u64, Revision), (usize, bool)>;

/// The tables; see `mvcc/records.rs` and `mvcc/slot.rs` for what they hold. One for all keyspaces.
pub(crate) struct Tables {
    pub(crate) db: Database,
    pub(crate) meta: fjall::Keyspace,
    pub(crate) current: fjall::Keyspace,
    pub(crate) history: fjall::Keyspace,
    pub(crate) index: fjall::Keyspace,
    pub(crate) lease: fjall::Keyspace,
    pub(crate) once: fjall::Keyspace,
    pub(crate) control: fjall::Keyspace,
    pub(crate) heads: Arc<Heads>,
    pub(crate) passed: Mutex<Passed>,
    pub(crate) writeback: Writeback,
    pub(crate) common: Common,
    pub(crate) commits: Commits,
    pub(crate) answers: Answers,
    pub(crate) failing: Failing,
    /// Held while a batch is written; see [`Tables::snapshot`].
    whole: RwLock<()>,
    pub(crate) dir: Box<Path>,
    /// It has failed, and the next start knows it.
    pub(crate) suspected: AtomicBool,
    /// What goes on with keyspaces for longer than a moment.
    pub(crate) works: Works,
    pub(crate) low_priority: LowPriority,
}

impl Tables {
    pub(crate) fn open(dir: &Path, options: &EngineOptions) -> Result<Self, StoreError> {
        let creation = Creation::begin(dir).map_err(fjall::Error::Io)?;
        let (mut listed, mut is_suspicious) = (None, false);
        if creation.is_none() {
            is_suspicious = set_aside::marked(dir)?;
            listed = Inventory::check(dir, TABLES)?;
        }
        let last_batch = journal::prepare(dir).map_err(fjall::Error::Io)?;
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        let builder = Database::builder(dir)
            .cache_size(options.cache_bytes)
            // Its own default may be all that there is. Half: a merge keeps its sources and its results open.
            .max_cached_files(Some(table_files_max(limit) / 2))
            .worker_threads(1)
            .max_journaling_size(u64::MAX)
            // The journal's buffer is written when it is full and when it is synced. What a killed process loses
            // with it is applied again from the log.
            .manual_journal_persist(true);
        let db = open_behind(|| builder.open())?;
        let share = |percent: u64| (options.write_buffer_bytes / 100 * percent).max(1 << 20);
        let mut limits = Vec::new();
        let mut table = |name: &str, percent: u64, hits: bool| {
            // It would be made anew, and empty.
            if listed.as_ref().is_some_and(|listed| listed.has(name)) && !db.keyspace_exists(name) {
                return Err(StoreError::damaged(format!(
                    "the engine does not know its table {name} any more"
                )));
            }
            let block_bytes = if name == "history" { VALUE_BLOCK_BYTES } else { BLOCK_BYTES };
            let table = db.keyspace(name, || {
                KeyspaceCreateOptions::default()
                    // `buffers.rs` says why. Directories of earlier builds keep the limits that they were made with.
                    .max_memtable_size(u64::MAX)
                    .expect_point_read_hits(hits)
                    .data_block_size_policy(BlockSizePolicy::all(block_bytes))
                    .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(FILE_BYTES)))
                    // Fresh files are rewritten soon: not worth the compressor's time.
                    .data_block_compression_policy(CompressionPolicy::new([
                        CompressionType::None,
                        CompressionType::None,
                        CompressionType::Lz4,
                    ]))
            })?;
            limits.push((table.clone(), share(percent)));
            Ok(table)
        };
        let meta = table("meta", 8, false)?;
        let current = table("current", 20, false)?;
        // Every revision that is looked up is there.
        let history = table("history", 50, true)?;
        let index = table("index", 16, false)?;
        let lease = table("lease", 6, false)?;
        let once = table("once", 6, false)?;
        let control = table("control", 2, false)?;
        let is_ahead =
            |last| limits.iter().any(|(table, _)| table.tree.get_highest_persisted_seqno() > Some(last));
        if last_batch.is_some_and(is_ahead) {
            return Err(StoreError::damaged(
                "its journal ends before what its tables have: the disk lost synced writes",
            ));
        }
        if is_suspicious {
            set_aside::read_all(dir, &db, limits.iter().map(|(table, _)| table))?;
        }
        let made = Inventory::of(limits.iter().map(|(table, _)| (&**table.name(), table.path())));
        if listed.as_ref() != Some(&made) {
            made.write(dir).map_err(fjall::Error::Io)?;
        }
        let buffers = Buffers::new(db.clone(), dir.to_owned(), limits, options.journal_bytes.max(64 << 20));
        let failing = Failing::new(db.clone());
        let heads = Arc::<Heads>::default();
        let writeback = Writeback::start(dir.to_owned(), buffers, Arc::clone(&heads), failing.clone())
            .map_err(fjall::Error::Io)?;
        let tables = Self {
            meta,
            current,
            history,
            index,
            lease,
            once,
            control,
            heads,
            passed: Mutex::default(),
            writeback,
            common: Common::default(),
            commits: Commits::default(),
            answers: Answers::new(options.answers_bytes_max),
            failing,
            whole: RwLock::default(),
            dir: dir.into(),
            suspected: AtomicBool::default(),
            works: Works::default(),
            low_priority: LowPriority::default(),
            db,
        };
        creation.map_or(Ok(()), Creation::done).map_err(fjall::Error::Io)?;
        Ok(tables)
    }

    /// Notes that the engine has failed while it ran: the next start looks whether its files are damaged.
    pub(crate) fn suspect(&self, error: &StoreError) {
        let may_be_damaged = error.is_damage() || matches!(error, StoreError::Engine(fjall::Error::Poisoned));
        if may_be_damaged && !self.suspected.swap(true, Ordering::Relaxed) {
            set_aside::suspect(&self.dir, error);
        }
    }

    /// The state of all tables as of one moment.
    ///
    /// The engine lets a snapshot see a batch that is half written: when its worker has written a file, it declares visible all
    /// that has begun by then. So no snapshot is taken meanwhile.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let _no_batch = self.whole.read().unwrap_or_else(PoisonError::into_inner);
        self.db.snapshot()
    }

    /// Writes a batch, which snapshots see as a whole or not at all.
    pub(crate) fn commit(&self, batch: OwnedWriteBatch) -> fjall::Result<()> {
        let _no_snapshot = self.whole.write().unwrap_or_else(PoisonError::into_inner);
        batch.commit()
    }

    pub(crate) fn write(&self, changes: Changes) -> fjall::Result<()> {
        self.commit(changes.into_batch(&self.db))
    }

    pub(crate) fn persist(&self) -> Result<(), StoreError> {
        let last = self.commits.last();
        self.db.persist(PersistMode::SyncAll)?;
        self.commits.synced(last);
        Ok(())
    }

    /// A machine has committed what it applied up to `index`.
    pub(crate) fn committed(&self, own: &mut OwnCommits, index: LogIndex) {
        own.committed(&self.commits, index);
        self.writeback.committed();
    }

    /// Makes durable what a machine has applied up to `index`, unless somebody else's sync has just done that. Returns up to where it
    /// is.
    pub(crate) fn sync(&self, own: &mut OwnCommits, index: LogIndex) -> Result<LogIndex, StoreError> {
        if let Some(durable) = own.durable(&self.commits) {
            return Ok(durable);
        }
        self.persist()?;
        Ok(index)
    }

    pub(crate) fn slot_meta(&self, slot: u64) -> Result<Option<SlotMeta>, StoreError> {
        self.meta.get(slot::meta_key(slot))?.map(|bytes| SlotMeta::decode(&bytes)).transpose()
    }

    /// The live slot of a group.
    pub(crate) fn live_slot(&self, group: GroupId) -> Result<Option<(u64, SlotMeta)>, StoreError> {
        let Some(record) = self.meta.get(slot::group_key(group))? else { return Ok(None) };
        let slot = slot::decode_group(&record)?;
        let meta = self.slot_meta(slot)?.ok_or_else(|| {
            StoreError::damaged(format!("meta: slot {slot} of group {group} has no record"))
        })?;
        Ok(Some((slot, meta)))
    }

    /// Every slot there is.
    pub(crate) fn slots(&self) -> Result<Vec<(u64, SlotMeta)>, StoreError> {
        let mut slots = Vec::new();
        for guard in self.snapshot().prefix(&self.meta, [slot::META_PREFIX]) {
            let (key, value) = guard.into_inner()?;
            slots.push((slot::slot_of_meta_key(&key)?, SlotMeta::decode(&value)?));
        }
        Ok(slots)
    }
}

/// Opens the database on a thread whose nice value its worker inherits: flushing and merging take a processor for tenths of a
/// second, and clients should not wait for that.
fn open_behind(open: impl FnOnce() -> fjall::Result<Database> + Send) -> Result<Database, StoreError> {
    std::thread::scope(|scope| {
        let opening = scope.spawn(|| {
            // Without the right to say so it works as everybody else.
            let _ = rustix::process::setpriority_process(None, NICE);
            open()
        });
        match opening.join() {
            Ok(opened) => Ok(opened?),
            // Its assertions are about what it finds in its files.
            Err(panic) => {
                let words = panic.downcast_ref::<String>().map(String::as_str);
                let words =
                    words.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
                Err(StoreError::damaged(format!("the engine panicked when it was opened: {words}")))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (A file that the engine's worker had written made a batch visible that was half applied: a read saw half of a
    /// transaction.)
    #[test]
    fn a_snapshot_has_all_of_a_batch_or_nothing() {
        const KEYS: u64 = 300;
        let dir = tempfile::tempdir().unwrap();
        let tables = Tables::open(dir.path(), &EngineOptions::default()).unwrap();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for n in 0..200u64 {
                    let mut batch = tables.db.batch();
                    for key in 0..KEYS {
                        batch.insert(&tables.current, key.to_be_bytes(), n.to_be_bytes());
                    }
                    tables.commit(batch).unwrap();
                    if n % 2 == 0 {
                        tables.lease.insert("a", "b").unwrap();
                        tables.lease.rotate_memtable().unwrap();
                    }
                }
                is_done.store(true, Ordering::Relaxed);
            });
            while !is_done.load(Ordering::Relaxed) {
                let snapshot = tables.snapshot();
                let value = |key: u64| snapshot.get(&tables.current, key.to_be_bytes()).unwrap();
                assert_eq!(value(0), value(KEYS - 1));
            }
        });
    }
}
