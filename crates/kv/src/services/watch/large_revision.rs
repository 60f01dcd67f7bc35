//! Streams a revision whose events exceed one page, such as a large range deletion, in bounded memory.
//!
//! etcd delivers a revision in one response, unless the watcher accepts fragments. A gRPC message begins with its length,
//! so a first pass over the revision measures each watcher's events. A second pass for each watcher sends them page by page,
//! as fragments or as the [parts](Part) of one message.
//!
//! Each page is read from a new snapshot, so a client that does not read pins no pages and no files. Only a compaction changes
//! a revision's events. If one does so during the second pass, the stream ends, and the client resumes before that revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use pontoon_proto::etcdserverpb::WatchResponse;
use tonic::Status;

use super::{PAGE_PERMITS, Stream, StreamClosed};
use crate::consensus::Consensus;
use crate::limits::responses::ResponseCharge;
use crate::mvcc::hub::Page;
use crate::mvcc::records::Revision;
use crate::services::streams::Part;

/// The size of a page of a large revision. It exceeds an ordinary page, because each read waits for another thread, and is
/// therefore charged to the memory budget for responses.
const PART_BYTES: usize = 512 << 10;

const COMPACTED_MEANWHILE: &str =
    "pontoon: a revision was compacted while its events were being sent; resume the watch";

/// Returns the position at which the revision `main` continues after `page`.
fn continuation(page: &Page, main: i64) -> Option<Revision> {
    page.rest.filter(|_| page.next == main).map(|sub| Revision { main, sub })
}

impl<C: Consensus> Stream<C> {
    /// Sends `revision` to the lagging watchers that need it, which must have been sent all earlier events.
    pub(super) async fn send_large_revision(&mut self, revision: i64) -> Result<(), StreamClosed> {
        let needs_it = |id: &i64| self.watchers.get(id).is_some_and(|w| w.next <= revision);
        let ids: Vec<i64> = self.lagging.iter().copied().filter(needs_it).collect();
        // For each watcher with events: the start of the first page that has any, and their encoded length.
        let mut extents: BTreeMap<i64, (Revision, usize)> = BTreeMap::new();
        let mut next = (!ids.is_empty()).then_some(Revision { main: revision, sub: 0 });
        while let Some(from) = next {
            let (page, _charge) = self.read_page(&ids, from, PART_BYTES, 0).await?;
            if page.compact_revision > revision {
                // The next read cancels these watchers.
                return Ok(());
            }
            for &id in &ids {
                let bytes = self.part_for(id, &page, revision).encoded_len();
                if bytes > 0 {
                    extents.entry(id).or_insert((from, 0)).1 += bytes;
                }
            }
            next = continuation(&page, revision);
        }
        for id in ids {
            let extent = extents.remove(&id);
            if let Some((from, bytes)) = extent {
                self.send_extent(id, from, bytes).await?;
            }
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.next = revision + 1;
                watcher.busy |= extent.is_some();
            }
        }
        Ok(())
    }

    /// Returns a part of a response that has only a watcher's events of `revision` in `page`.
    fn part_for(&self, id: i64, page: &Page, revision: i64) -> Part<WatchResponse> {
        let events = self.watchers.get(&id).map(|w| w.events_in(page, revision)).unwrap_or_default();
        Part { message: WatchResponse::default(), events, following_bytes: 0 }
    }

    /// Sends a watcher's events of one revision, which begin at `from` and have the encoded length `bytes`.
    async fn send_extent(&self, id: i64, from: Revision, bytes: usize) -> Result<(), StreamClosed> {
        let accepts_fragments = self.watchers.get(&id).is_some_and(|w| w.fragment);
        let (revision, mut next, mut left) = (from.main, Some(from), bytes);
        while left > 0 {
            let Some(from) = next else { break };
            let turn = Arc::clone(&self.page_permit).acquire_many_owned(PAGE_PERMITS).await;
            let (page, charge) = self.read_page(&[id], from, PART_BYTES, 0).await?;
            let mut part = self.part_for(id, &page, revision);
            let rest = left.checked_sub(part.encoded_len()).filter(|_| page.compact_revision <= revision);
            let Some(rest) = rest else { break };
            next = continuation(&page, revision);
            drop(page);
            if rest == left {
                continue;
            }
            if accepts_fragments || left == bytes {
                let message = &mut part.message;
                message.header = self.services.header(&self.keyspace, revision);
                (message.watch_id, message.fragment) = (id, accepts_fragments && rest > 0);
            }
            part.following_bytes = if accepts_fragments { 0 } else { rest };
            self.send_part(part, Some(ResponseCharge::new((turn, charge)))).await?;
            left = rest;
        }
        if left > 0 { self.end(Status::unavailable(COMPACTED_MEANWHILE)).await } else { Ok(()) }
    }
}
