//! Lists the restore points in the bucket and verifies its objects. Needs no cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::Moment;

use crate::compat;
use crate::format::SAFE_BUMP;
use crate::format::catalogue::SavedGroup;
use crate::format::chain::Chain;
use crate::format::keys;
use crate::format::piece::{self, Kind, Piece};
use crate::format::segment::{self, Method, Span};
use crate::reader::assembly::{AssemblyError, assemble, check_batch};
use crate::reader::restore_point::RestorePoint;
use crate::reader::stored::{Location, Locations, Stored};
use crate::store::continuous::pruning;

const CONCURRENT_CHECKS: usize = 8;

/// A contiguous range of restore points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Range {
    /// The full copy at the start of the range.
    pub first: Piece,
    /// The full or incremental backup at the end of the range.
    pub last: Piece,
    /// Whether the range follows a gap that a compaction explains, rather than pieces that cannot be restored.
    pub follows_compaction: bool,
}

/// A summary of a group's pieces, derived from object names and indexes without reading payloads.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Survey {
    /// The ranges of restore points, oldest first. There are several only if backups are missing between
    /// them.
    pub ranges: Vec<Range>,
    /// Whether the group's newest backup can be restored, because the last of `ranges` includes it.
    pub is_latest_restorable: bool,
    /// The group's backups that have an object to themselves, instead of sharing a batch with other groups,
    /// with their sizes.
    pub pieces: Vec<(Piece, u64)>,
    /// The number of the group's full and incremental backups, including those that share a batch object with
    /// other groups.
    pub piece_count: u64,
    /// The total size of the group's full and incremental backups, in bytes.
    pub bytes: u64,
    locations: Locations,
}

impl Survey {
    /// Downloads and decodes the group's backups that are objects of their own ([`Self::pieces`]). Returns
    /// one message for each that fails, unless it was pruned or its group erased since the listing.
    pub async fn verify_objects(&self, bucket: &Bucket, group: &SavedGroup) -> Vec<String> {
        let check = async |piece: &(Piece, u64)| {
            let point =
                RestorePoint { locations: self.locations.clone(), ..RestorePoint::end_of(vec![*piece]) };
            let error = assemble(bucket, group, &point, std::io::sink()).await.err()?;
            let is_gone = self.is_pruned(bucket, group.id, &piece.0).await
                || keys::is_erased(bucket, group.id).await.unwrap_or(false);
            (!is_gone).then_some(error)
        };
        let checked = stream::iter(&self.pieces).map(check).buffered(CONCURRENT_CHECKS);
        checked.filter_map(async |error| error.map(|error| error.to_string())).collect().await
    }

    /// Whether the piece's object is gone, and old enough for that. A store records the cutoff before it deletes objects.
    async fn is_pruned(&self, bucket: &Bucket, group: u64, piece: &Piece) -> bool {
        bucket.read(&self.locations.name(group, piece)).await.is_err_and(|error| error.is_missing())
            && pruning::cutoff_ms(bucket).await.is_ok_and(|cutoff_ms| piece.at_ms <= cutoff_ms)
    }
}

/// Downloads and decodes a full copy in `copies/`.
pub(crate) async fn check_copy(
    bucket: &Bucket,
    group: &SavedGroup,
    (piece, bytes): (Piece, u64),
) -> Result<(), AssemblyError> {
    let locations = Locations::new(vec![(piece, bytes, Location::Copy)]);
    let point = RestorePoint { locations, ..RestorePoint::end_of(vec![(piece, bytes)]) };
    assemble(bucket, group, &point, std::io::sink()).await.map(drop)
}

/// One group's full copies and runs of incremental backups. Contiguous runs are merged, so that memory does
/// not grow with the retention.
#[derive(Debug, Default)]
struct Spans {
    spans: Vec<Span>,
    /// The Raft position of the last backup added so far that is known to be restorable: a full copy, or an
    /// incremental backup that follows one without a gap.
    reached: Option<Moment>,
    copies: Vec<(Piece, u64, Location)>,
    piece_count: u64,
    bytes: u64,
}

impl Spans {
    fn add(&mut self, span: Span, cutoff_ms: u64) {
        self.piece_count = self.piece_count.saturating_add(span.pieces);
        self.bytes = self.bytes.saturating_add(span.bytes);
        if span.segment.is_none() {
            self.copies.push((span.first, span.bytes, Location::Copy));
        }
        let is_redundant = self.reached == Some(span.last.at) && span.last.at_ms > cutoff_ms;
        if span.is_full_copy() && is_redundant {
            return;
        }
        if span.is_full_copy() || self.reached.is_some_and(|reached| span.as_piece().0.follows(reached)) {
            self.reached = Some(span.last.at);
        }
        Span::append(&mut self.spans, span);
    }
}

