//! Read views of a keyspace at the current or an earlier revision. `overlay.rs` has the view of an
//! uncommitted batch.

use std::ops::Bound;

use bytes::Bytes;

use crate::db::{Iter, Snapshot, Table};
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::records::{Current, KEY_BYTES_MAX, KeyRange, Revision, Version};

/// The version of a key that a read sees at its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) revision: Revision,
    /// Present if this is the key's newest version, whose metadata is known without reading its record.
    pub(crate) current: Option<Current>,
}

impl From<Current> for Found {
    fn from(current: Current) -> Self {
        Self { revision: current.revision, current: Some(current) }
    }
}

/// Called for each key in order. Returning false ends the scan.
pub(crate) type Visit<'v> = dyn FnMut(&[u8], Found) -> Result<bool, StoreError> + 'v;

/// A consistent view of the keys.
pub(crate) trait View {
    fn find(&self, key: &[u8]) -> Result<Option<Found>, StoreError>;

    /// Visits the keys of a range in order.
    fn walk(&self, range: KeyRange<'_>, visit: &mut Visit<'_>) -> Result<(), StoreError>;

    /// The number of keys in a range, if the view can count them without visiting each.
    fn quick_count(&self, _range: KeyRange<'_>) -> Result<Option<i64>, StoreError> {
        Ok(None)
    }

    /// Reads the record of a version that this view returned.
    fn record(&self, revision: Revision) -> Result<Bytes, StoreError>;
}

/// The committed state of one keyspace, in a snapshot of the database.
#[derive(Clone, Copy)]
pub(crate) struct Committed<'a> {
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) slot: u64,
}

type Bounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Truncates a range bound to the maximum key length, and returns whether it did. No stored key is longer, so
/// none lies between the truncated and the original bound.
fn cut(key: &[u8]) -> (&[u8], bool) {
    if key.len() > KEY_BYTES_MAX { (&key[..KEY_BYTES_MAX], true) } else { (key, false) }
}

fn next_slot(slot: u64) -> Bound<Vec<u8>> {
    Bound::Excluded(keys::slot_prefix(slot + 1).to_vec())
}

pub(super) fn current_bounds(slot: u64, range: KeyRange<'_>) -> Bounds {
    let bound = |key: &[u8]| {
        let mut out = Vec::with_capacity(9 + key.len());
        keys::current_key(&mut out, slot, key);
        out
    };
    let start = match cut(range.start()) {
        (key, false) => Bound::Included(bound(key)),
        (key, true) => Bound::Excluded(bound(key)),
    };
    let end = match range {
        KeyRange::From(_) => next_slot(slot),
        KeyRange::One(key) => Bound::Included(bound(cut(key).0)),
        KeyRange::Between(_, end) => match cut(end) {
            (key, false) => Bound::Excluded(bound(key)),
            (key, true) => Bound::Included(bound(key)),
        },
    };
    (start, end)
}

pub(super) fn index_bounds(slot: u64, range: KeyRange<'_>) -> Bounds {
    let before = |key: &[u8]| {
        let mut out = Vec::with_capacity(16 + key.len());
        keys::index_bound(&mut out, slot, key);
        out
    };
    // Builds a bound in the table `index` that sorts after every version of the key.
    let after = |key: &[u8]| {
        let mut out = Vec::with_capacity(32 + key.len());
        keys::index_prefix(&mut out, slot, key);
        out.extend_from_slice(&[255; 12]);
        out
    };
    let start = match cut(range.start()) {
        (key, false) => Bound::Included(before(key)),
        (key, true) => Bound::Excluded(after(key)),
    };
    let end = match range {
        KeyRange::From(_) => next_slot(slot),
        KeyRange::One(key) => Bound::Included(after(cut(key).0)),
        KeyRange::Between(_, end) => match cut(end) {
            (key, false) => Bound::Excluded(before(key)),
            (key, true) => Bound::Included(after(key)),
        },
    };
    (start, end)
}

