//! Downloads the batches (objects with the backups of many groups) that a restore needs. Each is downloaded
//! once, however many of its groups are restored.
//!
//! The index objects show which batches are needed. The wanted groups' backups are extracted to a temporary
//! file, and the rest of each batch is discarded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::Moment;

use crate::compat;
use crate::format::batch::{BatchReader, Entry};
use crate::format::piece::{self, Piece};
use crate::format::segment::{self, Batches, Method, Segment, Span};
use crate::reader::restore_point::{self, Plan, PlanError, RestorePoint, Until};
use crate::reader::stored::{Location, Locations, Stored, spool_error};
use crate::store::continuous::pruning;

const CONCURRENT_DOWNLOADS: usize = 16;
/// How many full copies, and how many runs of incremental backups, from after the requested restore point are
/// downloaded for a group. The first may hold changes from before that point. The others are fallbacks, in
/// case the first is an upload that was reported as failed and then repeated.
const LATER_SPANS_KEPT: usize = 3;

/// The full copies and spans (runs of incremental backups) of one group that a restore point may need.
#[derive(Debug, Default)]
struct Selection {
    /// The group's newest full copy from before the time up to which the bucket was pruned. Older backups may
    /// be partly deleted, so a restore ignores them.
    floor: Option<Span>,
    /// The group's newest full copy at or before the restore point.
    base: Option<Span>,
    /// The runs of incremental backups that begin at or before the restore point.
    changes: Vec<Span>,
    later_changes: Vec<Span>,
    later_full_copies: Vec<Span>,
}

impl Selection {
    fn add(&mut self, span: Span, until: Until, cutoff_ms: u64) {
        let is_newer = |than: Option<Span>| {
            span.is_full_copy() && than.is_none_or(|than| than.last.order() < span.last.order())
        };
        if span.last.at_ms <= cutoff_ms && is_newer(self.floor) {
            self.floor = Some(span);
        }
        match (span.is_full_copy(), until.includes(&span.first)) {
            (true, true) if is_newer(self.base) => self.base = Some(span),
            (true, true) => {}
            (false, true) => self.changes.push(span),
            (true, false) => self.later_full_copies.push(span),
            (false, false) => self.later_changes.push(span),
        }
        let floor = self.floor.map(|floor| floor.last.order());
        self.base.take_if(|base| Some(base.last.order()) < floor);
        let start = self.base.or(self.floor).map(|full_copy| full_copy.last);
        self.changes.retain(|span| Some(span.last.at) > start.map(|start| start.at));
        self.later_changes.retain(|span| Some(span.last.at) > start.map(|start| start.at));
        self.later_full_copies.retain(|span| Some(span.last.order()) >= start.map(|start| start.order()));
        for later in [&mut self.later_changes, &mut self.later_full_copies] {
            later.sort_unstable_by_key(|span| span.first.order());
            later.truncate(LATER_SPANS_KEPT);
        }
    }

    fn spans(&self) -> impl Iterator<Item = &Span> {
        let floor =
            self.floor.iter().filter(|floor| self.base.is_none() && !self.later_full_copies.contains(floor));
        self.base
            .iter()
            .chain(floor)
            .chain(&self.changes)
            .chain(&self.later_changes)
            .chain(&self.later_full_copies)
    }

    /// Whether a backup in a batch of `segment` is one of those selected for the restore.
    fn has(&self, piece: &Piece, segment: Segment) -> bool {
        let has = |span: &Span| {
            span.segment == Some(segment)
                && span.is_full_copy() == (piece.kind == piece::Kind::Whole)
                && (span.first.order()..=span.last.order()).contains(&piece.order())
        };
        self.spans().any(has)
    }
}

/// The full and incremental backups that restore some groups to one point. Those extracted from batch objects
/// are in a temporary file in `TMPDIR`, which lasts as long as this value or a [`RestorePoint`] from it.
#[derive(Debug)]
pub struct Download {
    bucket: Bucket,
    until: Until,
    /// For each group id: where its selected backups are stored, and the Raft position before which pruning
    /// may have deleted its backups.
    groups: BTreeMap<u64, (Locations, Option<Moment>)>,
    legacy: BTreeSet<u64>,
}

