//! Background removal of the versions that a logical compaction has made unreadable.
//!
//! A compaction to revision C discards every version that was superseded at or before C, and every deletion at or
//! before C. A scan of the changes up to C finds both, because each change points to the version that it superseded.
//!
//! The deletions of revision C itself stay on disk until the next compaction, because a watch may start at C and must
//! receive them. The cursor therefore stops before C, as if that revision had not been scanned.
//!
//! The removal also stops before the first revision that the watch hub has not read. A compaction therefore never cancels
//! a watcher that is caught up, as in etcd.

use std::ops::Bound;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pontoon_platform::task::in_order;
use pontoon_platform::thread;

use crate::db::{Batch, Snapshot, Table, is_page_error};
use crate::engine::background::Job;
use crate::engine::layout::damaged_files;
use crate::engine::tables::Tables;
use crate::error::StoreError;
use crate::mvcc::keys::{self, ShortKey};
use crate::mvcc::observable::Observable;
use crate::mvcc::records::{HISTORY_KEY_BYTES, Revision, Version, is_milestone};
use crate::mvcc::slot::{self, Cursor, SlotMeta, SlotState};

/// Bounds one step of removing compacted versions when values are large: a step that may scan N records also
/// ends after reading N times this many bytes.
const STEP_BYTES_PER_RECORD: usize = 4 << 10;

/// The time for which the removal of compacted versions pauses when it reaches revisions whose events have not
/// been read for the up-to-date watchers yet.
const HUB_WAIT: Duration = Duration::from_millis(1);

/// The compaction state of a keyspace that is shared with the background thread.
#[derive(Debug)]
pub(crate) struct CompactionProgress {
    /// The slot (key prefix) of the keyspace's live state.
    pub(crate) slot: AtomicU64,
    /// The revision that clients have compacted to, once that is committed to the database.
    pub(crate) wanted: AtomicI64,
    /// The first revision that the watch hub has not read yet; `i64::MAX` while the hub has no watchers.
    pub(crate) unread: AtomicI64,
    /// The revision up to which old versions have been removed.
    done: Observable<i64>,
    awaited: AtomicUsize,
    /// A slot (key prefix), and the bytes of the versions that were removed from it.
    freed: Mutex<(u64, u64)>,
    /// The progress of the scan for removable versions: the slot, the target revision, and the position
    /// reached. That position may be beyond the cursor that is stored in the database.
    seen: Mutex<(u64, i64, Revision)>,
}

impl CompactionProgress {
    pub(crate) fn new(slot: u64, wanted: i64, freed_bytes: u64) -> Self {
        Self {
            freed: Mutex::new((slot, freed_bytes)),
            seen: Mutex::default(),
            slot: AtomicU64::new(slot),
            wanted: AtomicI64::new(wanted),
            unread: AtomicI64::new(i64::MAX),
            done: Observable::new(i64::MIN),
            awaited: AtomicUsize::new(0),
        }
    }

    /// Points the removal of compacted versions at another slot (key prefix), after a snapshot or an empty
    /// state has replaced the keyspace's state.
    pub(crate) fn moved(&self, slot: u64, wanted: i64, freed_bytes: u64) {
        *self.freed.lock().unwrap_or_else(PoisonError::into_inner) = (slot, freed_bytes);
        self.slot.store(slot, Ordering::Release);
        self.wanted.store(wanted, Ordering::Release);
    }

    /// The bytes of the compacted versions that have been removed from the live state.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed.lock().unwrap_or_else(PoisonError::into_inner).1
    }

    /// Adds to the bytes that compaction has freed. `slot` is the key prefix under which the removed versions
    /// were stored. The call is ignored if a snapshot has since replaced the keyspace's data, which then has
    /// another prefix.
    pub(crate) fn note_freed(&self, slot: u64, bytes: u64) {
        let mut freed = self.freed.lock().unwrap_or_else(PoisonError::into_inner);
        if freed.0 == slot {
            freed.1 = bytes;
        }
    }

    fn seen(&self, slot: u64, wanted: i64) -> Revision {
        let (of, for_what, revision) = *self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if (of, for_what) == (slot, wanted) { revision } else { Revision::default() }
    }

    /// The revision up to which old versions have been removed.
    pub(crate) fn done(&self) -> i64 {
        self.done.get()
    }

    /// Waits until the versions discarded by a compaction to `revision` have been removed.
    pub(crate) async fn wait(&self, revision: i64) {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.awaited.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.awaited);
        // The wait cannot fail, because `self` holds the watch channel's sender.
        let _ = in_order(self.done.subscribe().wait_for(|done| *done >= revision)).await;
    }
}

pub(crate) fn cursor(reader: &Snapshot, slot: u64) -> Result<Cursor, StoreError> {
    let record = reader.get(Table::Meta, slot::cursor_key(slot))?;
    Ok(record.map(|bytes| Cursor::decode(&bytes)).transpose()?.unwrap_or_default())
}

pub(crate) fn meta_in(reader: &Snapshot, slot: u64) -> Result<Option<SlotMeta>, StoreError> {
    reader.get(Table::Meta, slot::meta_key(slot))?.map(|bytes| SlotMeta::decode(&bytes)).transpose()
}

/// The position after the last change of `revision`.
fn end(revision: i64) -> Revision {
    Revision { main: revision, sub: u32::MAX }
}

