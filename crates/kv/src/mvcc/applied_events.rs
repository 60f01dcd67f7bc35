//! Distributes the events of a batch from the apply step.
//!
//! The writer has the new versions at hand, so their events share its buffers, and no task wakes up for a write to an
//! unwatched key. Work that is out of proportion to the batch, or needs the disk, is left to the hub's reading task (`events.rs`).

use std::mem;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::db;
use crate::mvcc::events::{PAGE_BYTES, event};
use crate::mvcc::hub::{Locked, Page};
use crate::mvcc::records::{Revision, Version};
use crate::mvcc::slot::SlotMeta;
use crate::mvcc::state::Keyspace;

/// The apply step makes at most this many deliveries for a batch, and [`DELIVERIES_PER_CHANGE`] more for each change.
const DELIVERIES_MAX: usize = 128;
const DELIVERIES_PER_CHANGE: usize = 8;
/// The events of a batch may take this much memory, and [`BYTES_PER_WRITTEN_BYTE`] more for each byte that it has written.
const BYTES_MAX: usize = 64 << 10;
const BYTES_PER_WRITTEN_BYTE: usize = 4;

/// Returns whether `records` are all changes of the revisions `from..=last`. They are not after a restore, a raise of the revision, a
/// snapshot, or a command that was committed in steps.
fn is_complete(records: &[(Revision, Bytes)], from: i64, last: i64) -> bool {
    let follows = |before: Revision, after: Revision| {
        after == Revision { sub: before.sub + 1, ..before }
            || after == Revision { main: before.main + 1, sub: 0 }
    };
    records.first().is_some_and(|(first, _)| *first == Revision { main: from, sub: 0 })
        && records.last().is_some_and(|(revision, _)| revision.main == last)
        && records.windows(2).all(|pair| follows(pair[0].0, pair[1].0))
}