impl Committed<'_> {
    pub(crate) fn current(&self, key: &[u8]) -> Result<Option<Current>, StoreError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let mut stored = Vec::with_capacity(9 + key.len());
        keys::current_key(&mut stored, self.slot, key);
        let record = self.snapshot.get(Table::Current, &stored)?;
        record.map(|r| Current::decode(&r)).transpose()
    }

    /// Reads a key version's record from the table `history`. The version must exist.
    pub(crate) fn record(&self, revision: Revision) -> Result<Bytes, StoreError> {
        let key = keys::history_key(self.slot, revision);
        self.snapshot.get(Table::History, key)?.ok_or_else(|| {
            StoreError::damaged(format!("history: revision {}.{} is missing", revision.main, revision.sub))
        })
    }

    pub(crate) fn walk_current(&self, range: KeyRange<'_>) -> CurrentKeys {
        CurrentKeys(self.snapshot.range(Table::Current, current_bounds(self.slot, range)))
    }
}

/// Iterates in key order over the table `current`, which has each key's latest version. Keys include the
/// keyspace's prefix.
pub(crate) struct CurrentKeys(Iter);

impl Iterator for CurrentKeys {
    type Item = Result<(Bytes, Current), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.0.next()?.and_then(|(key, record)| Ok((key, Current::decode(&record)?))))
    }
}

/// The newest state that is committed.
pub(crate) struct Now<'a>(pub(crate) Committed<'a>);

impl View for Now<'_> {
    fn find(&self, key: &[u8]) -> Result<Option<Found>, StoreError> {
        Ok(self.0.current(key)?.map(Found::from))
    }

    fn walk(&self, range: KeyRange<'_>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        if range.is_empty() {
            return Ok(());
        }
        let mut records = self.0.walk_current(range).0;
        while let Some((key, record)) = records.next_ref()? {
            if !visit(keys::after_slot(key), Current::decode(record)?.into())? {
                break;
            }
        }
        Ok(())
    }

    fn quick_count(&self, range: KeyRange<'_>) -> Result<Option<i64>, StoreError> {
        let totals = self.0.snapshot.totals(Table::Current, current_bounds(self.0.slot, range))?;
        Ok(Some(totals.records.cast_signed()))
    }

    fn record(&self, revision: Revision) -> Result<Bytes, StoreError> {
        self.0.record(revision)
    }
}

/// The committed state as it was at a revision that is not compacted.
pub(crate) struct Past<'a> {
    pub(crate) committed: Committed<'a>,
    pub(crate) revision: i64,
}

impl Past<'_> {
    /// Returns the key's first version after this view's revision that has a record in the table `index`, if any.
    fn milestone(&self, key: &[u8]) -> Result<Option<Revision>, StoreError> {
        let mut start = Vec::with_capacity(32 + key.len());
        keys::index_prefix(&mut start, self.committed.slot, key);
        let mut end = start.clone();
        start.extend_from_slice(&self.revision.to_be_bytes());
        start.extend_from_slice(&[255; 4]);
        end.extend_from_slice(&[255; 12]);
        let bounds = (Bound::Excluded(start), Bound::Included(end));
        let first = self.committed.snapshot.range(Table::Index, bounds).next();
        first.map(|item| keys::revision_of(&item?.0)).transpose()
    }

    /// Finds the version of a key that is visible at this view's revision, by walking back from its version
    /// `later`. Each step reads a version newer than the view's revision, which no compaction has removed.
    fn before(&self, later: Revision) -> Result<Option<Found>, StoreError> {
        let mut at = later;
        loop {
            let record = self.record(at)?;
            match Version::decode(&record)?.superseded {
                None => return Ok(None),
                Some(revision) if revision.main <= self.revision => {
                    return Ok(Some(Found { revision, current: None }));
                }
                Some(revision) if revision < at => at = revision,
                Some(_) => {
                    return Err(StoreError::damaged("history: a version supersedes a later one"));
                }
            }
        }
    }

    /// Finds the version of a key that is visible at this view's revision, given the key's first later
    /// version in the table `index` (`milestone`) and its current version.
    fn shown(
        &self,
        milestone: Option<Revision>,
        current: Option<Current>,
    ) -> Result<Option<Found>, StoreError> {
        match (milestone, current) {
            (_, Some(current)) if current.revision.main <= self.revision => Ok(Some(current.into())),
            (Some(later), _) => self.before(later),
            (None, Some(current)) => self.before(current.revision),
            (None, None) => Ok(None),
        }
    }
}

