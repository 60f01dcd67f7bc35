//! The encoding of a log in the engine.
//!
//! | table | key after the slot prefix | value |
//! |---|---|---|
//! | `history` | index, 0 | the entry's id and payload |
//! | `history` | 0, 0 | the [`Head`], once the log has been trimmed |
//! | `history` | 0, 60 | the control record (`control.rs`), once the log has been fenced, raised or loaded |
//! | `history` | 0, area and number | a chunk of a snapshot |
//! | `control` | `g` | the revision of the last access barrier (`access.rs`) |
//! | `index` | id | the index of the entry, trimmed or not |
//! | `index` | 16 zeros, index, id | the fingerprint of a trimmed entry whose id is remembered |
//!
//! The slot's `written_bytes` is the sum of its values in `history`.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex};
use prost::Message as _;

use crate::db::{Snapshot, Table};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::records::Revision;
use crate::mvcc::slot::SlotMeta;

/// One entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's index in the log.
    pub index: LogIndex,
    /// The entry's id, which deduplicates appends.
    pub id: EntryId,
    /// The entry's payload.
    pub data: Bytes,
}

/// A user's snapshot, complete or still being uploaded.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Blob {
    /// The uploader's id for its chunks; 0 if it sent a single one.
    #[prost(fixed64, tag = "1")]
    pub(super) upload: u64,
    /// The last entry that the snapshot covers.
    #[prost(uint64, tag = "2")]
    pub(super) through: u64,
    /// Selects one of two key ranges, so that an upload does not overwrite the current snapshot.
    #[prost(bool, tag = "3")]
    pub(super) area: bool,
    #[prost(uint32, tag = "4")]
    pub(super) chunks: u32,
    #[prost(uint64, tag = "5")]
    pub(super) bytes: u64,
    #[prost(fixed32, tag = "6")]
    pub(super) crc: u32,
}

impl Blob {
    /// The key of a chunk. A snapshot has at most 2^30 bytes, and no chunk is empty.
    pub(super) fn key(&self, slot: u64, chunk: u32) -> keys::ShortKey {
        head_key(slot, (1 << (30 + u32::from(self.area))) + chunk)
    }
}

/// The state of a log that precedes its entries. The default is that of a log that was never trimmed.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Head {
    /// The index of the last trimmed entry.
    #[prost(uint64, tag = "1")]
    pub(super) through: u64,
    #[prost(fixed64, tag = "2")]
    id_high: u64,
    #[prost(fixed64, tag = "3")]
    id_low: u64,
    /// The index of the command that last changed `through` or `snapshot`.
    #[prost(uint64, tag = "4")]
    pub(super) at: u64,
    /// The ids of the entries up to this index are forgotten.
    #[prost(uint64, tag = "5")]
    pub(super) forgotten: u64,
    #[prost(message, optional, tag = "6")]
    pub(super) snapshot: Option<Blob>,
    #[prost(message, optional, tag = "7")]
    pub(super) upload: Option<Blob>,
}

impl Head {
    pub(super) fn read(reader: &Snapshot, slot: u64) -> Result<Self, StoreError> {
        let record = reader.get(Table::History, head_key(slot, 0))?.unwrap_or_default();
        Self::decode(record).map_err(|_| StoreError::damaged("history: a log's head cannot be decoded"))
    }

    /// The id of the last trimmed entry.
    pub(super) fn id(&self) -> EntryId {
        EntryId((u128::from(self.id_high) << 64) | u128::from(self.id_low))
    }

    pub(super) fn set_through(&mut self, index: LogIndex, id: EntryId) {
        (self.through, self.id_high, self.id_low) = (index.0, (id.0 >> 64) as u64, id.0 as u64);
    }
}

/// The key of the head, with `sub` 0, or of a chunk. No entry has the index 0.
pub(super) fn head_key(slot: u64, sub: u32) -> keys::ShortKey {
    keys::history_key(slot, Revision { main: 0, sub })
}