impl Download {
    /// Downloads the batches that are needed to restore `groups` to the point `until`. `bucket` is the
    /// directory of one backup (a history).
    ///
    /// # Errors
    /// The bucket cannot be read, one of these batches is damaged, or the temporary file cannot be written.
    pub async fn new(bucket: &Bucket, groups: &[u64], until: Until) -> Result<Self, BucketError> {
        match Self::with(bucket, groups, until, Method::Index).await {
            // An index names a batch that was deleted, so retry with each index checked against a listing of
            // the bucket.
            Err(error) if error.is_missing() => Self::with(bucket, groups, until, Method::CheckedIndex).await,
            other => other,
        }
    }

    async fn with(
        bucket: &Bucket,
        groups: &[u64],
        until: Until,
        method: Method,
    ) -> Result<Self, BucketError> {
        let selections = select(bucket, groups, until, method).await?;
        let mut located = spool(bucket, &selections).await?;
        let group = |(id, selection): (&u64, &Selection)| {
            let mut pieces = located.remove(id).unwrap_or_default();
            let copies = selection.spans().filter(|span| span.segment.is_none());
            pieces.extend(copies.map(|copy| (copy.first, copy.bytes, Location::Copy)));
            (*id, (Locations::new(pieces), selection.floor.map(|floor| floor.last.at)))
        };
        let groups = selections.iter().map(group).collect();
        Ok(Self { bucket: bucket.clone(), until, groups, legacy: compat::groups::ids(bucket).await? })
    }

    /// Finds the restore point of one of the groups. Returns `None` if the group had not been uploaded by then.
    ///
    /// # Errors
    /// That point cannot be restored, or the bucket cannot be read.
    pub async fn locate(&self, group: u64) -> Result<Option<RestorePoint>, PlanError> {
        let (locations, floor) = self.groups.get(&group).cloned().unwrap_or_default();
        let has_legacy =
            self.legacy.contains(&group) && compat::groups::is_in_use(&self.bucket, group, floor).await?;
        restore_point::find(&Stored { bucket: &self.bucket, group, locations, has_legacy }, self.until).await
    }
}

/// Returns the full and incremental backups that restore a group. It is like [`locate`], but omits the
/// restore point's time.
///
/// # Errors
/// As for [`locate`].
pub async fn plan(bucket: &Bucket, group: u64, until: Until) -> Result<Option<Plan>, PlanError> {
    Ok(locate(bucket, group, until).await?.map(|point| point.plan))
}

/// Finds a restore point of a group. Returns `None` if the group had not been uploaded by then. For several groups, use
/// one [`Download`] instead.
///
/// # Errors
/// That point cannot be restored, or the bucket cannot be read.
pub async fn locate(bucket: &Bucket, group: u64, until: Until) -> Result<Option<RestorePoint>, PlanError> {
    Download::new(bucket, &[group], until).await?.locate(group).await
}

/// Returns the revision at which the backup of each of these groups ends. It reads only indexes.
pub(crate) async fn newest_revisions(
    bucket: &Bucket,
    groups: &[u64],
) -> Result<BTreeMap<u64, i64>, BucketError> {
    let selections = select(bucket, groups, Until::Now, Method::Index).await?;
    let newest = |selection: &Selection| selection.spans().map(|span| span.last.revision).max().unwrap_or(0);
    Ok(selections.iter().map(|(id, selection)| (*id, newest(selection))).collect())
}

async fn select(
    bucket: &Bucket,
    groups: &[u64],
    until: Until,
    method: Method,
) -> Result<BTreeMap<u64, Selection>, BucketError> {
    let mut selections: BTreeMap<_, _> = groups.iter().map(|group| (*group, Selection::default())).collect();
    let cutoff_ms = pruning::cutoff_ms(bucket).await?;
    let mut add = |group: u64, span: Span| {
        if let Some(selection) = selections.get_mut(&group) {
            selection.add(span, until, cutoff_ms);
        }
    };
    let mut copies = piece::copies(bucket);
    while let Some((group, piece, bytes)) = copies.try_next().await? {
        add(group, Span::new(piece, bytes, None));
    }
    let segments = segment::list(bucket).await?.into_iter();
    let segments = segments.map(|(segment, has_index)| (segment, method.if_indexed(has_index)));
    let mut summaries = segment::summaries(bucket, segments.collect());
    while let Some((_, mut summary)) = summaries.try_next().await? {
        // Fail on a damaged batch, because it may hold the newest changes of any group.
        if let Some(error) = summary.damaged_batches.pop() {
            return Err(error);
        }
        summary.spans().for_each(|(group, span)| add(group, span));
    }
    Ok(selections)
}

