//! Reads watch events from `history`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::mvccpb::{Event, KeyValue};

use crate::db::{self, Table};
use crate::error::StoreError;
use crate::mvcc::hub::{Interest, Page};
use crate::mvcc::next_change::next_change;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{self, KeyRange, Revision, Version};
use crate::mvcc::state::Keyspace;
use crate::mvcc::{compaction, keys};

/// The size limit of one batch (page) of new events, which is read once for all up-to-date watchers.
pub(super) const PAGE_BYTES: usize = 512 << 10;
/// The most pages that the reading task distributes in one job of the blocking pool.
const PAGES_PER_JOB: usize = 32;

/// A revision whose events take more memory than this is not read for all up-to-date watchers at once. Each watch stream
/// reads the events that it wants, in parts (`services/watch/large_revision.rs`).
const SHARED_REVISION_BYTES_MAX: usize = 16 << 20;

/// The most memory of the events that a lagging watcher reads on a runtime thread.
const IN_PLACE_BYTES_MAX: usize = 32 << 10;
/// A watcher that lags by at most this many revisions catches up on a runtime thread.
const IN_PLACE_REVISIONS_MAX: i64 = 128;

/// A read for lagging watchers ends after skipping this many bytes of changes to unwatched keys. That bounds
/// the time of one read.
const SKIPPED_BYTES_MAX: usize = 8 << 20;

/// Replaces `SKIPPED_BYTES_MAX` when [`next_change`] can find the next change of a watched key through the
/// index. It is lower, because jumping to that change is cheaper than scanning past changes to unwatched keys. It also bounds
/// a read that starts inside a revision, which many watchers of single keys may repeat.
const SKIPPED_BYTES_MAX_WITH_INDEX: usize = 128 << 10;

/// With more watchers than this, events are read without filtering by key: testing each change against all
/// watchers would cost more than it saves.
const FILTERS_MAX: usize = 128;

/// The bounds of one read of events. A read returns at least one event, if there is one within `skipped_bytes`.
#[derive(Clone, Copy)]
struct Bounds {
    /// The memory of the events.
    bytes: usize,
    /// Replaces `bytes` for the first revision, of which a larger one is returned in parts.
    first_revision_bytes: usize,
    /// The size of the changes to unwatched keys.
    skipped_bytes: usize,
}

impl Keyspace {
    /// Reads the events from a revision on: as many complete revisions as fit into `bytes_max` of memory, and at least
    /// one.
    #[cfg(test)]
    pub(crate) fn events(&self, from: i64, bytes_max: usize, prev_kv: bool) -> Result<Page, StoreError> {
        let bounds = Bounds { bytes: bytes_max, first_revision_bytes: usize::MAX, skipped_bytes: usize::MAX };
        page(&self.read_snapshot()?, Revision { main: from, sub: 0 }, bounds, prev_kv, &|_| true)
    }

    /// Reads the next batch of new events for the up-to-date watchers. Compacted revisions stay readable here
    /// until the background removal reaches them, so a compaction does not cancel those watchers. Returns `None` if the
    /// first revision exceeds [`SHARED_REVISION_BYTES_MAX`].
    fn new_events(&self, from: i64, prev_kv: bool) -> Result<Option<Page>, StoreError> {
        let first_revision_bytes = SHARED_REVISION_BYTES_MAX;
        let bounds = Bounds { bytes: PAGE_BYTES, first_revision_bytes, skipped_bytes: usize::MAX };
        let read_snapshot = self.read_snapshot()?;
        let mut page = page(&read_snapshot, Revision { main: from, sub: 0 }, bounds, prev_kv, &|_| true)?;
        if page.compact_revision > from {
            let removed = compaction::cursor(&read_snapshot.snapshot, read_snapshot.slot)?.revision.main;
            // A raise cancels every watcher, because its client may have seen writes that this keyspace lacks.
            let raised_to = self.raised_to.load(Ordering::Acquire);
            page.compact_revision = page.compact_revision.min(raised_to.max(removed + 1));
        }
        Ok((page.rest.is_none() && page.events_memory() <= first_revision_bytes).then_some(page))
    }

