//! Downloads the pieces of a restore point (a full copy and the incremental backups after it), and joins them
//! into one saved keyspace or log.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write};

use bytes::{Buf as _, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::{Joined, LOG_MAGIC};
use pontoon_kv::internal::log::{CONTROLLED_LOG_MAGIC, LogRecord, LogRecordKind, has_log_magic};
use prost::Message as _;

use crate::format::batch::BatchReader;
use crate::format::catalogue::SavedGroup;
use crate::format::envelope::{Unsealer, damaged};
use crate::format::piece::{Kind, Piece};
use crate::reader::restore_point::RestorePoint;
use crate::reader::stored::Payload;

/// Full and incremental backups up to this length are downloaded concurrently, and larger ones are streamed.
const SMALL_BYTES: u64 = 256 * 1024;
const CONCURRENT_DOWNLOADS: usize = 32;
/// The size limit of a log entry. A greater length means corruption.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// The failure to assemble a restore point.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AssemblyError {
    /// A piece is missing or damaged, or the bucket cannot be read.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The output cannot be written.
    #[error(transparent)]
    Output(io::Error),
}

/// Writes a group's state at a restore point to `out`. A keyspace is written in the snapshot format that the
/// loader and the `Restore.Fill` RPC accept, and a log in the file format of saved logs.
///
/// # Errors
/// A piece is missing or damaged, or `out` fails. The partial output must be discarded.
pub async fn assemble<W: Write>(
    bucket: &Bucket,
    group: &SavedGroup,
    point: &RestorePoint,
    mut out: W,
) -> Result<W, AssemblyError> {
    let (pieces, revision) = (&point.plan.pieces, point.plan.revision);
    if group.is_log {
        out.write_all(CONTROLLED_LOG_MAGIC).map_err(AssemblyError::Output)?;
        let mut log = JoinedLog::new(out, revision);
        feed_all(bucket, group.id, point, &mut log).await?;
        return Ok(log.out);
    }
    let mut joined =
        Joined::new(out, revision, pieces.last().map_or(-1, |(piece, _)| piece.compact_revision));
    if point.is_mid_piece {
        joined.set_mid_piece();
    }
    feed_all(bucket, group.id, point, &mut joined).await?;
    joined.finish().map_err(AssemblyError::Output)
}

/// Joins one group's full copy and incremental backups, which it receives in order. Errors of the kind
/// `InvalidData` mean that a backup is damaged.
trait Joiner {
    fn begin_piece(&mut self, piece: &Piece);
    fn feed_piece(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn end_piece(&mut self, piece: &Piece) -> io::Result<()>;
}

impl<W: Write> Joiner for Joined<W> {
    fn begin_piece(&mut self, piece: &Piece) {
        self.begin(piece.kind != Kind::Changes);
    }

    fn feed_piece(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.feed(bytes)
    }

    fn end_piece(&mut self, _: &Piece) -> io::Result<()> {
        self.end()
    }
}

/// Joins a log's backups into one file. Writes each record once, although the backups may overlap. The file has every trim
/// and control record of the backups, and the last of each counts.
struct JoinedLog<W> {
    out: W,
    /// The index of the last append or trim to write.
    until: u64,
    /// The index of the last entry that was written, or that a written trim covers.
    last: u64,
    /// The index of the last trim that was written.
    trimmed_at: u64,
    /// Set if the current backup's trim was written: the value of `last` before it.
    trimmed_after: Option<u64>,
    /// The highest index that was read.
    reached: u64,
    buffer: BytesMut,
    has_magic: bool,
}

impl<W> JoinedLog<W> {
    fn new(out: W, until: i64) -> Self {
        let (until, buffer) = (until.unsigned_abs(), BytesMut::new());
        Self { out, until, last: 0, trimmed_at: 0, trimmed_after: None, reached: 0, buffer, has_magic: false }
    }

    /// Returns whether the joined file needs `record`.
    fn takes(&mut self, record: &LogRecord) -> io::Result<bool> {
        let index = record.index;
        self.reached = self.reached.max(index);
        Ok(match LogRecordKind::try_from(record.kind).map_err(invalid)? {
            LogRecordKind::Entry if self.last < index && index <= self.until => {
                self.last = index;
                true
            }
            LogRecordKind::Trim if self.trimmed_at < index && index <= self.until => {
                (self.trimmed_at, self.trimmed_after) = (index, Some(self.last));
                self.last = self.last.max(record.through);
                true
            }
            LogRecordKind::Trim if index > self.until && record.through > self.last => {
                return Err(invalid(format_args!(
                    "the entries up to {} were trimmed before it",
                    record.through
                )));
            }
            LogRecordKind::Entry | LogRecordKind::Trim => false,
            LogRecordKind::TrimmedId => self.trimmed_after.is_some_and(|after| index > after),
            LogRecordKind::Chunk => self.trimmed_after.is_some(),
            // A record after the restore point also lists the indexes that were lost before it.
            LogRecordKind::Control => true,
        })
    }
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.to_string())
}

