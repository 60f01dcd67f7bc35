//! A consistent view of a log, which later appends and trims do not change.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex};

use super::control::{Control, used_bytes};
use super::records::{
    Head, LogEntry, decode_entry, entry_keys, fingerprint, id_key, last_id, last_of, remembered_keys,
    split_remembered,
};
use crate::db::{Snapshot, Table};
use crate::engine::tables::Tables;
use crate::error::StoreError;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::slot::SlotMeta;

/// The bytes that an entry counts against a read's limit, in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The index range and size of a plain replicated log on this store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFigures {
    /// The index of the first entry that is not trimmed; zero if there is none.
    pub first: LogIndex,
    /// The index of the last entry, trimmed or not; zero if there is none.
    pub last: LogIndex,
    /// The last entry's id.
    pub last_id: EntryId,
    /// The last applied index of the group's Raft log on this store.
    pub applied: LogIndex,
    /// The total size of the log's entries in bytes, including their ids and the snapshot.
    pub bytes: u64,
}

/// The last trim of a log. All fields are zero if there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrimPoint {
    /// The index of the last trimmed entry.
    pub through: u64,
    /// The id of that entry.
    pub id: EntryId,
    /// The index of the trim itself.
    pub at: u64,
    /// The size of the user's snapshot, if there is one.
    pub snapshot_bytes: Option<u64>,
}

/// A consistent view of a log. It keeps the engine's files on disk until it is dropped.
#[derive(Clone)]
pub struct PinnedLog {
    snapshot: Snapshot,
    slot: u64,
    meta: SlotMeta,
    head: Head,
    control: Control,
    tables: Arc<Tables>,
}

impl fmt::Debug for PinnedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedLog").field("meta", &self.meta).finish_non_exhaustive()
    }
}

impl PinnedLog {
    pub(super) fn new(read_snapshot: ReadSnapshot<'_>) -> Result<Self, StoreError> {
        let ReadSnapshot { tables, snapshot, slot, meta } = read_snapshot;
        let (head, control) = (Head::read(&snapshot, slot)?, Control::read(&snapshot, slot)?);
        Ok(Self { head, control, snapshot, slot, meta, tables: Arc::clone(tables) })
    }

    /// Returns the last trim.
    #[must_use]
    pub fn trim(&self) -> TrimPoint {
        let Head { through, at, snapshot, .. } = self.head;
        TrimPoint { through, id: self.head.id(), at, snapshot_bytes: snapshot.map(|blob| blob.bytes) }
    }

    /// Returns the index of the last entry, trimmed or not.
    #[must_use]
    pub fn last(&self) -> LogIndex {
        last_of(&self.meta)
    }