    /// Reads and distributes the events that the apply step has left. Returns the revision whose events could not be distributed.
    fn distribute_backlog(&self, mut from: i64, prev_kv: bool) -> Result<(), i64> {
        for _ in 0..PAGES_PER_JOB {
            let page = self.new_events(from, prev_kv).ok().flatten().ok_or(from)?;
            self.hub.distribute(from, prev_kv, &page);
            if page.next > page.revision {
                break;
            }
            from = page.next;
        }
        Ok(())
    }

    /// Reads all events of `interest` since the revision `from` on the calling thread. Returns `None` if that could take long.
    /// When a store stops, thousands of watchers resume at the others, and most have missed only a few changes.
    pub(crate) fn recent_events(&self, interest: &Interest, from: i64) -> Option<Page> {
        if self.revision() - from > IN_PLACE_REVISIONS_MAX {
            return None;
        }
        let (bytes, range) = (IN_PLACE_BYTES_MAX, KeyRange::new(&interest.key, &interest.range_end));
        let bounds =
            Bounds { bytes, first_revision_bytes: bytes, skipped_bytes: SKIPPED_BYTES_MAX_WITH_INDEX };
        let from = Revision { main: from, sub: 0 };
        let read =
            || page(&self.read_snapshot()?, from, bounds, interest.prev_kv, &|key| range.contains(key));
        db::if_in_memory(read)?.ok().filter(|page| page.next > page.revision)
    }

    /// Reads the events from the change `from` on that fit into `bytes_max` of memory, or one larger event. May leave out
    /// changes that match none of `interests`. The page ends with a complete revision, unless it has a [`Page::rest`].
    pub(crate) fn events_for(
        &self,
        interests: &[Interest],
        mut from: Revision,
        bytes_max: usize,
    ) -> Result<Page, StoreError> {
        let (read_snapshot, prev_kv) = (self.read_snapshot()?, interests.iter().any(|it| it.prev_kv));
        let skipped_bytes = SKIPPED_BYTES_MAX_WITH_INDEX;
        let mut bounds = Bounds { bytes: bytes_max, first_revision_bytes: bytes_max, skipped_bytes };
        if interests.len() > FILTERS_MAX {
            return page(&read_snapshot, from, bounds, prev_kv, &|_| true);
        }
        let ranges: Vec<_> = interests.iter().map(|i| KeyRange::new(&i.key, &i.range_end)).collect();
        if from.sub == 0 {
            match next_change(&read_snapshot, &ranges, from.main)? {
                Some(revision) => from.main = revision,
                None => bounds.skipped_bytes = SKIPPED_BYTES_MAX,
            }
        }
        page(&read_snapshot, from, bounds, prev_kv, &|key| ranges.iter().any(|range| range.contains(key)))
    }
}

