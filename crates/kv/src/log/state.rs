//! The handle through which a log is read while the apply worker appends to it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_raft_core::types::{EntryId, GroupId, LogIndex};
use tokio::sync::watch;

use super::records::{LogEntry, decode_entry, entry_key, last_id, last_of};
use super::snapshot_records::LogSource;
use crate::db::Table;
use crate::engine::Engine;
use crate::error::StoreError;
use crate::mvcc::frames::SnapshotEncoder;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::slot::SlotMeta;

/// The bytes that an entry counts against a read's limit, in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The index range and size of a plain replicated log on this store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFigures {
    /// The index of the first entry; zero if there is none.
    pub first: LogIndex,
    /// The index of the last entry; zero if there is none.
    pub last: LogIndex,
    /// The last entry's id.
    pub last_id: EntryId,
    /// The last applied index of the group's Raft log on this store.
    pub applied: LogIndex,
    /// The total size of the log's entries in bytes, including their ids.
    pub bytes: u64,
}

/// One log's state on this store. Reads see the locally applied entries; reads and appends never block each other.
pub struct LogState {
    engine: Engine,
    group: GroupId,
    /// The last applied index of the group's Raft log.
    applied: AtomicU64,
    /// Reads fail until this entry is applied, because the state was lost and is still incomplete.
    withheld_until: AtomicU64,
    /// Publishes the index of the log's last entry.
    last: watch::Sender<LogIndex>,
    ended: watch::Sender<bool>,
}

impl fmt::Debug for LogState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogState").field("group", &self.group).finish_non_exhaustive()
    }
}

impl LogState {
    pub(super) fn new(engine: Engine, group: GroupId, last: LogIndex) -> Arc<Self> {
        Arc::new(Self {
            engine,
            group,
            applied: AtomicU64::new(0),
            withheld_until: AtomicU64::new(0),
            last: watch::Sender::new(last),
            ended: watch::Sender::new(false),
        })
    }

    pub(super) fn publish(&self, last: LogIndex) {
        self.last.send_if_modified(|known| std::mem::replace(known, last) != last);
    }

    /// Records the last applied index of the group's Raft log, which is 0 after this replica's state was
    /// discarded.
    pub(super) fn applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::Release);
    }

    pub(super) fn withhold(&self, until: LogIndex) {
        self.withheld_until.store(until.0, Ordering::Release);
    }

    /// Whether the state was lost and has not been fetched again yet. Reads on this store fail in that case.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.applied.load(Ordering::Acquire) < self.withheld_until.load(Ordering::Acquire)
    }

    pub(super) fn end(&self) {
        self.ended.send_replace(true);
    }

    /// The Raft group that replicates this log.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns a receiver of the index of the last entry on this store.
    #[must_use]
    pub fn last(&self) -> watch::Receiver<LogIndex> {
        self.last.subscribe()
    }

    /// Returns a receiver that changes when this replica is closed.
    #[must_use]
    pub fn ended(&self) -> watch::Receiver<bool> {
        self.ended.subscribe()
    }

    pub(super) fn read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        if self.is_withheld() {
            return Err(StoreError::withheld());
        }
        self.unguarded_read_snapshot()
    }

    fn unguarded_read_snapshot(&self) -> Result<ReadSnapshot<'_>, StoreError> {
        let tables = self.engine.tables();
        // If the replica was closed, report missing state as a removal and not as damage: a replica is closed
        // before it is destroyed.
        ReadSnapshot::of_group(tables, tables.snapshot(), self.group)
            .map_err(|error| if *self.ended.borrow() { StoreError::removed() } else { error })
    }

    /// Takes a snapshot of the log even while client reads are blocked because the state was lost.
    pub(super) fn unguarded_image(&self) -> Result<SnapshotEncoder<LogSource>, StoreError> {
        Ok(LogSource::image(&self.unguarded_read_snapshot()?))
    }

    /// Reads entries in order from the index `from`, within `entries_max` and `bytes_max`. Returns at least one if any
    /// exists.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(
        &self,
        from: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let read_snapshot = self.read_snapshot()?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let start = entry_key(read_snapshot.slot, from);
        let end = entry_key(read_snapshot.slot, LogIndex(u64::MAX));
        for item in read_snapshot.snapshot.range(Table::History, start.as_ref()..=end.as_ref()) {
            let (key, record) = item?;
            let entry = decode_entry(&key, &record)?;
            bytes += entry.data.len() + ENTRY_OVERHEAD_BYTES;
            if !entries.is_empty() && (entries.len() >= entries_max || bytes > bytes_max) {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns a summary of the log.
    ///
    /// # Errors
    /// The engine fails.
    pub fn figures(&self) -> Result<LogFigures, StoreError> {
        let read_snapshot = self.read_snapshot()?;
        let last = last_of(&read_snapshot.meta);
        let first = self.read(LogIndex::ZERO, 1, 0)?.first().map_or(LogIndex::ZERO, |entry| entry.index);
        let last_id = last_id(&read_snapshot.snapshot, read_snapshot.slot, last)?;
        let SlotMeta { applied, written_bytes, .. } = read_snapshot.meta;
        Ok(LogFigures { first, last, last_id, applied, bytes: written_bytes })
    }
}
