//! Produces and receives the records of a log's snapshot, in the format of `mvcc/frames.rs`.

use std::io;

use pontoon_raft_core::types::{EntryId, LogIndex};
use prost::Message as _;

use super::control::{CONTROL_KEY, Control};
use super::records::{
    Head, entry_key, head_key, id_key, last_of, remembered_key, remembered_keys, split_record,
    split_remembered,
};
use crate::db::{Iter, Table};
use crate::error::StoreError;
use crate::mvcc::control::Control as AccessRecords;
use crate::mvcc::frames::{
    Frame, Header, Put, Records, SnapshotEncoder, Source, Staged, TAG_CONTROL, TAG_LOG_ENTRY, TAG_LOG_HEAD,
    TAG_LOG_ID, bad,
};
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::Revision;

/// The records of a log, from a snapshot of the database.
pub(super) struct LogSource {
    history: Iter,
    control: Iter,
    remembered: Iter,
}

impl LogSource {
    pub(super) fn image(read_snapshot: &ReadSnapshot<'_>) -> SnapshotEncoder<Self> {
        let ReadSnapshot { tables, snapshot, slot, meta } = read_snapshot;
        let header = Header {
            applied: meta.applied,
            term: meta.term,
            revision: last_of(meta).0.cast_signed(),
            compact_revision: meta.compact_revision,
            cursor: Revision::default(),
        };
        let history = snapshot.prefix(Table::History, keys::slot_prefix(*slot));
        let remembered = snapshot.range(Table::Index, remembered_keys(*slot, 0, u64::MAX));
        let control = snapshot.prefix(Table::Control, keys::slot_prefix(*slot));
        SnapshotEncoder::new(tables, &header, Self { history, control, remembered })
    }
}

impl Source for LogSource {
    fn next(&mut self, put: &mut Put<'_>) -> Result<bool, StoreError> {
        if let Some(item) = self.history.next() {
            let (key, value) = item?;
            match keys::revision_of(&key)? {
                Revision { main: 0, sub } => put(TAG_LOG_HEAD, &sub.to_be_bytes(), &value),
                Revision { main, .. } => put(TAG_LOG_ENTRY, &main.to_be_bytes(), &value),
            }
            return Ok(true);
        }
        if let Some(item) = self.control.next() {
            let (key, value) = item?;
            put(TAG_CONTROL, keys::after_slot(&key), &value);
            return Ok(true);
        }
        let Some(item) = self.remembered.next() else { return Ok(false) };
        let (key, fingerprint) = item?;
        let (index, id) = split_remembered(&key)?;
        put(TAG_LOG_ID, &[&index.0.to_be_bytes()[..], &id.0.to_be_bytes()].concat(), &fingerprint);
        Ok(true)
    }
}

/// Writes the records of a received snapshot.
#[derive(Default)]
pub(super) struct LogRecords {
    /// The index of the last entry, according to the snapshot's header.
    promised: LogIndex,
    last: LogIndex,
    /// The index of the last trimmed entry.
    trimmed: LogIndex,
    /// The difference between the log's indexes and those of Raft.
    offset: u64,
}

impl Records for LogRecords {
    fn begin(&mut self, _: &mut Staged, header: &Header) -> io::Result<()> {
        self.promised = LogIndex(header.revision.cast_unsigned());
        Ok(())
    }

    fn add(&mut self, staged: &mut Staged, frame: &Frame) -> io::Result<()> {
        let Staged { slot, meta, batch } = staged;
        match frame.tag {
            TAG_LOG_ENTRY => {}
            TAG_LOG_HEAD => {
                let sub = frame.key().try_into().map(u32::from_be_bytes).map_err(bad)?;
                if sub == 0 {
                    self.trimmed = LogIndex(Head::decode(frame.value()).map_err(bad)?.through);
                } else if sub == CONTROL_KEY {
                    self.offset = Control::decode(frame.value()).map_err(bad)?.offset;
                }
                batch.insert(Table::History, head_key(*slot, sub), frame.value());
                meta.written_bytes += frame.value().len() as u64;
                return Ok(());
            }
            TAG_CONTROL => {
                AccessRecords::default().load(frame.key(), frame.value()).map_err(bad)?;
                batch.insert(
                    Table::Control,
                    [&keys::slot_prefix(*slot)[..], frame.key()].concat(),
                    frame.value(),
                );
                return Ok(());
            }
            TAG_LOG_ID => {
                let (index, id) = split_remembered(frame.key()).map_err(bad)?;
                if id == EntryId::NONE || index > self.trimmed {
                    return Err(bad("a remembered id does not belong to a trimmed entry"));
                }
                batch.insert(Table::Index, id_key(*slot, id), index.0.to_be_bytes());
                batch.insert(Table::Index, remembered_key(*slot, index, id), frame.value());
                return Ok(());
            }
            tag => return Err(bad(format_args!("a record of kind {tag} in the snapshot of a log"))),
        }
        let index = LogIndex(frame.key().try_into().map(u64::from_be_bytes).map_err(bad)?);
        if index <= self.last || index.0.saturating_sub(self.offset) > meta.applied.0 {
            return Err(bad("entries are not in order"));
        }
        let (id, _) = split_record(frame.value()).map_err(bad)?;
        if id == EntryId::NONE {
            return Err(bad("an entry without an id"));
        }
        self.last = index;
        batch.insert(Table::History, &entry_key(*slot, index)[..], frame.value());
        batch.insert(Table::Index, id_key(*slot, id), index.0.to_be_bytes());
        meta.written_bytes += frame.value().len() as u64;
        Ok(())
    }

    fn end(&mut self, staged: &mut Staged) -> io::Result<()> {
        if self.last.max(self.trimmed) != self.promised
            || self.promised.0.saturating_sub(self.offset) > staged.meta.applied.0
        {
            return Err(bad("its last entry is not the one that was announced"));
        }
        if staged.meta.written_bytes > 0 {
            staged.meta.revision = self.promised.0.cast_signed();
        }
        Ok(())
    }
}
