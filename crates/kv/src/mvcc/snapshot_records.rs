//! Produces and receives the records of a keyspace's snapshot. `frames.rs` describes the format.

use std::collections::BTreeMap;
use std::io;

use crate::db::{Iter, Table};
use crate::error::StoreError;
use crate::mvcc::compaction;
use crate::mvcc::control::Control;
use crate::mvcc::frames::{
    Frame, Header, Put, Records, SnapshotEncoder, Source, Staged, TAG_CONTROL, TAG_LEASE, TAG_ONCE,
    TAG_VERSION, bad, check_version,
};
use crate::mvcc::keys;
use crate::mvcc::once::{self, RetainedRecords};
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Current, HISTORY_KEY_BYTES, Revision, is_milestone};
use crate::mvcc::slot::{self, Cursor};

/// The records of a keyspace, from a snapshot of the database.
pub(crate) struct KeyspaceSource {
    versions: Option<Iter>,
    leases: Option<Iter>,
    once: RetainedRecords,
    control: Option<Iter>,
}

impl KeyspaceSource {
    pub(crate) fn image(read_snapshot: &ReadSnapshot<'_>) -> Result<SnapshotEncoder<Self>, StoreError> {
        let ReadSnapshot { tables, snapshot, slot, meta } = read_snapshot;
        let header = Header {
            applied: meta.applied,
            term: meta.term,
            revision: meta.revision,
            compact_revision: meta.compact_revision,
            cursor: compaction::cursor(snapshot, *slot)?.revision,
        };
        Ok(SnapshotEncoder::new(tables, &header, Self::open(read_snapshot)?))
    }

    /// Opens the records: versions, leases, idempotency records and control records, in that order.
    pub(crate) fn open(read_snapshot: &ReadSnapshot<'_>) -> Result<Self, StoreError> {
        let ReadSnapshot { snapshot, slot, .. } = read_snapshot;
        let prefix = keys::slot_prefix(*slot);
        Ok(Self {
            once: once::remembered(snapshot, *slot)?,
            versions: Some(snapshot.prefix(Table::History, prefix)),
            leases: Some(snapshot.prefix(Table::Lease, prefix)),
            control: Some(snapshot.prefix(Table::Control, prefix)),
        })
    }
}

impl Source for KeyspaceSource {
    fn next(&mut self, put: &mut Put<'_>) -> Result<bool, StoreError> {
        let next = |iter: &mut Option<Iter>| {
            let item = iter.as_mut().and_then(Iterator::next);
            if item.is_none() {
                *iter = None;
            }
            item
        };
        let (tag, item) = if let Some(item) = next(&mut self.versions) {
            (TAG_VERSION, item)
        } else if let Some(item) = next(&mut self.leases) {
            (TAG_LEASE, item)
        } else if let Some(record) = self.once.next() {
            let (key, value) = record?;
            put(TAG_ONCE, &key, &value);
            return Ok(true);
        } else if let Some(item) = next(&mut self.control) {
            (TAG_CONTROL, item)
        } else {
            return Ok(false);
        };
        let (key, value) = item?;
        put(tag, keys::after_slot(&key), &value);
        Ok(true)
    }
}

/// Writes the records of a received snapshot.
#[derive(Default)]
pub(crate) struct KeyspaceRecords {
    cursor: Cursor,
    last: Revision,
    /// The alarms, users and roles received so far. Only used to validate their records as they arrive.
    control: Control,
    /// Each key's last record in this batch for the table `current`. A key may have several versions in one
    /// batch.
    currents: BTreeMap<Vec<u8>, Option<Current>>,
    key: Vec<u8>,
}

impl KeyspaceRecords {
    fn key_in_slot(&mut self, slot: u64, suffix: &[u8]) -> io::Result<()> {
        self.key.clear();
        self.key.extend_from_slice(&keys::slot_prefix(slot));
        self.key.extend_from_slice(suffix);
        if self.key.len() > usize::from(u16::MAX) {
            return Err(bad("a key is too long"));
        }
        Ok(())
    }

    fn version(&mut self, staged: &mut Staged, suffix: &[u8], record: &[u8]) -> io::Result<()> {
        let Staged { slot, meta, batch } = staged;
        let version = check_version(suffix, record, &mut self.last, meta.revision)?;
        let revision = self.last;
        batch.insert(Table::History, &keys::history_key(*slot, revision)[..], record);
        meta.written_bytes += (record.len() + HISTORY_KEY_BYTES) as u64;
        if version.deletion || is_milestone(version.version) {
            keys::index_key(&mut self.key, *slot, version.key, revision);
            batch.insert(Table::Index, &self.key[..], &b""[..]);
        }
        self.currents.insert(version.key.to_vec(), version.current(revision));
        Ok(())
    }
}

impl Records for KeyspaceRecords {
    fn begin(&mut self, staged: &mut Staged, header: &Header) -> io::Result<()> {
        staged.meta.revision = header.revision;
        staged.meta.compact_revision = header.compact_revision;
        self.cursor.revision = header.cursor;
        Ok(())
    }

    fn add(&mut self, staged: &mut Staged, frame: &Frame) -> io::Result<()> {
        let (key, value) = (frame.key(), frame.value());
        match frame.tag {
            TAG_VERSION => self.version(staged, key, value)?,
            TAG_LEASE => {
                self.key_in_slot(staged.slot, key)?;
                staged.batch.insert(Table::Lease, &self.key[..], value);
            }
            TAG_ONCE => {
                once::restore(&mut staged.batch, staged.slot, key, value).map_err(bad)?;
            }
            TAG_CONTROL => {
                self.control.load(key, value).map_err(bad)?;
                self.key_in_slot(staged.slot, key)?;
                staged.batch.insert(Table::Control, &self.key[..], value);
            }
            tag => return Err(bad(format_args!("a record of unknown kind {tag}"))),
        }
        Ok(())
    }

    fn flush(&mut self, staged: &mut Staged) {
        let mut record = Vec::new();
        for (key, current) in std::mem::take(&mut self.currents) {
            keys::current_key(&mut self.key, staged.slot, &key);
            match current {
                Some(current) => {
                    record.clear();
                    current.encode(&mut record);
                    staged.batch.insert(Table::Current, &self.key[..], &record[..]);
                }
                None => staged.batch.remove(Table::Current, &self.key[..]),
            }
        }
    }

    fn end(&mut self, staged: &mut Staged) -> io::Result<()> {
        staged.batch.insert(Table::Meta, slot::cursor_key(staged.slot), self.cursor.encode());
        Ok(())
    }
}