impl Keyspace {
    /// Passes the changes that were just published to the watchers. `records` are the versions that the batch has written.
    pub(super) fn announce(&self, meta: &SlotMeta, records: &[(Revision, Bytes)]) {
        let distribute = |mut hub: Locked<'_>| {
            let Some(from) = hub.next().filter(|from| *from <= meta.revision) else { return Some(()) };
            (meta.compact_revision < from && is_complete(records, from, meta.revision)).then_some(())?;
            // A shard may run this, and must not wait for the disk.
            let pages = db::if_certainly_in_memory(|| self.pages_of(&mut hub, records, meta.revision))??;
            pages.iter().for_each(|page| hub.distribute(true, page));
            self.physical.unread.store(meta.revision + 1, Ordering::Release);
            Some(())
        };
        if self.hub.try_lock().and_then(distribute).is_none() {
            self.hub.wake_reader.notify_one();
        }
    }

    /// Returns the events of the watched keys; `None` if they exceed a bound, or cannot be read.
    fn pages_of(&self, hub: &mut Locked<'_>, records: &[(Revision, Bytes)], last: i64) -> Option<Vec<Page>> {
        let written: usize = records.iter().map(|(_, record)| record.len()).sum();
        let mut bytes_left = BYTES_MAX + BYTES_PER_WRITTEN_BYTE * written;
        let mut deliveries_left = DELIVERIES_MAX + DELIVERIES_PER_CHANGE * records.len();
        let page = |events, next| Page { events, next, revision: last, ..Page::default() };
        let (mut pages, mut events, mut page_bytes, mut snapshot) = (Vec::new(), Vec::new(), 0, None);
        for (revision, record) in records {
            let (watchers, needs_previous) = hub.watchers_of(Version::decode(record).ok()?.key);
            deliveries_left = deliveries_left.checked_sub(watchers)?;
            if revision.sub == 0 && page_bytes >= PAGE_BYTES {
                pages.push(page(mem::take(&mut events), revision.main));
                page_bytes = 0;
            }
            if watchers == 0 {
                continue;
            }
            if needs_previous && snapshot.is_none() {
                snapshot = Some(self.read_snapshot().ok()?);
            }
            let event = event(*revision, record, snapshot.as_ref().filter(|_| needs_previous)).ok()?;
            bytes_left = bytes_left.checked_sub(Page::bytes(&event))?;
            page_bytes += Page::memory(&event);
            events.push(event);
        }
        pages.push(page(events, last + 1));
        Some(pages)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::command::Command;
    use crate::db::simulated_disk::Disk;
    use crate::mvcc::hub::{Interest, Mailbox, SyncedWatcher};
    use crate::mvcc::shared_event::SharedEvent;
    use crate::mvcc::test_store::{apply, delete_from, noise, open, put};

    fn watch(keyspace: &Keyspace, key: &'static str, range_end: &'static str) -> Arc<Mailbox> {
        let mailbox = Arc::new(Mailbox::new(keyspace.answers().stream()));
        let (key, range_end) = (key.into(), range_end.into());
        let interest = Interest { key, range_end, puts: true, deletions: true, prev_kv: true };
        let watcher = SyncedWatcher { serial: 0, interest, from: 0, mailbox: Arc::clone(&mailbox) };
        keyspace.hub.follow_from_now(&Arc::new(watcher), keyspace.revision());
        mailbox
    }

    fn next(keyspace: &Keyspace) -> Option<i64> {
        keyspace.hub.try_lock()?.next()
    }

    #[test]
    fn the_apply_step_delivers_the_same_events_as_the_history_has() {
        Disk::run(|_| {
            let (_engine, mut machine) = open();
            let keyspace = machine.keyspace();
            let (from, all, other) =
                (keyspace.revision() + 1, watch(&keyspace, "a", "z"), watch(&keyspace, "z", ""));
            apply(&mut machine, [put("a", "1"), put("b", noise(1, 100_000)), put("a", "2")]);
            apply(&mut machine, (2..14).map(|seed| put("b", noise(seed, 100_000))));
            apply(&mut machine, [put("b", "small"), put("c", noise(16, 100_000))]);
            apply(&mut machine, [Command::DeleteRange(delete_from(b"a")), put("d", noise(17, 100_000))]);
            let deliveries: Vec<_> =
                all.take().deliveries.iter().map(|it| SharedEvent::decode_all(&it.events)).collect();
            let delivered = deliveries.concat();
            assert_eq!(delivered.len(), 21);
            assert!(delivered == keyspace.events(from, usize::MAX, true).unwrap().events);
            assert!(deliveries.iter().all(|it| it.iter().map(Page::bytes).sum::<usize>() < 1 << 20));
            assert!(other.take().deliveries.is_empty());
            assert_eq!(next(&keyspace), Some(keyspace.revision() + 1));
        });
    }

    #[test]
    fn work_out_of_proportion_to_a_write_is_left_to_the_reading_task() {
        for (watchers, previous_bytes) in [(1000, 8), (1, 100_000)] {
            Disk::run(move |_| {
                let (_engine, mut machine) = open();
                let keyspace = machine.keyspace();
                apply(&mut machine, [put("a", noise(1, previous_bytes))]);
                let mailboxes: Vec<_> = (0..watchers).map(|_| watch(&keyspace, "a", "")).collect();
                apply(&mut machine, [put("unwatched", "1"), put("unwatched", "2")]);
                assert_eq!(next(&keyspace), Some(keyspace.revision() + 1));
                apply(&mut machine, [put("a", "1")]);
                assert_eq!(next(&keyspace), Some(keyspace.revision()));
                assert!(mailboxes.iter().all(|mailbox| mailbox.take().deliveries.is_empty()));
            });
        }
    }

    #[test]
    fn a_gap_makes_a_batch_incomplete() {
        let holds = |changes: &[(i64, u32)]| {
            let records: Vec<_> =
                changes.iter().map(|&(main, sub)| (Revision { main, sub }, Bytes::new())).collect();
            is_complete(&records, 5, 7)
        };
        assert!(holds(&[(5, 0), (5, 1), (6, 0), (7, 0)]));
        for changes in [
            &[][..],
            &[(5, 0), (7, 0)],
            &[(5, 0), (6, 0)],
            &[(5, 9), (6, 0), (7, 0)],
            &[(5, 0), (6, 3), (7, 0)],
        ] {
            assert!(!holds(changes), "{changes:?}");
        }
    }
}