/// A list of all groups' backups in one history (backup directory), built in one pass over its index objects.
#[derive(Debug)]
pub struct Inventory {
    bucket: Bucket,
    cutoff_ms: u64,
    groups: BTreeMap<u64, Spans>,
    legacy: BTreeSet<u64>,
    problems: Vec<String>,
}

impl Inventory {
    /// Reads the indexes of one backup. `bucket` is the directory of its history.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn load(bucket: &Bucket) -> Result<Self, BucketError> {
        Self::list(bucket, pruning::cutoff_ms(bucket).await?).await
    }

    /// Like [`load`](Self::load), with a pruning cutoff that may be outdated.
    pub(crate) async fn list(bucket: &Bucket, cutoff_ms: u64) -> Result<Self, BucketError> {
        let (mut groups, mut problems) = (BTreeMap::<u64, Spans>::new(), Vec::new());
        let segments = segment::list(bucket).await?.into_iter();
        let segments =
            segments.map(|(segment, has_index)| (segment, Method::CheckedIndex.if_indexed(has_index)));
        let mut summaries = segment::summaries(bucket, segments.collect());
        while let Some((_, summary)) = summaries.try_next().await? {
            summary.spans().for_each(|(group, span)| groups.entry(group).or_default().add(span, cutoff_ms));
            problems.extend(
                summary.damaged_index.iter().chain(&summary.damaged_batches).map(ToString::to_string),
            );
        }
        let mut copies = piece::copies(bucket);
        while let Some((group, piece, bytes)) = copies.try_next().await? {
            groups.entry(group).or_default().add(Span::new(piece, bytes, None), cutoff_ms);
        }
        Ok(Self {
            bucket: bucket.clone(),
            // By the earlier cutoff, the objects that a store has pruned during the listing would look like a gap.
            cutoff_ms: pruning::cutoff_ms(bucket).await?,
            groups,
            legacy: compat::groups::ids(bucket).await?,
            problems,
        })
    }

    /// The indexes and batch headers that are damaged.
    #[must_use]
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    /// Lists a group's restore points.
    ///
    /// # Errors
    /// The bucket cannot be read.
    pub async fn survey(&self, group: u64) -> Result<Survey, BucketError> {
        let (bucket, nothing) = (&self.bucket, Spans::default());
        let known = self.groups.get(&group).unwrap_or(&nothing);
        let mut all: Vec<_> = known.spans.iter().map(Span::as_piece).collect();
        let full_copies = all.iter().map(|(piece, _)| *piece).filter(|piece| piece.kind == Kind::Whole);
        let floor = full_copies.filter(|piece| piece.at_ms <= self.cutoff_ms).max_by_key(Piece::order);
        all.retain(|(piece, _)| floor.is_none_or(|floor| piece.order() >= floor.order()));

        let has_legacy = self.legacy.contains(&group)
            && compat::groups::is_in_use(bucket, group, floor.map(|floor| floor.at)).await?;
        let stored = Stored { bucket, group, locations: Locations::default(), has_legacy };
        let legacy = stored.chain(&stored.full_copies().await?).await?;
        let mut pieces: Vec<_> = legacy.links.iter().map(|link| (link.piece, link.bytes)).collect();
        let piece_count = known.piece_count.saturating_add(pieces.len() as u64);
        let bytes = pieces.iter().fold(known.bytes, |sum, (_, bytes)| sum.saturating_add(*bytes));
        all.extend_from_slice(&pieces);
        pieces.extend(known.copies.iter().map(|(piece, bytes, _)| (*piece, *bytes)));

        let (chain, locations) = (Chain::new(all), Locations::new(known.copies.clone()));
        let is_latest_restorable = chain.tip().is_some();
        Ok(Survey { ranges: ranges(&chain), is_latest_restorable, pieces, piece_count, bytes, locations })
    }
}

fn ranges(chain: &Chain) -> Vec<Range> {
    let (mut ranges, mut after_gap) = (Vec::<Range>::new(), false);
    for link in &chain.links {
        let piece = link.piece;
        if !link.is_reachable {
            after_gap = true;
            continue;
        }
        // A new leader may upload changes again that its predecessor has uploaded, and contiguous incremental backups are merged
        // into one link. A link of the predecessor can then start inside a longer one, and look unreachable although no
        // revision is missing. A later full copy is no gap either if such a longer link spans it.
        let is_bridged = |range: &Range| {
            let mut incremental =
                chain.links.iter().filter(|other| other.is_reachable && other.piece.kind != Kind::Whole);
            incremental.any(|other| other.piece.after <= range.last.at && piece.at <= other.piece.at)
        };
        // A full copy that follows a compaction during an outage lacks the revisions before that compaction.
        let skips = |range: &Range| range.last.revision + 1 < piece.compact_revision;
        let follows_missing = std::mem::take(&mut after_gap);
        // A restorable incremental backup extends the current range even if unrestorable ones precede it, because it does not
        // depend on them. Only a full copy starts a new range.
        let continues = |range: &&mut Range| {
            piece.kind != Kind::Whole || !(follows_missing || skips(range)) || is_bridged(range)
        };
        if let Some(range) = ranges.last_mut().filter(continues) {
            range.last = piece;
            continue;
        }
        let follows_compaction = !follows_missing && !ranges.is_empty();
        // A restore into a blank keyspace skips revisions that never existed.
        let follows_restore = follows_compaction && piece.compact_revision > SAFE_BUMP.cast_signed();
        ranges.pop_if(|range| follows_restore && range.last.revision == 1);
        ranges.push(Range { first: piece, last: piece, follows_compaction });
    }
    ranges
}

