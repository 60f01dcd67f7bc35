//! Reads watch events from `history`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pontoon_platform::task::in_order;
use pontoon_proto::mvccpb::Event;
use pontoon_proto::mvccpb::event::EventType;

use crate::db::{self, Table};
use crate::error::StoreError;
use crate::limits::responses::Meter;
use crate::mvcc::hub::{Interest, Page};
use crate::mvcc::next_change::next_change;
use crate::mvcc::read_snapshot::ReadSnapshot;
use crate::mvcc::records::{self, KeyRange, Revision, Version};
use crate::mvcc::state::Keyspace;
use crate::mvcc::{compaction, keys};

/// The size limit of one batch (page) of new events, which is read once for all up-to-date watchers.
const PAGE_BYTES: usize = 512 << 10;

/// A revision whose events take more memory than this is not read for all up-to-date watchers at once. Each watch stream
/// reads the events that it wants, within the memory budget for responses.
const SHARED_REVISION_BYTES_MAX: usize = 16 << 20;

/// Bounds on the new events that are distributed on a runtime thread: their memory, and the watchers that they may match.
const IN_PLACE_BYTES_MAX: usize = 32 << 10;
const IN_PLACE_WATCHERS_MAX: usize = 128;

/// A read for lagging watchers ends after skipping this many bytes of changes to unwatched keys. That bounds
/// the time of one read.
const SKIPPED_BYTES_MAX: usize = 8 << 20;

/// Replaces `SKIPPED_BYTES_MAX` when [`next_change`] can find the next change of a watched key through the
/// index. It is lower, because jumping to that change is cheaper than scanning past changes to unwatched keys.
const SKIPPED_BYTES_MAX_WITH_INDEX: usize = 128 << 10;

/// With more watchers than this, events are read without filtering by key: testing each change against all
/// watchers would cost more than it saves.
const FILTERS_MAX: usize = 128;

impl Keyspace {
    /// Reads the events from a revision on: as many complete revisions as fit into `bytes_max` of memory, and at least
    /// one.
    pub(crate) fn events(&self, from: i64, bytes_max: usize, prev_kv: bool) -> Result<Page, StoreError> {
        page(&self.read_snapshot()?, from, bytes_max, prev_kv, &|_| true, usize::MAX, &mut |_| true)
    }

    /// Reads the next batch of new events for the up-to-date watchers. Compacted revisions stay readable here
    /// until the background removal reaches them, so a compaction does not cancel those watchers. Returns `None` if the
    /// first revision exceeds `revision_bytes_max`.
    fn new_events(
        &self,
        from: i64,
        prev_kv: bool,
        revision_bytes_max: usize,
    ) -> Result<Option<Page>, StoreError> {
        let bytes_max = PAGE_BYTES.min(revision_bytes_max);
        let (read_snapshot, mut is_whole) = (self.read_snapshot()?, true);
        let mut page = page(&read_snapshot, from, bytes_max, prev_kv, &|_| true, usize::MAX, &mut |bytes| {
            is_whole = bytes <= revision_bytes_max;
            is_whole
        })?;
        if page.compact_revision > from {
            let removed = compaction::cursor(&read_snapshot.snapshot, read_snapshot.slot)?.revision.main;
            page.compact_revision = page.compact_revision.min(removed + 1);
        }
        Ok(is_whole.then_some(page))
    }

    /// Distributes a few new events on the calling thread, which saves two hand-offs between threads. Returns false, and
    /// distributes nothing, if that could take long.
    fn distribute_in_place(&self, from: i64, prev_kv: bool) -> bool {
        if self.reads_at_low_priority() || self.hub.watchers() > IN_PLACE_WATCHERS_MAX {
            return false;
        }
        let read = db::if_in_memory(|| self.new_events(from, prev_kv, IN_PLACE_BYTES_MAX));
        let Some(Ok(Some(page))) = read else { return false };
        self.hub.distribute(from, prev_kv, &page);
        true
    }

    /// Like [`events`](Self::events), but may leave out changes that match none of `interests`. The first
    /// revision is always read in full, however large, so its memory is charged to `meter`. If the pool lacks
    /// that memory, the inner error is the number of bytes to wait for before a retry.
    pub(crate) fn events_for(
        &self,
        interests: &[Interest],
        from: i64,
        bytes_max: usize,
        meter: &mut Meter,
    ) -> Result<Result<Page, usize>, StoreError> {
        let mut charged = Ok(());
        let page = self.filtered_page(interests, from, bytes_max, &mut |bytes| {
            charged = meter.cover_revision(bytes);
            charged.is_ok()
        })?;
        Ok(charged.map(|()| page))
    }

