//! Reads the batches and full copies that have appeared in a history since the last poll.
//!
//! The cost of a poll does not depend on the history's age. In a long history it lists only the segments that began shortly before
//! the last heartbeat, and the open ones that it knows. An occasional *sweep* of all segments finds one whose first upload was slow,
//! or whose store's clock is wrong. Sweeps and the listing of full copies become rarer as their number of pages grows.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_platform::time::Instant;

use crate::format::piece::{self, Piece};
use crate::format::segment::{self, Batches, SEGMENT_AGE_MAX, Segment};
use crate::now_ms;
use crate::reader::download::extract;
use crate::reader::stored::{Location, Locations, spool_error};

const CONCURRENT_REQUESTS: usize = 8;
/// The names in one page of a listing.
const PAGE_NAMES: usize = 1000;
/// Up to this number of segments, every poll is a sweep, which then takes no more requests than any other poll.
const SEGMENTS_ALWAYS_SWEPT: usize = 100;
/// The interval between sweeps, for each page of segments. A sweep lists two directories.
const SWEEP_INTERVAL_PER_PAGE: Duration = Duration::from_secs(30);
/// The interval between listings of the full copies, for each page after the first.
const COPIES_INTERVAL_PER_PAGE: Duration = Duration::from_millis(500);
/// The allowance for the duration of an upload, and for the difference between the clocks of the primary's stores.
const MARGIN_MS: u64 = 30_000;

/// The schedule of a listing that a poll may skip.
#[derive(Debug, Default)]
struct Schedule {
    /// The time before which polls skip the listing.
    next: Option<Instant>,
    /// Whether a poll has skipped it since it was last made.
    is_owed: bool,
}

impl Schedule {
    fn after(interval: Duration) -> Self {
        Self { next: Some(Instant::now() + interval), is_owed: false }
    }

    fn has_elapsed(&self) -> bool {
        self.next.is_none_or(|next| next <= Instant::now())
    }
}

/// The segments that may have new batches: each with its stored batches, and whether it had an index before they were listed.
type Listing = BTreeMap<Segment, (Batches, bool)>;

/// Lists the batches of each segment.
async fn list_each(bucket: &Bucket, segments: BTreeMap<Segment, bool>) -> Result<Listing, BucketError> {
    let list = |(segment, has_index): (Segment, bool)| async move {
        let mut batches = Batches::default();
        segment.stored(bucket).await?.into_keys().for_each(|number| batches.insert(number));
        Ok::<_, BucketError>((segment, (batches, has_index)))
    };
    stream::iter(segments).map(list).buffered(CONCURRENT_REQUESTS).try_collect().await
}

/// The objects of a history that have been seen.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The segments that can still get batches, with the batches that were read.
    open: BTreeMap<Segment, Batches>,
    /// The segments that have an index, and were read to their end.
    closed: BTreeSet<Segment>,
    copies: BTreeSet<String>,
    /// The time up to which the primary had uploaded before the last complete poll; 0 if that is unknown.
    uploaded_ms: u64,
    sweep: Schedule,
    copies_listing: Schedule,
}

impl Tail {
    /// Creates a tail that skips the objects which the history has now.
    pub(super) async fn at_end(bucket: &Bucket) -> Result<Self, BucketError> {
        let (closed, open): (BTreeMap<_, _>, _) =
            segment::list(bucket).await?.into_iter().partition(|(_, has_index)| *has_index);
        let open =
            list_each(bucket, open).await?.into_iter().map(|(segment, (batches, _))| (segment, batches));
        let copies =
            piece::copies(bucket).map_ok(|(group, piece, _)| piece.copy(group)).try_collect().await?;
        Ok(Self { open: open.collect(), closed: closed.into_keys().collect(), copies, ..Self::default() })
    }

    /// Whether a listing that a poll has skipped is due, even if the primary has been idle since.
    pub(super) fn is_due(&self) -> bool {
        [&self.sweep, &self.copies_listing].iter().any(|it| it.is_owed && it.has_elapsed())
    }

