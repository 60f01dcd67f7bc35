//! The encoding of a log's entries in the engine.

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex};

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

/// Returns the index of a log's last entry. Logs reuse the `revision` field of the state's metadata for it.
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

/// The id of the entry at `last`, or [`EntryId::NONE`] if `last` is zero.
pub(super) fn last_id(reader: &Snapshot, slot: u64, last: LogIndex) -> Result<EntryId, StoreError> {
    if last == LogIndex::ZERO {
        return Ok(EntryId::NONE);
    }
    let record = reader
        .get(Table::History, entry_key(slot, last))?
        .ok_or_else(|| StoreError::damaged(format!("history: a log's last entry {last} is missing")))?;
    Ok(split_record(&record)?.0)
}
