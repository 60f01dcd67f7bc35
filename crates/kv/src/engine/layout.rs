//! Tells which states a damaged page concerns. The page cannot be read, so the answer comes from its key range and from
//! the states' metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::db::{Batch, END_OF_KEYS, KeyRange, Snapshot, Table, intersection, key_after};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::records::{HISTORY_KEY_BYTES, Revision};
use crate::mvcc::slot::{self, Cursor, SlotMeta, SlotState};

/// The range of all keys.
pub(crate) fn all_keys() -> KeyRange {
    Vec::new()..END_OF_KEYS.to_vec()
}

/// The range that holds only `key`.
pub(crate) fn only(key: &[u8]) -> KeyRange {
    key.to_vec()..key_after(key)
}

/// The range of a slot's keys, in each of the tables [`Table::BY_SLOT`].
pub(crate) fn keys_of(slot: u64) -> KeyRange {
    keys_of_slots(slot..=slot)
}

fn keys_of_slots(slots: RangeInclusive<u64>) -> KeyRange {
    let next = slots.end().checked_add(1).map(keys::slot_prefix);
    keys::slot_prefix(*slots.start()).to_vec()..next.as_deref().unwrap_or(END_OF_KEYS).to_vec()
}

/// Returns the ranges of the keys of all slots but `slots`.
pub(crate) fn keys_of_other_slots(slots: &BTreeSet<u64>) -> Vec<KeyRange> {
    let starts = [Vec::new()].into_iter().chain(slots.iter().map(|slot| keys_of(*slot).end));
    let ends = slots.iter().map(|slot| keys_of(*slot).start).chain([END_OF_KEYS.to_vec()]);
    starts.zip(ends).map(|(start, end)| start..end).filter(|range| !range.is_empty()).collect()
}

/// Returns the ranges of all records of a slot, including its metadata.
pub(crate) fn records_of(slot: u64) -> impl Iterator<Item = (Table, KeyRange)> {
    let meta = [slot::meta_key(slot), slot::cursor_key(slot)].map(|key| (Table::Meta, only(&key)));
    Table::BY_SLOT.into_iter().map(move |table| (table, keys_of(slot))).chain(meta)
}

/// Returns the files of the damaged pages that may hold records of a slot.
pub(crate) fn damaged_files(snapshot: &Snapshot, slot: u64) -> Vec<PathBuf> {
    if !snapshot.has_holes() {
        return Vec::new();
    }
    let holes = records_of(slot).flat_map(|(table, range)| snapshot.holes(table, &range));
    let mut files: Vec<_> = holes.map(|(_, file)| file).collect();
    files.sort();
    files.dedup();
    files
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

    pub(crate) fn forget(&self, table: Table, batch: &mut Batch) {
        self.0.iter().for_each(|range| batch.forget(table, range));
    }
}

/// Whether a key of the table `meta` is in a hole.
pub(crate) fn is_lost(snapshot: &Snapshot, key: &[u8]) -> bool {
    !snapshot.holes(Table::Meta, &only(key)).is_empty()
}

/// Reads `len` big-endian bytes, of which `bytes` may lack the last ones.
fn padded(bytes: &[u8], len: usize) -> u64 {
    (0..len).fold(0, |number, at| number << 8 | u64::from(bytes.get(at).copied().unwrap_or(0)))
}

/// Returns the slot whose keys are next to a bound, which may be a truncated key.
fn slot_near(bound: &[u8]) -> u64 {
    match bound.split_first() {
        None | Some((0, _)) => 0,
        Some((&len @ 1..=8, rest)) => padded(rest, len.into()).max((1 << (8 * (len - 1))) - 1),
        Some(_) => u64::MAX,
    }
}

/// Returns the ranges of slots whose metadata records are in holes.
fn slots_without_metadata(snapshot: &Snapshot) -> impl Iterator<Item = RangeInclusive<u64>> {
    let records = vec![slot::META_PREFIX]..vec![slot::META_PREFIX + 1];
    snapshot.holes(Table::Meta, &records).into_iter().map(|(range, _)| {
        let last = match range.end.strip_prefix(&[slot::META_PREFIX]) {
            Some(number) => padded(number, 8).saturating_sub(u64::from(number.len() <= 8)),
            None => u64::MAX,
        };
        padded(&range.start[1..], 8)..=last
    })
}

/// The database's [`Layout`](crate::db::Layout).
pub(crate) fn needed(snapshot: &Snapshot, table: Table, range: &KeyRange) -> Vec<KeyRange> {
    let mut ranges = match table {
        Table::Meta => None,
        _ => of_slots(snapshot, table, range).ok(),
    }
    .unwrap_or_else(|| vec![range.clone()]);
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup_by(|next, merged| {
        let overlaps = next.start <= merged.end;
        if overlaps && next.end > merged.end {
            merged.end = std::mem::take(&mut next.end);
        }
        overlaps
    });
    ranges
}