    /// Returns the index of the last command that changed the log.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.last().0.max(self.head.at).max(self.control.at)
    }

    /// Returns the lowest index that the next entry can have.
    #[must_use]
    pub fn next_index(&self) -> u64 {
        self.meta.applied.0 + self.control.offset + 1
    }

    /// Returns the control record.
    #[must_use]
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Returns the index of the last command that fenced, unfenced, raised or opened the log.
    pub(crate) fn control_changed_at(&self) -> u64 {
        self.control.at
    }

    /// Returns whether an entry has this id, or a trimmed entry whose id is remembered.
    ///
    /// # Errors
    /// The engine fails.
    pub fn knows(&self, id: EntryId) -> Result<bool, StoreError> {
        Ok(self.snapshot.get(Table::Index, id_key(self.slot, id))?.is_some())
    }

    /// Returns the bytes of the entries after the index `after`, with their ids.
    ///
    /// # Errors
    /// The engine fails.
    pub fn bytes_after(&self, after: u64) -> Result<u64, StoreError> {
        let range = entry_keys(self.slot, after.clamp(self.head.through, self.last().0), u64::MAX);
        let key_bytes = range.start().len() as u64;
        let totals = self.snapshot.totals(Table::History, range)?;
        Ok(totals.bytes - totals.records * key_bytes)
    }

    /// Returns the entries from the index `from` that are not trimmed.
    pub(crate) fn entries(
        &self,
        from: LogIndex,
    ) -> impl Iterator<Item = Result<LogEntry, StoreError>> + Send + Sync + use<> {
        let range = entry_keys(self.slot, from.prev().0.max(self.head.through), u64::MAX);
        let tables = Arc::clone(&self.tables);
        self.snapshot.range(Table::History, range).map(move |record| {
            let _keeps_the_database_open = &tables;
            record.and_then(|(key, value)| decode_entry(&key, &value))
        })
    }

    /// As `LogState::read`.
    ///
    /// # Errors
    /// The engine fails.
    pub fn read(
        &self,
        from: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StoreError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in self.entries(from) {
            let entry = entry?;
            bytes += entry.data.len() + ENTRY_OVERHEAD_BYTES;
            if !entries.is_empty() && (entries.len() >= entries_max || bytes > bytes_max) {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// As `LogState::figures`.
    ///
    /// # Errors
    /// The engine fails.
    pub fn figures(&self) -> Result<LogFigures, StoreError> {
        let first = self.read(LogIndex::ZERO, 1, 0)?.first().map_or(LogIndex::ZERO, |entry| entry.index);
        let (last, bytes) = (self.last(), used_bytes(&self.meta, &self.head, &self.control));
        let last_id = last_id(&self.snapshot, self.slot, last)?;
        Ok(LogFigures { first, last, last_id, applied: self.meta.applied, bytes })
    }

    /// Returns a chunk of the user's snapshot by its number, or `None` after the last one.
    ///
    /// # Errors
    /// The engine fails.
    pub fn chunk(&self, number: u32) -> Result<Option<Bytes>, StoreError> {
        let Some(blob) = self.head.snapshot.filter(|blob| number < blob.chunks) else { return Ok(None) };
        let missing =
            || StoreError::damaged(format!("history: chunk {number} of a log's snapshot is missing"));
        self.snapshot.get(Table::History, blob.key(self.slot, number))?.ok_or_else(missing).map(Some)
    }

    /// Returns the remembered ids of the trimmed entries after the index `after`, in order. The data of each is its
    /// fingerprint.
    pub(crate) fn remembered(
        &self,
        after: u64,
    ) -> impl Iterator<Item = Result<LogEntry, StoreError>> + Send + Sync + use<> {
        let (after, through) = (after.max(self.head.forgotten).min(self.head.through), self.head.through);
        let swept =
            self.snapshot.range(Table::Index, remembered_keys(self.slot, after, through)).map(|record| {
                let (key, data) = record?;
                split_remembered(&key).map(|(index, id)| LogEntry { index, id, data })
            });
        let unswept =
            self.snapshot.range(Table::History, entry_keys(self.slot, after, through)).map(|record| {
                let (key, value) = record?;
                let entry = decode_entry(&key, &value)?;
                Ok(LogEntry { data: Bytes::copy_from_slice(&fingerprint(&entry.data)), ..entry })
            });
        swept.chain(unswept)
    }
}

/// Passes each readable chunk of a stopped log's snapshot to `chunk`, with its offset. Returns the last trim, as far as it is
/// readable.
pub(crate) fn salvage_snapshot(
    reader: &Snapshot,
    slot: u64,
    mut chunk: impl FnMut(TrimPoint, u64, &[u8]) -> std::io::Result<()>,
) -> Result<TrimPoint, StoreError> {
    let head = Head::read(reader, slot)?;
    let snapshot_bytes = head.snapshot.map(|blob| blob.bytes);
    let (trim, mut offset) =
        (TrimPoint { through: head.through, id: head.id(), at: head.at, snapshot_bytes }, 0);
    for key in head.snapshot.iter().flat_map(|blob| (0..blob.chunks).map(|number| blob.key(slot, number))) {
        // The offsets after a lost chunk are unknown.
        let Some(data) = reader.get(Table::History, key)? else { break };
        chunk(trim, offset, &data)?;
        offset += data.len() as u64;
    }
    Ok(trim)
}
