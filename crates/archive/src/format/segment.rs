//! A segment: up to 256 consecutive batches (uploaded objects) of one store, and an index that summarises
//! them.
//!
//! The index is only a cache of the batches' headers. The store writes it when the segment is complete.
//! Readers use the headers if an index is missing, damaged or outdated.

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use prost::Message;

use crate::format::batch::read_entries;
use crate::format::envelope::{damaged, get_message, put_message};
use crate::format::piece::{Kind, Piece};
use crate::format::records::PieceRecord;

const BATCHES: &str = "batches";
const INDEXES: &str = "index";
/// The longest time for which new batches are added to one segment.
pub(crate) const SEGMENT_AGE_MAX: Duration = Duration::from_secs(600);
const CONCURRENT_HEADERS: usize = 16;
const CONCURRENT_SEGMENTS: usize = 8;

/// The name of a segment. Names sort by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    /// The creation time, in milliseconds since 1970.
    pub(crate) start_ms: u64,
    /// The data-directory id of the store that writes the segment.
    pub(crate) writer: u64,
    /// Whether the segment holds only full copies. Such a segment can be needed indefinitely, because an idle
    /// group's last full copy never expires.
    pub(crate) is_cold: bool,
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}-{}", self.start_ms, self.writer, if self.is_cold { 'c' } else { 'h' })
    }
}

/// A set of batch numbers, as a bitmap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batches([u8; 32]);

impl Batches {
    pub(crate) fn insert(&mut self, number: u8) {
        self.0[usize::from(number / 8)] |= 1 << (number % 8);
    }

    pub(crate) fn contains(&self, number: u8) -> bool {
        self.0[usize::from(number / 8)] & (1 << (number % 8)) != 0
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own |= other);
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX).filter(move |number| self.contains(*number))
    }
}

/// A full copy, or a run of contiguous incremental pieces of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: Piece,
    pub(crate) last: Piece,
    pub(crate) pieces: u64,
    pub(crate) bytes: u64,
    /// The segment (run of batches) that holds these backups; `None` for a full copy that is an object of its
    /// own.
    pub(crate) segment: Option<Segment>,
    /// The numbers of the batches in `segment` that hold these backups.
    pub(crate) batches: Batches,
    /// Whether all these backups are known to be sealed. A listing does not tell that of a full copy in `copies/`.
    pub(crate) is_sealed: bool,
}

impl Span {
    pub(crate) fn new(piece: Piece, bytes: u64, segment: Option<Segment>) -> Self {
        Self {
            first: piece,
            last: piece,
            pieces: 1,
            bytes,
            segment,
            batches: Batches::default(),
            is_sealed: false,
        }
    }

    pub(crate) fn is_full_copy(&self) -> bool {
        self.first.kind == Kind::Whole
    }

    /// Appends `next` to `spans`. If both `next` and the last span are runs of incremental backups, and
    /// `next` starts where that span ends, merges them instead. The fields `segment` and `batches` of the
    /// result are valid only if both came from the same segment.
    pub(crate) fn append(spans: &mut Vec<Self>, next: Self) {
        let is_continued = |span: &&mut Self| !span.is_full_copy() && span.last.at == next.first.after;
        match spans.last_mut().filter(is_continued).filter(|_| !next.is_full_copy()) {
            Some(span) => {
                span.last = next.last;
                span.pieces = span.pieces.saturating_add(next.pieces);
                span.bytes = span.bytes.saturating_add(next.bytes);
                span.batches.add(&next.batches);
                span.is_sealed &= next.is_sealed;
            }
            None => spans.push(next),
        }
    }