/// A slot has its metadata record from before its first other record until after its last one, so the slots without one
/// need nothing.
fn of_slots(snapshot: &Snapshot, table: Table, range: &KeyRange) -> Result<Vec<KeyRange>, StoreError> {
    let mut ranges: Vec<_> = slots_without_metadata(snapshot).map(keys_of_slots).collect();
    let (first, last) = (slot::meta_key(slot_near(&range.start)), slot::meta_key(slot_near(&range.end)));
    for record in snapshot.range(Table::Meta, first..=last) {
        let (key, value) = record?;
        let (slot, meta) = (slot::slot_of_meta_key(&key)?, SlotMeta::decode(&value)?);
        let mut own = keys_of(slot);
        if meta.state == SlotState::Dead || intersection(&own, range).is_none() {
            continue;
        }
        // The metadata lags behind the records while a snapshot is received, or a command is written in steps.
        let is_finished = || {
            snapshot.holes(Table::Control, &only(&slot::unfinished_key(slot))).is_empty()
                && slot::is_unfinished(snapshot, slot).is_ok_and(|is_unfinished| !is_unfinished)
        };
        if table == Table::History && meta.state != SlotState::Staging && is_finished() {
            if has_whole_history(snapshot, slot, &meta).unwrap_or(false) {
                continue;
            }
            let next = Revision { main: meta.revision.saturating_add(1), sub: 0 };
            own.end = keys::history_key(slot, next).to_vec();
        }
        ranges.push(own);
    }
    Ok(ranges)
}

/// Returns the number of a slot's records in the table `history`, and the bytes of their values.
pub(crate) fn history_size(snapshot: &Snapshot, slot: u64) -> Result<(u64, u64), StoreError> {
    let totals = snapshot.totals(Table::History, keys_of(slot))?;
    let key_bytes = keys::history_key(slot, Revision::default()).len() as u64;
    Ok((totals.records, totals.bytes - totals.records * key_bytes))
}

/// Whether the records in the tree add up to the state's size, so that a detached page cannot hold any.
fn has_whole_history(snapshot: &Snapshot, slot: u64, meta: &SlotMeta) -> Result<bool, StoreError> {
    let key = slot::cursor_key(slot);
    if is_lost(snapshot, &key) {
        return Ok(false);
    }
    let cursor = snapshot.get(Table::Meta, key)?.map(|bytes| Cursor::decode(&bytes)).transpose()?;
    let size = meta.written_bytes.saturating_sub(cursor.unwrap_or_default().freed_bytes);
    let (records, bytes) = history_size(snapshot, slot)?;
    // The size of a log counts only its values. A log has no current keys and is never compacted.
    let is_keyspace = || -> Result<bool, StoreError> {
        Ok(meta.compact_revision > 0 || snapshot.totals(Table::Current, keys_of(slot))?.records > 0)
    };
    Ok(size == bytes || (size == bytes + records * HISTORY_KEY_BYTES as u64 && is_keyspace()?))
}

/// Returns the slots that have records in a table. Reads one record per slot.
pub(crate) fn slots_in(snapshot: &Snapshot, table: Table) -> Result<BTreeSet<u64>, StoreError> {
    let (mut slots, mut from) = (BTreeSet::new(), Some(0));
    while let Some(first) = from.map(keys::slot_prefix)
        && let Some(record) = snapshot.range(table, first..).next()
    {
        let slot = keys::slot_of(&record?.0)?;
        slots.insert(slot);
        from = slot.checked_add(1);
    }
    Ok(slots)
}

/// Returns all slots that have a readable metadata record.
pub(crate) fn slots(snapshot: &Snapshot) -> Result<Vec<(u64, SlotMeta)>, StoreError> {
    let records = snapshot.unchecked().prefix(Table::Meta, [slot::META_PREFIX]);
    records
        .map(|record| {
            let (key, value) = record?;
            Ok((slot::slot_of_meta_key(&key)?, SlotMeta::decode(&value)?))
        })
        .collect()
}

/// Returns the applied index of each group that has a state in use or set aside; the higher one if it has both.
pub(crate) fn applied_indexes(snapshot: &Snapshot) -> Result<BTreeMap<GroupId, LogIndex>, StoreError> {
    let mut indexes = BTreeMap::new();
    for (slot, meta) in slots(snapshot)? {
        if meta.state == SlotState::Live
            || snapshot.unchecked().get(Table::Meta, slot::aside_key(slot))?.is_some()
        {
            let applied = indexes.entry(meta.group).or_insert(meta.applied);
            *applied = meta.applied.max(*applied);
        }
    }
    Ok(indexes)
}

/// Returns the slots that have records, but whose metadata is lost.
pub(crate) fn ownerless_slots(snapshot: &Snapshot) -> Result<BTreeSet<u64>, StoreError> {
    let (snapshot, mut found) = (snapshot.unchecked(), BTreeSet::new());
    for table in Table::BY_SLOT {
        found.extend(slots_in(&snapshot, table)?);
    }
    slots(&snapshot)?.iter().for_each(|(slot, _)| _ = found.remove(slot));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_slots_near_two_bounds_enclose_every_slot_between_them(slot: u64, shift in 0u32..64, cut in 0usize..12) {
            let slot = slot >> shift;
            let key = keys::history_key(slot, Revision { main: 7, sub: 0 });
            let bound = &key[..cut.min(key.len())];
            let near = slot_near(bound);
            prop_assert!(near <= slot);
            if let Some(before) = near.checked_sub(1).map(keys::slot_prefix) {
                prop_assert!(&before[..] < bound && !bound.starts_with(&before));
            }
            prop_assert!(near == u64::MAX || &keys_of(near + 1).start[..] >= bound);
        }
    }
}