/// Scans `index`, and yields each key with its first indexed version after a revision.
struct IndexKeys {
    entries: Iter,
    revision: i64,
    /// The next user key's first entry in the table `index`, which was read to find the end of the previous
    /// key's entries.
    ahead: Option<Bytes>,
}

struct IndexKey {
    key: Vec<u8>,
    milestone: Option<Revision>,
}

impl IndexKeys {
    fn entry(&mut self) -> Result<Option<Bytes>, StoreError> {
        if let Some(entry) = self.ahead.take() {
            return Ok(Some(entry));
        }
        Ok(self.entries.next().transpose()?.map(|(key, _)| key))
    }

    fn next(&mut self) -> Result<Option<IndexKey>, StoreError> {
        let Some(first) = self.entry()? else { return Ok(None) };
        let mut group = IndexKey { key: Vec::new(), milestone: None };
        keys::key_of_index(&mut group.key, &first)?;
        let mut stored = first.clone();
        loop {
            let revision = keys::revision_of(&stored)?;
            if revision.main > self.revision && group.milestone.is_none() {
                group.milestone = Some(revision);
            }
            match self.entry()? {
                Some(next) if keys::key_part_of_index(&next) == keys::key_part_of_index(&first) => {
                    stored = next;
                }
                other => {
                    self.ahead = other;
                    return Ok(Some(group));
                }
            }
        }
    }
}

impl View for Past<'_> {
    fn find(&self, key: &[u8]) -> Result<Option<Found>, StoreError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let current = self.committed.current(key)?;
        match current {
            Some(current) if current.revision.main <= self.revision => Ok(Some(current.into())),
            current => self.shown(self.milestone(key)?, current),
        }
    }

    fn walk(&self, range: KeyRange<'_>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        if range.is_empty() {
            return Ok(());
        }
        let bounds = index_bounds(self.committed.slot, range);
        let entries = self.committed.snapshot.range(Table::Index, bounds);
        let mut index = IndexKeys { entries, revision: self.revision, ahead: None };
        let mut currents = self.committed.walk_current(range);
        let mut old = index.next()?;
        let mut new = currents.next().transpose()?;
        loop {
            let order = match (&old, &new) {
                (None, None) => return Ok(()),
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(old), Some((new, _))) => old.key[..].cmp(keys::after_slot(new)),
            };
            let newest = if order.is_ge() { new.take() } else { None };
            let indexed = if order.is_le() { old.take() } else { None };
            let shown = self.shown(
                indexed.as_ref().and_then(|index| index.milestone),
                newest.as_ref().map(|(_, current)| *current),
            )?;
            let key = match (&newest, &indexed) {
                (Some((stored, _)), _) => keys::after_slot(stored),
                (None, Some(index)) => &index.key,
                (None, None) => return Ok(()),
            };
            if let Some(found) = shown
                && !visit(key, found)?
            {
                return Ok(());
            }
            if newest.is_some() {
                new = currents.next().transpose()?;
            }
            if indexed.is_some() {
                old = index.next()?;
            }
        }
    }

    fn record(&self, revision: Revision) -> Result<Bytes, StoreError> {
        self.committed.record(revision)
    }
}