    fn filtered_page(
        &self,
        interests: &[Interest],
        from: i64,
        bytes_max: usize,
        fits: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Page, StoreError> {
        let prev_kv = interests.iter().any(|interest| interest.prev_kv);
        if interests.len() > FILTERS_MAX {
            return page(&self.read_snapshot()?, from, bytes_max, prev_kv, &|_| true, usize::MAX, fits);
        }
        let read_snapshot = self.read_snapshot()?;
        let ranges: Vec<_> = interests.iter().map(|i| KeyRange::new(&i.key, &i.range_end)).collect();
        let (from, skipped_max) = match next_change(&read_snapshot, &ranges, from)? {
            Some(revision) => (revision, SKIPPED_BYTES_MAX_WITH_INDEX),
            None => (from, SKIPPED_BYTES_MAX),
        };
        page(
            &read_snapshot,
            from,
            bytes_max,
            prev_kv,
            &|key| ranges.iter().any(|range| range.contains(key)),
            skipped_max,
            fits,
        )
    }
}

/// Reads one batch (page) of watch events, starting at the revision `from`. While the first revision is read,
/// `fits` is called with its size so far, and can abort the read by returning `false`.
fn page(
    read_snapshot: &ReadSnapshot<'_>,
    from: i64,
    bytes_max: usize,
    prev_kv: bool,
    is_wanted: &dyn Fn(&[u8]) -> bool,
    skipped_max: usize,
    fits: &mut dyn FnMut(usize) -> bool,
) -> Result<Page, StoreError> {
    let meta = &read_snapshot.meta;
    let mut page = Page {
        events: Vec::new(),
        next: meta.revision + 1,
        revision: meta.revision,
        compact_revision: compaction::first_watchable(&read_snapshot.snapshot, read_snapshot.slot, meta)?,
    };
    let after = Revision { main: from.max(1) - 1, sub: u32::MAX };
    // `whole` is the number of events that belong to completely read revisions.
    let (mut bytes, mut skipped, mut whole, mut last) = (0, 0, 0, 0);
    let mut changes = read_snapshot
        .snapshot
        .range(Table::History, compaction::between(read_snapshot.slot, after, meta.revision));
    while let Some((key, record)) = changes.next_ref()? {
        let revision = keys::revision_of(key)?;
        if revision.main != last {
            if skipped > skipped_max {
                page.next = revision.main;
                break;
            }
            (whole, last) = (page.events.len(), revision.main);
        }
        if !is_wanted(Version::decode(record)?.key) {
            skipped += key.len() + record.len();
            continue;
        }
        let event = event(read_snapshot, revision, record, prev_kv)?;
        bytes += Page::memory(&event);
        if whole > 0 && bytes > bytes_max || whole == 0 && !fits(bytes) {
            page.events.truncate(whole);
            page.next = revision.main;
            break;
        }
        page.events.push(event);
    }
    Ok(page)
}

fn event(
    read_snapshot: &ReadSnapshot<'_>,
    revision: Revision,
    record: &[u8],
    prev_kv: bool,
) -> Result<Event, StoreError> {
    let version = Version::decode(record)?;
    let kv = records::key_value(revision, record, true)?;
    let kind = if version.deletion { EventType::Delete } else { EventType::Put };
    let mut event = Event { r#type: kind.into(), kv: Some(kv), prev_kv: None };
    if prev_kv
        && let Some(old) = version.superseded
        // A compacted version is not returned, even if it is still on disk.
        && revision.main > read_snapshot.meta.compact_revision
        && let Some(record) = read_snapshot.snapshot.get(Table::History, keys::history_key(read_snapshot.slot, old))?
    {
        event.prev_kv = Some(records::key_value(old, &record, true)?);
    }
    Ok(event)
}

/// The task that reads new events for a keyspace's up-to-date watchers, until there are none or the replica
/// is closed.
pub(crate) async fn follow(keyspace: Arc<Keyspace>) {
    let (mut revision, mut ended) = (keyspace.subscribe(), keyspace.ended());
    let unread = &keyspace.physical.unread;
    let mut was_idle = false;
    while let Some((from, with_prev)) = keyspace.hub.wanted(unread) {
        if *revision.borrow_and_update() < from {
            was_idle = true;
            pontoon_platform::select! {
                Ok(()) = in_order(revision.changed()) => continue,
                () = keyspace.hub.emptied.notified() => continue,
                () = async { drop(in_order(ended.wait_for(|ended| *ended)).await) } => {}
            }
            return unread.store(i64::MAX, Ordering::Release);
        }
        // A backlog is read on another thread, so that this task does not run without yielding.
        if std::mem::take(&mut was_idle) && keyspace.distribute_in_place(from, with_prev) {
            continue;
        }
        let (reads, (done, handed_out)) = (Arc::clone(&keyspace), tokio::sync::oneshot::channel());
        // Distributing a page to thousands of watchers takes milliseconds, too long for a runtime thread.
        keyspace.run_long_read(move || {
            if let Ok(Some(page)) = reads.new_events(from, with_prev, SHARED_REVISION_BYTES_MAX) {
                reads.hub.distribute(from, with_prev, &page);
                let _ = done.send(());
            }
        });
        if handed_out.await.is_err() {
            // The revision is too large, or the read failed. Hand the watchers back to their streams, which read
            // it themselves and report any error to their clients.
            keyspace.hub.drop_all_watchers(from);
        }
    }
}