/// The full and incremental backups of each group, with their lengths and locations, by group id.
type Located = BTreeMap<u64, Vec<(Piece, u64, Location)>>;

async fn spool(bucket: &Bucket, selections: &BTreeMap<u64, Selection>) -> Result<Located, BucketError> {
    let mut needed = BTreeMap::<Segment, Batches>::new();
    for span in selections.values().flat_map(Selection::spans) {
        if let Some(segment) = span.segment {
            needed.entry(segment).or_default().add(&span.batches);
        }
    }
    let mut located = Located::new();
    if needed.is_empty() {
        return Ok(located);
    }
    let file: Arc<File> = Arc::new(tempfile::tempfile().map_err(|error| spool_error(bucket, &error))?);
    let batches: Vec<_> =
        needed.into_iter().flat_map(|(segment, batches)| batches.iter().map(move |n| (segment, n))).collect();
    let extract = |(segment, number)| {
        let is_selected =
            move |entry: &Entry| selections.get(&entry.group).is_some_and(|it| it.has(&entry.piece, segment));
        extract(bucket, segment, number, is_selected)
    };
    let (mut extracts, mut offset) =
        (stream::iter(batches).map(extract).buffer_unordered(CONCURRENT_DOWNLOADS), 0);
    while let Some(extracted) = extracts.try_next().await? {
        file.write_all_at(&extracted.bytes, offset).map_err(|error| spool_error(bucket, &error))?;
        for (group, stored) in extracted.locate(&file, &mut offset) {
            located.entry(group).or_default().push(stored);
        }
    }
    Ok(located)
}

/// The size that a restore plan assumes for a large backup that was streamed into a batch of its own. That
/// batch's header records no size.
const STREAMED_BYTES_MIN: u64 = crate::store::continuous::packing::PIECE_BYTES_MAX as u64;

/// The backups in one downloaded batch that the restore needs.
pub(crate) struct Extract {
    segment: Segment,
    number: u8,
    entries: Vec<Entry>,
    /// The concatenated headers and payloads of the backups in `entries`. A large backup is left out, and is
    /// streamed from the bucket later.
    pub(crate) bytes: Vec<u8>,
}

impl Extract {
    /// Returns each backup's group and location, given that `bytes` were written to `file` at `offset`. Advances `offset`.
    pub(crate) fn locate(self, file: &Arc<File>, offset: &mut u64) -> Vec<(u64, (Piece, u64, Location))> {
        let locate = |Entry { group, piece, header, bytes, .. }| {
            let Some(bytes) = bytes else {
                return (group, (piece, STREAMED_BYTES_MIN, Location::Streamed(self.segment, self.number)));
            };
            let location =
                Location::Spooled { file: Arc::clone(file), offset: *offset, header_bytes: header.len() };
            *offset += header.len() as u64 + bytes;
            (group, (piece, bytes, location))
        };
        self.entries.into_iter().map(locate).collect()
    }
}

/// Downloads a batch, and keeps the selected backups.
pub(crate) async fn extract(
    bucket: &Bucket,
    segment: Segment,
    number: u8,
    is_selected: impl Fn(&Entry) -> bool,
) -> Result<Extract, BucketError> {
    let mut reader = BatchReader::open(bucket, &segment.batch(number)).await?;
    let mut extract = Extract { segment, number, entries: Vec::new(), bytes: Vec::new() };
    while let Some(entry) = reader.next_entry().await? {
        if !is_selected(&entry) {
            continue;
        }
        extract.entries.push(entry.clone());
        if entry.bytes.is_none() {
            break;
        }
        extract.bytes.extend_from_slice(&entry.header);
        while let Some(bytes) = reader.next_bytes().await? {
            extract.bytes.extend_from_slice(&bytes);
        }
    }
    Ok(extract)
}
