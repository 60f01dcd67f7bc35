//! A store's view of the bucket: for each group, the newest full copy and the runs of incremental backups
//! (spans) after it.
//!
//! Loading it takes a few listings and the recent indexes, however many groups there are. Older hot segments
//! (runs of batches that include incremental changes) can be skipped. When a group depends on one that is
//! older than `--backup-keep` or a day, its leader uploads a new full copy, to a cold segment (one with only
//! full copies) or to `copies/`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, BucketError};

use crate::compat;
use crate::format::chain::Chain;
use crate::format::piece::{self, Piece};
use crate::format::segment::{self, Batches, Method, Segment, Span};
use crate::now_ms;

/// The part of a group's backup that restores its latest state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tail {
    pub(crate) full_copy: Option<Span>,
    pub(crate) changes: Vec<Span>,
    /// Whether the group should have a data key and has none: its backup has the previous format, or the key is lost.
    pub(crate) lacks_key: bool,
}

impl Tail {
    fn add(&mut self, span: Span) {
        if span.is_full_copy()
            && self.full_copy.is_none_or(|full_copy| full_copy.last.order() < span.last.order())
        {
            (self.full_copy, self.lacks_key) = (Some(span), false);
            self.changes.retain(|changes| changes.last.at > span.last.at);
        } else if !span.is_full_copy()
            && self.full_copy.is_none_or(|full_copy| full_copy.last.at < span.last.at)
        {
            Span::append(&mut self.changes, span);
        }
    }

    /// Returns the group's newest backup. Returns `None` if it cannot be restored, because the full copy or
    /// an incremental backup in between is missing.
    pub(crate) fn tip(&self) -> Option<Piece> {
        Chain::new(self.full_copy.iter().chain(&self.changes).map(Span::as_piece).collect()).tip()
    }

    /// The time of the oldest data that a restore of the group's latest state reads from batches of
    /// incremental changes; `None` if it reads none. When that data gets too old, the group gets a new full
    /// copy. A group that lacks its key gets one at once.
    pub(crate) fn hot_since_ms(&self) -> Option<u64> {
        if self.lacks_key {
            return Some(0);
        }
        let full_copy = self.full_copy?;
        let spans = self.changes.iter().chain([&full_copy]);
        let hot = spans.filter(|span| span.segment.is_some_and(|segment| !segment.is_cold));
        hot.map(|span| span.first.at_ms.max(full_copy.last.at_ms)).min()
    }
}

/// A store's cached summary of the bucket, from which a new leader continues a group's backup.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketView {
    pub(crate) groups: BTreeMap<u64, Tail>,
    /// The groups that have a directory in `groups/`, the layout of earlier releases.
    pub(crate) legacy: BTreeSet<u64>,
    /// The segments (runs of uploaded batches) that have no index object, so that their batches' headers must
    /// be read. The value is the set of batches that were already read, which a refresh skips.
    pub(crate) unindexed: BTreeMap<Segment, Batches>,
    /// The segments (runs of uploaded batches) whose index object was read.
    indexed: BTreeSet<Segment>,
}

impl BucketView {
    /// Builds the summary of the bucket from its segments (runs of batches). A segment with incremental
    /// changes is skipped if it was created more than `window_ms` before the newest segment. Segments with
    /// only full copies are always read.
    pub(crate) async fn load(bucket: &Bucket, window_ms: u64) -> Result<Self, BucketError> {
        Self::empty(bucket).await?.refresh(bucket, window_ms).await
    }

    /// Like [`Self::load`], but checks each index against a listing of its batches. Within a segment that has no index, it
    /// waits for `pause` before each batch.
    pub(crate) async fn check(bucket: &Bucket, window_ms: u64, pause: Duration) -> Result<Self, BucketError> {
        let (bucket_view, paced) = (Self::empty(bucket).await?, |_| Method::PacedHeaders(pause));
        bucket_view.read(bucket, window_ms, Method::CheckedIndex, paced).await
    }

    async fn empty(bucket: &Bucket) -> Result<Self, BucketError> {
        Ok(Self { legacy: compat::groups::ids(bucket).await?, ..Self::default() })
    }

    /// Updates this summary of the bucket with the objects that were uploaded since the last call.
    pub(crate) async fn refresh(self, bucket: &Bucket, window_ms: u64) -> Result<Self, BucketError> {
        self.read(bucket, window_ms, Method::Index, Method::Headers).await
    }

    /// Adds the new objects. `unindexed` returns the method for a segment without an index, given its batches that were read.
    async fn read(
        mut self,
        bucket: &Bucket,
        window_ms: u64,
        indexed: Method,
        unindexed: impl Fn(Batches) -> Method,
    ) -> Result<Self, BucketError> {
        let mut copies = piece::copies(bucket);
        while let Some((group, piece, bytes)) = copies.try_next().await? {
            self.groups.entry(group).or_default().add(Span::new(piece, bytes, None));
        }
        let mut segments = segment::list(bucket).await?;
        let newest_ms = segments.last_key_value().map_or(0, |(segment, _)| segment.start_ms).min(now_ms());
        segments
            .retain(|segment, _| segment.is_cold || segment.start_ms >= newest_ms.saturating_sub(window_ms));
        segments.retain(|segment, _| !self.indexed.contains(segment));
        let plan = |(segment, has_index): (&Segment, &bool)| {
            let read = self.unindexed.get(segment).copied().unwrap_or_default();
            (*segment, if *has_index { indexed } else { unindexed(read) })
        };
        let mut summaries = segment::summaries(bucket, segments.iter().map(plan).collect());
        while let Some((segment, summary)) = summaries.try_next().await? {
            for (group, span) in summary.spans() {
                self.groups.entry(group).or_default().add(span);
            }
            if segments[&segment] {
                self.unindexed.remove(&segment);
                self.indexed.insert(segment);
            } else {
                self.unindexed.entry(segment).or_default().add(&summary.batches);
            }
        }
        Ok(self)
    }

    pub(crate) fn tip(&self, group: u64) -> Option<Piece> {
        self.groups.get(&group)?.tip()
    }
}