/// The keys of the entries after `after`, up to and including `through`.
pub(super) fn entry_keys(slot: u64, after: u64, through: u64) -> RangeInclusive<keys::ShortKey> {
    let start = keys::history_key(slot, Revision { main: after.cast_signed(), sub: u32::MAX });
    start..=keys::history_key(slot, Revision { main: through.cast_signed(), sub: u32::MAX })
}

/// The key of a trimmed entry's fingerprint. No entry has the id that it begins with.
pub(super) fn remembered_key(slot: u64, index: LogIndex, id: EntryId) -> Vec<u8> {
    [&id_key(slot, EntryId::NONE)[..], &index.0.to_be_bytes(), &id.0.to_be_bytes()].concat()
}

/// The keys of the fingerprints of the entries after `after`, up to and including `through`.
pub(super) fn remembered_keys(slot: u64, after: u64, through: u64) -> Range<Vec<u8>> {
    let first = |index: u64| remembered_key(slot, LogIndex(index.saturating_add(1)), EntryId::NONE);
    first(after)..first(through.max(after))
}

/// Returns the index and the id that a [`remembered_key`] ends with.
pub(super) fn split_remembered(key: &[u8]) -> Result<(LogIndex, EntryId), StoreError> {
    let fields = || {
        let (rest, id) = key.split_last_chunk()?;
        Some((LogIndex(u64::from_be_bytes(*rest.last_chunk()?)), EntryId(u128::from_be_bytes(*id))))
    };
    fields().ok_or_else(|| StoreError::damaged("index: the key of a trimmed entry is too short"))
}

/// Returns the hash that stands for the payload of a trimmed entry. It tells a retry from the reuse of an id.
#[must_use]
pub fn fingerprint(data: &[u8]) -> [u8; 8] {
    xxhash_rust::xxh3::xxh3_64(data).to_be_bytes()
}

/// Returns the index of a log's last entry, trimmed or not. Logs reuse the `revision` field of the state's metadata for it.
/// That field starts at 1, as keyspaces need, so an empty log is recognized by its size of zero bytes.
pub(super) fn last_of(meta: &SlotMeta) -> LogIndex {
    if meta.written_bytes == 0 { LogIndex::ZERO } else { LogIndex(meta.revision.cast_unsigned()) }
}

/// The key of an entry in the table `history`.
pub(super) fn entry_key(slot: u64, index: LogIndex) -> keys::ShortKey {
    keys::history_key(slot, Revision { main: index.0.cast_signed(), sub: 0 })
}

/// The key under which the table `index` maps an entry's id to its index.
pub(super) fn id_key(slot: u64, id: EntryId) -> Vec<u8> {
    let mut key = keys::slot_prefix(slot).to_vec();
    key.extend_from_slice(&id.0.to_be_bytes());
    key
}

pub(super) fn encode_entry(id: EntryId, data: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(16 + data.len());
    record.extend_from_slice(&id.0.to_be_bytes());
    record.extend_from_slice(data);
    record
}

/// Splits the stored record of a log entry into the entry's id and its payload.
pub(super) fn split_record(record: &[u8]) -> Result<(EntryId, &[u8]), StoreError> {
    let (id, data) = record
        .split_first_chunk::<16>()
        .ok_or_else(|| StoreError::damaged("history: a log's entry is too short for its id"))?;
    Ok((EntryId(u128::from_be_bytes(*id)), data))
}

pub(crate) fn decode_entry(key: &[u8], record: &[u8]) -> Result<LogEntry, StoreError> {
    let index = LogIndex(keys::revision_of(key)?.main.cast_unsigned());
    let (id, data) = split_record(record)?;
    Ok(LogEntry { index, id, data: Bytes::copy_from_slice(data) })
}

/// The id of the entry at `last`, which may be the last trimmed one; [`EntryId::NONE`] if `last` is zero.
pub(super) fn last_id(reader: &Snapshot, slot: u64, last: LogIndex) -> Result<EntryId, StoreError> {
    let head = Head::read(reader, slot)?;
    if last.0 == head.through {
        return Ok(head.id());
    }
    let record = reader
        .get(Table::History, entry_key(slot, last))?
        .ok_or_else(|| StoreError::damaged(format!("history: a log's last entry {last} is missing")))?;
    Ok(split_record(&record)?.0)
}