/// Reads one batch (page) of watch events, starting at the change `from`.
fn page(
    read_snapshot: &ReadSnapshot<'_>,
    from: Revision,
    bounds: Bounds,
    prev_kv: bool,
    is_wanted: &dyn Fn(&[u8]) -> bool,
) -> Result<Page, StoreError> {
    let meta = &read_snapshot.meta;
    let mut page = Page {
        events: Vec::new(),
        next: meta.revision + 1,
        rest: None,
        revision: meta.revision,
        compact_revision: compaction::first_watchable(&read_snapshot.snapshot, read_snapshot.slot, meta)?,
    };
    let after = match from.sub.checked_sub(1) {
        Some(sub) => Revision { sub, ..from },
        None => Revision { main: from.main.max(1) - 1, sub: u32::MAX },
    };
    // `whole` is the number of events that belong to completely read revisions.
    let (mut bytes, mut skipped, mut whole, mut first, mut last) = (0, 0, 0, None, 0);
    let mut changes = read_snapshot
        .snapshot
        .range(Table::History, compaction::between(read_snapshot.slot, after, meta.revision));
    while let Some((key, record)) = changes.next_ref()? {
        let revision = keys::revision_of(key)?;
        if revision.main != last {
            (whole, last) = (page.events.len(), revision.main);
        }
        let is_first = *first.get_or_insert(revision.main) == revision.main;
        if skipped <= bounds.skipped_bytes {
            if !is_wanted(Version::decode(record)?.key) {
                skipped += key.len() + record.len();
                continue;
            }
            let record = Bytes::copy_from_slice(record);
            let event = event(revision, &record, prev_kv.then_some(read_snapshot))?;
            bytes += Page::memory(&event);
            let bytes_max = if is_first { bounds.first_revision_bytes } else { bounds.bytes };
            if bytes <= bytes_max || page.events.is_empty() {
                page.events.push(event);
                continue;
            }
        }
        page.next = revision.main;
        if is_first {
            page.rest = Some(revision.sub);
        } else {
            page.events.truncate(whole);
        }
        break;
    }
    Ok(page)
}

/// Returns the event of a record of `history`, and shares that record's buffer. The previous version is read from `previous`.
pub(super) fn event(
    revision: Revision,
    record: &Bytes,
    previous: Option<&ReadSnapshot<'_>>,
) -> Result<Event, StoreError> {
    let version = Version::decode(record)?;
    let kind = if version.deletion { EventType::Delete } else { EventType::Put };
    let mut event = Event { r#type: kind.into(), kv: Some(shared(revision, record)?), prev_kv: None };
    if let Some(ReadSnapshot { snapshot, slot, meta, .. }) = previous
        && let Some(old) = version.superseded
        // A compacted version is not returned, even if it is still on disk.
        && revision.main > meta.compact_revision
        && let Some(record) = snapshot.get(Table::History, keys::history_key(*slot, old))?
    {
        // A small record would keep its whole page in memory.
        let is_large = record.len() >= Table::History.leaf_bytes_max() / 4;
        event.prev_kv =
            Some(if is_large { shared(old, &record)? } else { records::key_value(old, &record, true)? });
    }
    Ok(event)
}

fn shared(revision: Revision, record: &Bytes) -> Result<KeyValue, StoreError> {
    let Version { key, value, create, version, lease, .. } = Version::decode(record)?;
    let (key, value) = (record.slice_ref(key), record.slice_ref(value));
    Ok(KeyValue { key, create_revision: create, mod_revision: revision.main, version, value, lease })
}

/// The task that reads the new events which the apply step has not distributed, until the hub has no watchers or the replica
/// is closed.
pub(crate) async fn follow(keyspace: Arc<Keyspace>) {
    let (unread, mut ended) = (&keyspace.physical.unread, std::pin::pin!(keyspace.ended()));
    while let Some((from, with_prev)) = keyspace.hub.wanted(unread) {
        if keyspace.revision() < from {
            pontoon_platform::select! {
                () = keyspace.hub.wake_reader.notified() => continue,
                () = &mut ended => {}
            }
            return unread.store(i64::MAX, Ordering::Release);
        }
        let (reads, (done, outcome)) = (Arc::clone(&keyspace), tokio::sync::oneshot::channel());
        // Distributing a page to thousands of watchers takes milliseconds, too long for a runtime thread.
        keyspace.run_event_read(move || {
            let _ = done.send(reads.distribute_backlog(from, with_prev));
        });
        if let Err(failed) = outcome.await.unwrap_or(Err(from)) {
            // The revision is too large, or the read failed. Hand the watchers back to their streams, which read
            // it themselves and report any error to their clients.
            keyspace.hub.drop_all_watchers(failed);
        }
    }
}