    async fn list_all(&mut self, bucket: &Bucket) -> Result<Listing, BucketError> {
        let mut segments = segment::list(bucket).await?;
        self.open.retain(|segment, _| segments.contains_key(segment));
        self.closed.retain(|segment| segments.contains_key(segment));
        segments.retain(|segment, _| !self.closed.contains(segment));
        list_each(bucket, segments).await
    }

    async fn list_recent(&self, bucket: &Bucket) -> Result<Listing, BucketError> {
        let newest = self.closed.last().max(self.open.keys().next_back());
        let newest_ms = newest.map_or(0, |segment| segment.start_ms).min(now_ms());
        // An older segment takes no more batches. It has no index if its store is down.
        let oldest_ms = newest_ms.saturating_sub(SEGMENT_AGE_MAX.as_secs() * 1000 + MARGIN_MS);
        let since_ms = self.uploaded_ms.min(newest_ms).saturating_sub(MARGIN_MS).max(oldest_ms);
        let indexed: BTreeSet<_> = segment::indexed_since(bucket, oldest_ms).await?.into_iter().collect();
        let earlier = self.open.keys().chain(&indexed);
        let earlier =
            earlier.filter(|it| (oldest_ms..since_ms).contains(&it.start_ms) && !self.closed.contains(it));
        let earlier = earlier.map(|segment| (*segment, indexed.contains(segment))).collect();
        let (mut listing, mut recent) =
            tokio::try_join!(list_each(bucket, earlier), segment::batches_since(bucket, since_ms))?;
        recent.retain(|segment, _| !self.closed.contains(segment));
        listing.extend(
            recent.into_iter().map(|(segment, batches)| (segment, (batches, indexed.contains(&segment)))),
        );
        Ok(listing)
    }