/// Returns the key range of the table `history` that must still be scanned to remove the versions compacted at
/// `revision`; `None` if nothing is left. `cursor` is the last scanned change, and may be in the middle of a
/// transaction.
pub(crate) fn left(slot: u64, cursor: Revision, revision: i64) -> Option<(Bound<ShortKey>, Bound<ShortKey>)> {
    (cursor < end(revision)).then(|| between(slot, cursor, revision))
}

/// Returns the key range of the table `history` with the changes after `after`, up to and including the
/// revision `upto`.
pub(crate) fn between(slot: u64, after: Revision, upto: i64) -> (Bound<ShortKey>, Bound<ShortKey>) {
    (Bound::Excluded(keys::history_key(slot, after)), Bound::Included(keys::history_key(slot, end(upto))))
}

/// The background job that removes a keyspace's compacted versions.
#[derive(Debug)]
pub(crate) struct Removal {
    physical: Arc<CompactionProgress>,
    /// The revision of the compaction that started this job.
    revision: i64,
}

impl Removal {
    pub(crate) fn new(physical: &Arc<CompactionProgress>, revision: i64) -> Self {
        physical.wanted.store(revision, Ordering::Release);
        Self { physical: Arc::clone(physical), revision }
    }

    /// Continues a removal that has paused because the keyspace was damaged.
    pub(crate) fn resume(physical: &Arc<CompactionProgress>) -> Self {
        Self { physical: Arc::clone(physical), revision: physical.wanted.load(Ordering::Acquire) }
    }
}

impl Job for Removal {
    fn step(&mut self, tables: &Tables, records_max: usize) -> Result<bool, StoreError> {
        let unread = self.physical.unread.load(Ordering::Acquire);
        let is_intact =
            damaged_files(&tables.snapshot(), self.physical.slot.load(Ordering::Acquire)).is_empty();
        let more = match (is_intact && self.revision > 0)
            .then(|| remove_some(tables, &self.physical, unread, records_max))
        {
            Some(Err(error)) if !is_page_error(&error) => return Err(error),
            Some(Ok(more)) => more,
            // The removal pauses until the keyspace is repaired. A client must not wait for that.
            _ => {
                self.physical.done.update(|done| done.max(self.revision));
                return Ok(false);
            }
        };
        let waits_for_hub = !more && unread < self.revision;
        if waits_for_hub {
            thread::sleep(HUB_WAIT);
        }
        Ok(more || waits_for_hub)
    }

    fn is_awaited(&self) -> bool {
        self.physical.awaited.load(Ordering::Relaxed) > 0
    }

    fn is_behind(&self) -> bool {
        self.physical.wanted.load(Ordering::Relaxed) > self.revision
    }
}

/// Runs one step of removing compacted versions, up to the compacted revision or `revision_max`, whichever is
/// lower. Returns whether more remain.
fn remove_some(
    tables: &Tables,
    physical: &CompactionProgress,
    revision_max: i64,
    records_max: usize,
) -> Result<bool, StoreError> {
    let slot = physical.slot.load(Ordering::Acquire);
    let wanted = physical.wanted.load(Ordering::Acquire).min(revision_max);
    let snapshot = tables.snapshot();
    let mut cursor = cursor(&snapshot, slot)?;
    let mut batch = Batch::default();
    let mut index_key = Vec::new();
    let mut more = false;
    // Stop if this state has been replaced and is being deleted. Writing its cursor would leave a stale
    // record under a key prefix that may be reused after a restart.
    let is_live = meta_in(&snapshot, slot)?.is_some_and(|meta| meta.state == SlotState::Live);
    let mut at = cursor.revision.max(physical.seen(slot, wanted));
    if let Some(left) = left(slot, at, wanted).filter(|_| is_live) {
        let (mut changes, mut records, mut bytes) = (snapshot.range(Table::History, left), 0, 0);
        while let Some((key, record)) = changes.next_ref()? {
            if records == records_max || bytes >= records_max * STEP_BYTES_PER_RECORD {
                more = true;
                break;
            }
            (records, bytes) = (records + 1, bytes + record.len());
            let revision = keys::revision_of(key)?;
            let version = Version::decode(record)?;
            let mut remove = |r: Revision, bytes: usize, indexed: bool| {
                batch.remove(Table::History, &keys::history_key(slot, r)[..]);
                if indexed {
                    keys::index_key(&mut index_key, slot, version.key, r);
                    batch.remove(Table::Index, &index_key[..]);
                }
                cursor.freed_bytes += (bytes + HISTORY_KEY_BYTES) as u64;
            };
            if let Some(old) = version.superseded
                && let Some(record) = snapshot.get(Table::History, keys::history_key(slot, old))?
            {
                bytes += record.len();
                remove(old, record.len(), is_milestone(Version::decode(&record)?.version));
            }
            if version.deletion && revision.main < wanted {
                remove(revision, record.len(), true);
            }
            at = revision;
        }
        if !more {
            at = end(wanted);
        }
        cursor.revision = cursor.revision.max(at.min(end(wanted - 1)));
        batch.insert(Table::Meta, slot::cursor_key(slot), cursor.encode());
        tables.db.commit(&batch)?;
        physical.note_freed(slot, cursor.freed_bytes);
        *physical.seen.lock().unwrap_or_else(PoisonError::into_inner) = (slot, wanted, at);
    }
    if !more {
        physical.done.update(|done| done.max(wanted));
    }
    Ok(more)
}