    /// Describes this run of backups as a single backup with the same start and end positions. Also returns
    /// the run's total length.
    pub(crate) fn as_piece(&self) -> (Piece, u64) {
        let kind = if self.is_full_copy() { Kind::Whole } else { Kind::Complete };
        (Piece { after: self.first.after, kind, ..self.last }, self.bytes)
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct SpanRecord {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(message, required, tag = "2")]
    first: PieceRecord,
    #[prost(message, required, tag = "3")]
    last: PieceRecord,
    #[prost(uint64, tag = "4")]
    pieces: u64,
    #[prost(uint64, tag = "5")]
    bytes: u64,
    #[prost(bytes = "vec", tag = "6")]
    batches: Vec<u8>,
    #[prost(bool, tag = "7")]
    is_sealed: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct Index {
    #[prost(message, repeated, tag = "1")]
    spans: Vec<SpanRecord>,
}

/// A summary of the backups in one segment (a run of batches that share an index).
#[derive(Debug, Default)]
pub(crate) struct Summary {
    /// Each group's full copies and runs of incremental backups, in the order of their uploads.
    pub(crate) groups: BTreeMap<u64, Vec<Span>>,
    /// The batches that the summary covers.
    pub(crate) batches: Batches,
    /// The error of the segment's index object, if it was unusable and the batch headers were read instead.
    pub(crate) damaged_index: Option<BucketError>,
    /// The errors of batches whose header is unreadable. The summary omits the backups in those batches.
    pub(crate) damaged_batches: Vec<BucketError>,
}

impl Summary {
    /// Adds a piece of `group` that the batch `number` of `segment` holds.
    pub(crate) fn add(
        &mut self,
        (segment, number): (Segment, u8),
        group: u64,
        piece: Piece,
        bytes: u64,
        is_sealed: bool,
    ) {
        let mut span = Span { is_sealed, ..Span::new(piece, bytes, Some(segment)) };
        span.batches.insert(number);
        self.batches.insert(number);
        Span::append(self.groups.entry(group).or_default(), span);
    }

    /// Whether the summary covers exactly the batches of a listing.
    fn covers(&self, stored: &BTreeMap<u8, u64>) -> bool {
        self.batches.iter().eq(stored.keys().copied())
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = (u64, Span)> {
        self.groups.iter().flat_map(|(group, spans)| spans.iter().map(|span| (*group, *span)))
    }
}

/// The source of the [`Summary`] of a segment's backups: the segment's index object, or the headers of
/// its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// The segment's index object, without checking it against a listing of the bucket.
    Index,
    /// Read the segment's index object, and check it against a listing of the segment's batches. If they
    /// differ, read the batches' headers instead.
    CheckedIndex,
    /// Read the headers of the segment's batches instead of its index. Skip the batches in this set, which
    /// the caller has already read.
    Headers(Batches),
    /// Read the headers of all batches one at a time, and pause for this long before each.
    PacedHeaders(Duration),
}

impl Method {
    /// Returns how to read a segment's summary: with this method if the segment has an index object, and
    /// otherwise from the headers of all its batches.
    pub(crate) fn if_indexed(self, has_index: bool) -> Self {
        if has_index { self } else { Self::Headers(Batches::default()) }
    }
}

/// Lists the segments, each with whether it has an index.
pub(crate) async fn list(bucket: &Bucket) -> Result<BTreeMap<Segment, bool>, BucketError> {
    let directories = bucket.directories(BATCHES).await?;
    let mut segments: BTreeMap<_, _> =
        directories.iter().filter_map(|name| Some((Segment::parse(name)?, false))).collect();
    let mut indexes = bucket.list(INDEXES, None);
    while let Some(index) = indexes.try_next().await? {
        segments.extend(Segment::parse(&index.name).map(|segment| (segment, true)));
    }
    Ok(segments)
}

/// Lists the segments that began at or after `since_ms` and have an index.
pub(crate) async fn indexed_since(bucket: &Bucket, since_ms: u64) -> Result<Vec<Segment>, BucketError> {
    let listed = bucket.list(INDEXES, Some(&format!("{INDEXES}/{since_ms:016x}")));
    listed.try_filter_map(|index| ready(Ok(Segment::parse(&index.name)))).try_collect().await
}

/// Lists the batches of the segments that began at or after `since_ms`.
pub(crate) async fn batches_since(
    bucket: &Bucket,
    since_ms: u64,
) -> Result<BTreeMap<Segment, Batches>, BucketError> {
    let parse = |name: &str| {
        let (segment, number) = name.rsplit_once('/')?;
        Segment::parse(segment).zip(u8::from_str_radix(number, 16).ok())
    };
    let mut listed = bucket.list(BATCHES, Some(&format!("{BATCHES}/{since_ms:016x}")));
    let mut segments = BTreeMap::<_, Batches>::new();
    while let Some(batch) = listed.try_next().await? {
        if let Some((segment, number)) = parse(&batch.name) {
            segments.entry(segment).or_default().insert(number);
        }
    }
    Ok(segments)
}

/// Loads the summaries of segments (runs of batches) in the given order, a few at a time.
pub(crate) fn summaries(
    bucket: &Bucket,
    segments: Vec<(Segment, Method)>,
) -> impl Stream<Item = Result<(Segment, Summary), BucketError>> + Send + Unpin + use<> {
    let bucket = bucket.clone();
    let load = move |(segment, method): (Segment, Method)| {
        let bucket = bucket.clone();
        async move { Ok((segment, segment.summary(&bucket, method).await?)) }
    };
    stream::iter(segments).map(load).buffered(CONCURRENT_SEGMENTS)
}

impl Segment {
    fn parse(name: &str) -> Option<Self> {
        let mut fields = name.rsplit('/').next()?.split('-');
        let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
        let (start_ms, writer) = (number()?, number()?);
        let segment = Self { start_ms, writer, is_cold: fields.next()? == "c" };
        name.ends_with(&segment.to_string()).then_some(segment)
    }

    /// The object name of the batch with this number in the segment.
    pub(crate) fn batch(self, number: u8) -> String {
        format!("{BATCHES}/{self}/{number:02x}")
    }

    pub(crate) fn index(self) -> String {
        format!("{INDEXES}/{self}")
    }

    /// Lists the segment's batches that exist in the bucket: the length of each, by batch number.
    pub(crate) async fn stored(self, bucket: &Bucket) -> Result<BTreeMap<u8, u64>, BucketError> {
        let number = |name: &str| u8::from_str_radix(name.rsplit('/').next()?, 16).ok();
        let listed = bucket.list(&format!("{BATCHES}/{self}"), None);
        listed
            .try_filter_map(|listed| ready(Ok(number(&listed.name).zip(Some(listed.bytes)))))
            .try_collect()
            .await
    }

    pub(crate) async fn summary(self, bucket: &Bucket, method: Method) -> Result<Summary, BucketError> {
        let (indexed, damaged_index) = match method {
            Method::Headers(skipped) => {
                let mut stored = self.stored(bucket).await?;
                stored.retain(|number, _| !skipped.contains(*number));
                return self.read_headers(bucket, stored, None).await;
            }
            Method::PacedHeaders(pause) => {
                return self.read_headers(bucket, self.stored(bucket).await?, Some(pause)).await;
            }
            _ => match self.read_index(bucket).await {
                Ok(Some(summary)) if method == Method::Index => return Ok(summary),
                Ok(indexed) => (indexed, None),
                Err(error) if error.is_unusable() => (None, Some(error)),
                Err(error) => return Err(error),
            },
        };
        let stored = self.stored(bucket).await?;
        match indexed.filter(|summary| summary.covers(&stored)) {
            Some(summary) => Ok(summary),
            None => Ok(Summary { damaged_index, ..self.read_headers(bucket, stored, None).await? }),
        }
    }

    async fn read_index(self, bucket: &Bucket) -> Result<Option<Summary>, BucketError> {
        let Some(Index { spans }) = get_message(bucket, &self.index()).await? else { return Ok(None) };
        let check = |record: &SpanRecord| {
            let (first, last) = (record.first.piece()?, record.last.piece()?);
            let batches = Batches(record.batches[..].try_into().ok()?);
            Some(Span {
                first,
                last,
                pieces: record.pieces,
                bytes: record.bytes,
                segment: Some(self),
                batches,
                is_sealed: record.is_sealed,
            })
        };
        let mut summary = Summary::default();
        for record in &spans {
            let span = check(record).ok_or_else(|| damaged(bucket, &self.index(), "a record is invalid"))?;
            summary.batches.add(&span.batches);
            summary.groups.entry(record.group).or_default().push(span);
        }
        Ok(Some(summary))
    }

    async fn read_headers(
        self,
        bucket: &Bucket,
        stored: BTreeMap<u8, u64>,
        pause: Option<Duration>,
    ) -> Result<Summary, BucketError> {
        let read = |(number, length): (u8, u64)| {
            let bucket = bucket.clone();
            async move {
                if let Some(pause) = pause {
                    tokio::time::sleep(pause).await;
                }
                (number, length, read_entries(&bucket, &self.batch(number), length).await)
            }
        };
        let concurrency = if pause.is_some() { 1 } else { CONCURRENT_HEADERS };
        let (mut summary, mut headers) =
            (Summary::default(), stream::iter(stored).map(read).buffered(concurrency));
        while let Some((number, length, entries)) = headers.next().await {
            match entries {
                Ok(entries) => {
                    for entry in entries {
                        summary.add(
                            (self, number),
                            entry.group,
                            entry.piece,
                            entry.bytes.unwrap_or(length),
                            entry.is_sealed,
                        );
                    }
                }
                // The batch was pruned after the listing.
                Err(error) if error.is_missing() => {}
                Err(error) if error.is_unusable() => summary.damaged_batches.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok(summary)
    }

    /// Writes the segment's index, which summarises the headers of its batches. No upload into the segment
    /// may be in flight.
    pub(crate) async fn write_index(self, bucket: &Bucket) -> Result<(), BucketError> {
        self.put_index(bucket, self.summary(bucket, Method::Headers(Batches::default())).await?).await
    }

    /// Like [`Self::write_index`], but downloads no batch if the bucket lists exactly those in `uploaded`, the writer's record of
    /// its successful uploads. The two differ after a restart, a deletion, or a failed upload that the bucket has stored.
    pub(crate) async fn write_index_of(self, bucket: &Bucket, uploaded: Summary) -> Result<(), BucketError> {
        let stored = self.stored(bucket).await?;
        if uploaded.covers(&stored) {
            return self.put_index(bucket, uploaded).await;
        }
        // A check that listed the segment before its index was written queues it again.
        if self.read_index(bucket).await.is_ok_and(|index| index.is_some_and(|index| index.covers(&stored))) {
            return Ok(());
        }
        self.put_index(bucket, self.read_headers(bucket, stored, None).await?).await
    }

    async fn put_index(self, bucket: &Bucket, mut summary: Summary) -> Result<(), BucketError> {
        if let Some(error) = summary.damaged_batches.pop() {
            return Err(error);
        }
        let record = |(group, span): (u64, Span)| SpanRecord {
            group,
            first: span.first.into(),
            last: span.last.into(),
            pieces: span.pieces,
            bytes: span.bytes,
            batches: span.batches.0.to_vec(),
            is_sealed: span.is_sealed,
        };
        let index = Index { spans: summary.spans().map(record).collect() };
        if index.spans.is_empty() { Ok(()) } else { put_message(bucket, &self.index(), &index).await }
    }
}
