//! Finds the next change of a few keys without scanning the history of all others.
//!
//! A watcher that resumes far in the past often watches keys that have hardly changed. Each change of a key is reached
//! from its record in `current` or from an entry in `index`, by following the versions that they supersede.

use crate::db::Table;
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{Current, KeyRange, Revision, Version, is_milestone};
use crate::mvcc::view::{current_bounds, index_bounds};

/// The most records that the watched key ranges may have in the tables `current` and `index` for a search
/// through those tables. With more, or with more records than revisions left to scan, the caller scans the
/// history instead.
const RECORDS_MAX: u64 = 16 << 10;

/// The search for the next change of watched keys gives up if more of them than this have changed. Each costs
/// up to sixteen lookups in the table `history`.
const CHANGED_KEYS_MAX: usize = 16;

/// Returns the first revision at or after `from` that changes a key in `ranges`, or the next revision of the keyspace if
/// there is none. Returns `None` if a scan of the history is cheaper, or if `from` is compacted.
pub(super) fn next_change(
    read_snapshot: &ReadSnapshot<'_>,
    ranges: &[KeyRange<'_>],
    from: i64,
) -> Result<Option<i64>, StoreError> {
    let ReadSnapshot { snapshot, slot, meta, .. } = read_snapshot;
    if from < meta.compact_revision || from > meta.revision {
        return Ok(None);
    }
    let mut records = 0;
    for range in ranges {
        records += snapshot.totals(Table::Current, current_bounds(*slot, *range))?.records;
        records += snapshot.totals(Table::Index, index_bounds(*slot, *range))?.records;
    }
    if records > RECORDS_MAX.min((meta.revision - from + 1).cast_unsigned()) {
        return Ok(None);
    }
    // For each changed key, collect its current version and its first indexed version at or after `from`.
    let mut changes = Vec::new();
    for range in ranges {
        let mut currents = snapshot.range(Table::Current, current_bounds(*slot, *range));
        while let Some((_, record)) = currents.next_ref()? {
            changes.extend(Some(Current::decode(record)?.revision).filter(|revision| revision.main >= from));
        }
        let (mut index, mut last_key) =
            (snapshot.range(Table::Index, index_bounds(*slot, *range)), Vec::new());
        while let Some((entry, _)) = index.next_ref()? {
            let (key, revision) = (keys::key_part_of_index(entry), keys::revision_of(entry)?);
            if revision.main >= from && key != last_key {
                key.clone_into(&mut last_key);
                changes.push(revision);
            }
        }
    }
    if changes.len() > 2 * CHANGED_KEYS_MAX {
        return Ok(None);
    }
    let mut first = meta.revision + 1;
    for change in changes {
        let Some(earliest) = earliest_since(read_snapshot, change, from)? else { return Ok(None) };
        first = first.min(earliest);
    }
    Ok(Some(first))
}

/// Walks a key's versions backwards from `change`, and returns the earliest one at or after `from`. Stops at a
/// version that has a record in the table `index`, because the caller covers earlier versions with a separate
/// walk from the key's first such record. Returns `None` if compaction has removed a version.
fn earliest_since(
    read_snapshot: &ReadSnapshot<'_>,
    mut change: Revision,
    from: i64,
) -> Result<Option<i64>, StoreError> {
    let mut is_start = true;
    loop {
        let Some(record) =
            read_snapshot.snapshot.get(Table::History, keys::history_key(read_snapshot.slot, change))?
        else {
            return Ok(None);
        };
        let version = Version::decode(&record)?;
        let is_indexed = !std::mem::take(&mut is_start) && is_milestone(version.version);
        match version.superseded {
            Some(earlier) if !is_indexed && earlier.main >= from && earlier < change => change = earlier,
            _ => return Ok(Some(change.main)),
        }
    }
}