/// Lists a group's restore points. For several groups, load one [`Inventory`] instead.
///
/// # Errors
/// The bucket cannot be read.
pub async fn survey(bucket: &Bucket, group: u64) -> Result<Survey, BucketError> {
    Inventory::load(bucket).await?.survey(group).await
}

/// Downloads and decodes every piece of a group. Returns one message for each object that fails.
pub async fn verify(bucket: &Bucket, group: &SavedGroup, survey: &Survey) -> Vec<String> {
    let mut problems = survey.verify_objects(bucket, group).await;
    match verify_batches(bucket, Some(group.id)).await {
        Ok(checked) => problems.extend(checked.damaged.into_iter().map(|(_, error)| error.to_string())),
        Err(error) => problems.push(error.to_string()),
    }
    problems
}

/// The result of [`verify_batches`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct CheckedBatches {
    /// The number of batches that were read.
    pub count: usize,
    /// For each damaged batch, the ids of the groups that have a backup in it, and the error.
    pub damaged: Vec<(Vec<u64>, BucketError)>,
}

/// Downloads and decodes every batch, or those with pieces of one group.
///
/// # Errors
/// The bucket cannot be read.
pub async fn verify_batches(bucket: &Bucket, group: Option<u64>) -> Result<CheckedBatches, BucketError> {
    let (mut checked, erased) = (CheckedBatches::default(), &keys::erased(bucket).await?);
    for (segment, has_index) in segment::list(bucket).await? {
        let summary = segment.summary(bucket, Method::CheckedIndex.if_indexed(has_index)).await?;
        let groups_in = |number: u8| {
            let has = |spans: &[Span]| spans.iter().any(|span| span.batches.contains(number));
            summary.groups.iter().filter(|(_, spans)| has(spans)).map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let numbers: Vec<_> =
            summary.batches.iter().filter(|n| group.is_none_or(|id| groups_in(*n).contains(&id))).collect();
        let check = |number| async move {
            (number, check_unless_erased(bucket, &segment.batch(number), erased).await)
        };
        let mut results = stream::iter(numbers).map(check).buffered(CONCURRENT_CHECKS);
        while let Some((number, result)) = results.next().await {
            checked.count += 1;
            match result {
                Err(error) if error.is_unusable() => checked.damaged.push((groups_in(number), error)),
                // Ignore a missing batch: it was pruned after the listing.
                Err(error) if !error.is_missing() => return Err(error),
                _ => {}
            }
        }
    }
    Ok(checked)
}

/// Checks a batch. If that fails, it checks it again without the groups that were erased after those in `erased`.
pub(crate) async fn check_unless_erased(
    bucket: &Bucket,
    name: &str,
    erased: &BTreeSet<u64>,
) -> Result<(), BucketError> {
    match check_batch(bucket, name, erased).await {
        Err(error) if error.is_unusable() => check_batch(bucket, name, &keys::erased(bucket).await?).await,
        checked => checked,
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Changes, Complete, Whole};
    use super::*;
    use crate::format::piece::tests::piece;

    /// Returns the first and last revision of each range, for pieces in the order in which [`Inventory::load`] finds them.
    fn ranges_of(pieces: &[(Kind, u64, u64)]) -> Vec<(i64, i64)> {
        let mut spans = Spans::default();
        for &(kind, after, at) in pieces {
            spans.add(Span::new(piece(kind, after, at), 1, None), 0);
        }
        let chain = Chain::new(spans.spans.iter().map(Span::as_piece).collect());
        ranges(&chain).iter().map(|range| (range.first.revision, range.last.revision)).collect()
    }

    #[test]
    fn changes_that_two_leaders_have_uploaded_leave_no_gap() {
        // The first store leads again, and continues from its own last upload.
        let first_store = [(Whole, 0, 10), (Changes, 10, 20), (Complete, 20, 40)];
        let second_store = [(Complete, 20, 35), (Whole, 0, 35)];
        assert_eq!(ranges_of(&[&first_store[..], &second_store].concat()), [(10, 40)]);
    }

    #[test]
    fn missing_changes_leave_a_gap_even_if_later_ones_span_the_next_full_copy() {
        let pieces = [(Whole, 0, 10), (Complete, 20, 25), (Whole, 0, 30), (Complete, 25, 40)];
        assert_eq!(ranges_of(&pieces), [(10, 10), (30, 40)]);
    }
}
