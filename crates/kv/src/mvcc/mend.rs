//! Repairs a damaged keyspace from its own records, where that is possible:
//!
//! - The tables `current` and `index` are derived from `history`.
//! - Lost versions are not needed once their keys have been overwritten or deleted, and a compaction has passed them.
//!
//! No commit changes a key in a hole, and the removal of compacted versions pauses for a damaged keyspace. A repair that is
//! computed from a snapshot therefore still holds when it is committed.

use std::collections::{BTreeMap, BTreeSet};

use crate::db::{Batch, KeyRange, Snapshot, Table};
use crate::engine::layout::{history_size, keys_of, records_of};
use crate::error::StoreError;
use crate::mvcc::records::{Current, HISTORY_KEY_BYTES, Revision, Version, is_milestone};
use crate::mvcc::slot::{self, Cursor};
use crate::mvcc::{compaction, keys};

/// The most records that a repair in place may change. It is one commit, during which all other writes wait.
const CHANGES_MAX: usize = 50_000;

/// The commit that repairs a keyspace.
pub(crate) struct Mended {
    pub(crate) batch: Batch,
    /// The new total of the bytes that compaction has freed, if the repair drops versions.
    pub(crate) freed_bytes: Option<u64>,
}

/// The ranges of a slot's holes in one table.
pub(crate) struct Lost(pub(crate) Vec<KeyRange>);

impl Lost {
    pub(crate) fn of(snapshot: &Snapshot, table: Table, slot: u64) -> Self {
        Self(snapshot.holes(table, &keys_of(slot)).into_iter().map(|(range, _)| range).collect())
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|range| (&range.start[..]..&range.end[..]).contains(&key))
    }

    fn forget(&self, table: Table, batch: &mut Batch) {
        self.0.iter().for_each(|range| batch.forget(table, range));
    }
}

/// Returns the commit that repairs the keyspace in `slot`; `None` if its other records do not suffice.
pub(crate) fn mend(snapshot: &Snapshot, slot: u64) -> Result<Option<Mended>, StoreError> {
    let damaged = records_of(slot).filter(|(table, range)| !snapshot.holes(*table, range).is_empty());
    let damaged: Vec<_> = damaged.map(|(table, _)| table).collect();
    match damaged[..] {
        [Table::History] if !slot::is_unfinished(snapshot, slot)? => {
            drop_lost_versions(&snapshot.unchecked(), slot)
        }
        [Table::Current | Table::Index] | [Table::Current, Table::Index] => derive(snapshot, slot),
        _ => Ok(None),
    }
}

fn derive(snapshot: &Snapshot, slot: u64) -> Result<Option<Mended>, StoreError> {
    let [currents, index] = [Table::Current, Table::Index].map(|table| Lost::of(snapshot, table, slot));
    let (mut batch, mut latest, mut key) = (Batch::default(), BTreeMap::new(), Vec::new());
    currents.forget(Table::Current, &mut batch);
    index.forget(Table::Index, &mut batch);
    let mut versions = snapshot.range(Table::History, keys_of(slot));
    while let Some((position, record)) = versions.next_ref()? {
        let (revision, version) = (keys::revision_of(position)?, Version::decode(record)?);
        keys::current_key(&mut key, slot, version.key);
        if currents.contains(&key) {
            latest.insert(key.clone(), version.current(revision));
        }
        keys::index_key(&mut key, slot, version.key, revision);
        if (version.deletion || is_milestone(version.version)) && index.contains(&key) {
            batch.insert(Table::Index, &key, b"");
        }
        if latest.len() + batch.len() > CHANGES_MAX {
            return Ok(None);
        }
    }
    for (key, current) in latest.into_iter().filter_map(|(key, current)| Some((key, current?))) {
        let mut record = Vec::new();
        current.encode(&mut record);
        batch.insert(Table::Current, key, record);
    }
    Ok(Some(Mended { batch, freed_bytes: None }))
}

/// Ends the holes in `history` if no read can need their versions. Also removes the older versions that those superseded,
/// which a compaction finds only through their successors. They would otherwise come back to life in a snapshot.
fn drop_lost_versions(snapshot: &Snapshot, slot: u64) -> Result<Option<Mended>, StoreError> {
    let lost = Lost::of(snapshot, Table::History, slot);
    let Some(meta) = compaction::meta_in(snapshot, slot)? else { return Ok(None) };
    let compacted = keys::history_key(slot, Revision { main: meta.compact_revision.max(0), sub: 0 });
    let Some(end) = lost.0.iter().map(|range| &range.end[..]).max().filter(|end| *end <= &compacted[..])
    else {
        return Ok(None);
    };
    // The versions before `end` that are current, or that a readable version supersedes.
    let mut referenced = BTreeSet::new();
    let mut refer = |revision: Revision| {
        let key = keys::history_key(slot, revision);
        if &key[..] < end {
            referenced.insert(revision);
        }
        lost.contains(&key)
    };
    let mut records = snapshot.range(Table::Current, keys_of(slot));
    while let Some((_, record)) = records.next_ref()? {
        if refer(Current::decode(record)?.revision) {
            return Ok(None);
        }
    }
    let mut records = snapshot.range(Table::History, keys_of(slot));
    while let Some((key, record)) = records.next_ref()? {
        let is_lost = Version::decode(record)?.superseded.is_some_and(&mut refer);
        if is_lost && keys::revision_of(key)?.main > meta.compact_revision {
            return Ok(None);
        }
    }

    let (mut batch, mut removed) = (Batch::default(), BTreeSet::new());
    let (records, bytes) = history_size(snapshot, slot)?;
    let mut size = bytes + records * HISTORY_KEY_BYTES as u64;
    lost.forget(Table::History, &mut batch);
    let mut records = snapshot.range(Table::History, &keys_of(slot).start[..]..end);
    while let Some((key, record)) = records.next_ref()? {
        let is_deletion = Version::decode(record)?.deletion;
        let mut next =
            Some(keys::revision_of(key)?).filter(|revision| !is_deletion && !referenced.contains(revision));
        // A lost version has superseded this one. Remove it with all its predecessors.
        while let Some(revision) = next
            && let Some(record) = snapshot.get(Table::History, keys::history_key(slot, revision))?
        {
            batch.remove(Table::History, keys::history_key(slot, revision));
            removed.insert(revision);
            size -= (record.len() + HISTORY_KEY_BYTES) as u64;
            next = Version::decode(&record)?.superseded;
        }
    }
    let mut records = snapshot.range(Table::Index, keys_of(slot));
    while let Some((key, _)) = records.next_ref()? {
        let revision = keys::revision_of(key)?;
        if removed.contains(&revision) || lost.contains(&keys::history_key(slot, revision)) {
            batch.remove(Table::Index, key);
        }
    }
    let freed_bytes = meta.written_bytes.saturating_sub(size);
    let cursor = Cursor { freed_bytes, ..compaction::cursor(snapshot, slot)? };
    batch.insert(Table::Meta, slot::cursor_key(slot), cursor.encode());
    Ok((batch.len() <= CHANGES_MAX).then_some(Mended { batch, freed_bytes: Some(freed_bytes) }))
}