impl<W: Write> Joiner for JoinedLog<W> {
    fn begin_piece(&mut self, _: &Piece) {
        (self.has_magic, self.trimmed_after) = (false, None);
    }

    fn feed_piece(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        if !self.has_magic {
            if self.buffer.len() < LOG_MAGIC.len() {
                return Ok(());
            }
            if !has_log_magic(&self.buffer) {
                return Err(invalid("it is not a log"));
            }
            self.buffer.advance(LOG_MAGIC.len());
            self.has_magic = true;
        }
        loop {
            let mut rest = &self.buffer[..];
            let length = match prost::decode_length_delimiter(&mut rest) {
                Ok(length) if length <= ENTRY_BYTES_MAX => length,
                // The length prefix may be incomplete, because a varint has up to ten bytes. Wait for more input.
                Err(_) if self.buffer.len() < 10 => return Ok(()),
                _ => return Err(invalid("an entry's length is out of bounds")),
            };
            let Some(encoded) = rest.get(..length) else { return Ok(()) };
            let record = LogRecord::decode(encoded).map_err(invalid)?;
            let framed_bytes = self.buffer.len() - rest.len() + length;
            let framed = self.buffer.split_to(framed_bytes);
            if self.takes(&record)? {
                self.out.write_all(&framed)?;
            }
        }
    }

    fn end_piece(&mut self, piece: &Piece) -> io::Result<()> {
        if !self.has_magic
            || !self.buffer.is_empty()
            || self.reached < piece.revision.unsigned_abs().min(self.until)
        {
            return Err(invalid(format_args!("it ends at entry {}", self.reached)));
        }
        Ok(())
    }
}

async fn feed_all(
    bucket: &Bucket,
    group: u64,
    point: &RestorePoint,
    joiner: &mut impl Joiner,
) -> Result<(), AssemblyError> {
    // Download consecutive small backups concurrently, but a large one alone. Backups are consumed in order,
    // so a large download that started early would leave its connection idle until its turn.
    for run in point.plan.pieces.chunk_by(|a, b| a.1 <= SMALL_BYTES && b.1 <= SMALL_BYTES) {
        let open = |&(piece, _): &(Piece, u64)| async move {
            let (_, mut payload) = point.locations.open(bucket, group, &piece).await?;
            if let Payload::Object(object) = &mut payload {
                object.0.prefetch(SMALL_BYTES as usize + 1).await?;
            }
            Ok::<_, BucketError>((piece, payload))
        };
        let mut opened = stream::iter(run).map(open).buffered(CONCURRENT_DOWNLOADS);
        while let Some((piece, mut reader)) = opened.try_next().await? {
            let failed = |error: io::Error| match error.kind() {
                ErrorKind::InvalidData => damaged(bucket, &point.locations.name(group, &piece), error).into(),
                _ => AssemblyError::Output(error),
            };
            joiner.begin_piece(&piece);
            while let Some(bytes) = reader.next().await? {
                joiner.feed_piece(&bytes).map_err(failed)?;
            }
            joiner.end_piece(&piece).map_err(failed)?;
        }
    }
    Ok(())
}

/// Downloads a batch, checks its checksum and decodes each of its pieces, except those of `erased` groups.
pub(crate) async fn check_batch(
    bucket: &Bucket,
    name: &str,
    erased: &BTreeSet<u64>,
) -> Result<(), BucketError> {
    let mut reader = BatchReader::open(bucket, name).await?;
    while let Some(entry) = reader.next_entry().await? {
        if erased.contains(&entry.group) {
            continue;
        }
        let mut unsealer = Unsealer::new(bucket, entry.group, name, entry.is_sealed);
        // The batch header does not say whether a backup belongs to a log or to a keyspace, so try to decode
        // it as both.
        let (piece, mut log) = (entry.piece, JoinedLog::new(io::sink(), entry.piece.revision));
        let mut keyspace = Joined::new(io::sink(), piece.revision, piece.compact_revision);
        keyspace.begin_piece(&piece);
        let (mut as_log, mut as_keyspace) = (Ok(()), Ok(()));
        while let Some(bytes) = unsealer.push(reader.next_bytes().await?).await? {
            as_log = as_log.and_then(|()| log.feed_piece(&bytes));
            as_keyspace = as_keyspace.and_then(|()| keyspace.feed_piece(&bytes));
        }
        let decoded = if log.has_magic {
            as_log.and_then(|()| log.end_piece(&piece))
        } else {
            as_keyspace.and_then(|()| keyspace.end_piece(&piece))
        };
        decoded.map_err(|error| damaged(bucket, name, error))?;
    }
    Ok(())
}
