//! Produces and receives the records of a log's snapshot, in the format of `mvcc/frames.rs`.

use std::io;

use pontoon_raft_core::types::{EntryId, LogIndex};

use super::records::{entry_key, id_key, last_of, split_record};
use crate::db::{Iter, Table};
use crate::error::StoreError;
use crate::mvcc::frames::{Frame, Header, Put, Records, SnapshotEncoder, Source, Staged, TAG_LOG_ENTRY, bad};
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::Revision;

/// The entries of a log, from a snapshot of the database.
pub(super) struct LogSource(Iter);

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
        let entries = snapshot.prefix(Table::History, keys::slot_prefix(*slot));
        SnapshotEncoder::new(tables, &header, Self(entries))
    }
}

impl Source for LogSource {
    fn next(&mut self, put: &mut Put<'_>) -> Result<bool, StoreError> {
        let Some(item) = self.0.next() else { return Ok(false) };
        let (key, value) = item?;
        put(TAG_LOG_ENTRY, &keys::revision_of(&key)?.main.to_be_bytes(), &value);
        Ok(true)
    }
}

/// Writes the entries of a received snapshot.
#[derive(Default)]
pub(super) struct LogRecords {
    /// The index of the last entry, according to the snapshot's header.
    promised: LogIndex,
    last: LogIndex,
}

impl Records for LogRecords {
    fn begin(&mut self, _: &mut Staged, header: &Header) -> io::Result<()> {
        self.promised = LogIndex(header.revision.cast_unsigned());
        Ok(())
    }

    fn add(&mut self, staged: &mut Staged, frame: &Frame) -> io::Result<()> {
        if frame.tag != TAG_LOG_ENTRY {
            return Err(bad(format_args!("a record of kind {} in the snapshot of a log", frame.tag)));
        }
        let Staged { slot, meta, batch } = staged;
        let index = LogIndex(frame.key().try_into().map(u64::from_be_bytes).map_err(bad)?);
        if index <= self.last || index > meta.applied {
            return Err(bad("entries are not in order"));
        }
        let (id, _) = split_record(frame.value()).map_err(bad)?;
        if id == EntryId::NONE {
            return Err(bad("an entry without an id"));
        }
        self.last = index;
        batch.insert(Table::History, &entry_key(*slot, index)[..], frame.value());
        batch.insert(Table::Index, id_key(*slot, id), index.0.to_be_bytes());
        meta.revision = index.0.cast_signed();
        meta.written_bytes += frame.value().len() as u64;
        Ok(())
    }

    fn end(&mut self, _: &mut Staged) -> io::Result<()> {
        if self.last != self.promised {
            return Err(bad("its last entry is not the one that was announced"));
        }
        Ok(())
    }
}