    /// Passes each new piece to `found`, with its group's id. A damaged batch is skipped, and leaves a gap in its groups.
    /// `uploaded_ms` is from a heartbeat that was read before, or 0. With `lists_all`, the poll skips no listing.
    ///
    /// Cancel safe: the next call passes the remaining pieces.
    pub(super) async fn poll(
        &mut self,
        bucket: &Bucket,
        uploaded_ms: u64,
        lists_all: bool,
        mut found: impl FnMut(u64, Piece, Locations),
    ) -> Result<(), BucketError> {
        let sweeps = lists_all || self.sweep.has_elapsed();
        let listing = if sweeps { self.list_all(bucket).await? } else { self.list_recent(bucket).await? };
        let mut new = Vec::new();
        for (segment, (batches, _)) in &listing {
            let read = self.open.get(segment).copied().unwrap_or_default();
            new.extend(
                batches.iter().filter(|number| !read.contains(*number)).map(|number| (*segment, number)),
            );
        }

        let (mut spool, mut offset) = (None, 0);
        let read = |(segment, number)| async move {
            (segment, number, extract(bucket, segment, number, |_| true).await)
        };
        let mut extracts = stream::iter(new).map(read).buffered(CONCURRENT_REQUESTS);
        while let Some((segment, number, extracted)) = extracts.next().await {
            match extracted {
                Ok(extracted) => {
                    let file = match &mut spool {
                        Some(file) => file,
                        None => spool.insert(Arc::new(
                            tempfile::tempfile().map_err(|error| spool_error(bucket, &error))?,
                        )),
                    };
                    file.write_all_at(&extracted.bytes, offset)
                        .map_err(|error| spool_error(bucket, &error))?;
                    for (group, located) in extracted.locate(file, &mut offset) {
                        found(group, located.0, Locations::new(vec![located]));
                    }
                }
                // A batch under an unknown key is intact, and is read once the store has that key.
                Err(error)
                    if error.is_unusable()
                        && bucket.has_key(bucket.master_key_of(&segment.batch(number)).await?.as_deref()) =>
                {
                    tracing::error!("the standby skips a batch: {error}");
                }
                Err(error) if error.is_missing() => {}
                Err(error) => return Err(error),
            }
            self.open.entry(segment).or_default().insert(number);
        }
        // An index is written after the segment's last batch, and it was listed before the batches.
        for (segment, _) in listing.into_iter().filter(|(_, (_, has_index))| *has_index) {
            self.open.remove(&segment);
            self.closed.insert(segment);
        }

        self.uploaded_ms = uploaded_ms;
        let segments = self.open.len() + self.closed.len();
        if sweeps {
            let pages = if segments > SEGMENTS_ALWAYS_SWEPT { segments.div_ceil(PAGE_NAMES) } else { 0 };
            self.sweep = Schedule::after(SWEEP_INTERVAL_PER_PAGE * pages as u32);
        } else {
            self.sweep.is_owed = true;
        }

        if !lists_all && !self.copies_listing.has_elapsed() {
            self.copies_listing.is_owed = true;
            return Ok(());
        }
        let copies: Vec<_> = piece::copies(bucket).try_collect().await?;
        self.copies_listing = Schedule::after(COPIES_INTERVAL_PER_PAGE * (copies.len() / PAGE_NAMES) as u32);
        let known = std::mem::take(&mut self.copies);
        for (group, piece, bytes) in copies {
            let name = piece.copy(group);
            if !known.contains(&name) {
                found(group, piece, Locations::new(vec![(piece, bytes, Location::Copy)]));
            }
            self.copies.insert(name);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::format::batch::Builder;
    use crate::format::envelope::Header;
    use crate::format::envelope::tests::bucket;
    use crate::format::piece::Kind;
    use crate::format::piece::tests::piece;

    const START_MS: u64 = 1_000_000_000;

    fn segment(second: u64) -> Segment {
        Segment { start_ms: START_MS + 1000 * second, writer: second, is_cold: false }
    }

    /// Uploads a batch into the segment that began at `second`. The id of its group identifies it.
    async fn upload(bucket: &Bucket, second: u64, number: u8, group: u64) {
        let (mut batch, name) = (Builder::default(), segment(second).batch(number));
        batch.add(group, piece(Kind::Changes, 1, 2), &Header::default(), b"changes");
        bucket.put(&name, batch.finish(&name)).await.unwrap();
    }

    async fn poll(tail: &mut Tail, bucket: &Bucket, uploaded: u64, lists_all: bool) -> Vec<u64> {
        let mut groups = Vec::new();
        tail.poll(bucket, START_MS + 1000 * uploaded, lists_all, |group, _, _| groups.push(group))
            .await
            .unwrap();
        groups
    }

    #[tokio::test]
    async fn a_long_history_is_polled_at_its_end_and_swept_for_late_segments() {
        let bucket = bucket();
        for second in 0..200 {
            bucket.put(&segment(second).index(), Bytes::new()).await.unwrap();
        }
        upload(&bucket, 1000, 0, 1).await;
        upload(&bucket, 1400, 0, 2).await;
        let mut tail = Tail::at_end(&bucket).await.unwrap();
        assert!(poll(&mut tail, &bucket, 1300, false).await.is_empty());

        // The store that has held the heartbeat back succeeds, and one with a slow clock begins a segment.
        for (second, number, group) in [(1000, 1, 3), (1300, 9, 4), (1400, 1, 5), (1500, 0, 6), (300, 0, 7)] {
            upload(&bucket, second, number, group).await;
        }
        bucket.put(&segment(1000).index(), Bytes::new()).await.unwrap();
        assert_eq!(poll(&mut tail, &bucket, 1500, false).await, [3, 4, 5, 6]);
        assert!(tail.closed.contains(&segment(1000)) && !tail.is_due());
        assert!(poll(&mut tail, &bucket, 1500, false).await.is_empty());

        tail.sweep.next = Some(Instant::now());
        assert!(tail.is_due());
        assert_eq!(poll(&mut tail, &bucket, 1500, false).await, [7]);
        assert!(!tail.is_due());
        upload(&bucket, 301, 0, 8).await;
        assert_eq!(poll(&mut tail, &bucket, 1500, true).await, [8]);
    }
}
