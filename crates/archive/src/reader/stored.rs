//! The pieces of one group, wherever they are stored: in batches, in `copies/`, or in the directories of earlier versions.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::Moment;
use prost::Message as _;

use crate::compat::groups::pieces;
use crate::format::chain::Chain;
use crate::format::envelope::{Header, PieceReader, Unsealer, damaged};
use crate::format::piece::{Kind, Piece};
use crate::format::segment::Segment;

/// The location of a full or incremental backup, unless it is in `groups/` (the layout of earlier releases).
#[derive(Clone, Debug)]
pub(crate) enum Location {
    /// A full copy that is an object of its own in the bucket's `copies/`.
    Copy,
    /// A large incremental backup that has a batch object to itself. The fields identify that batch: its
    /// segment, and its number in the segment.
    Streamed(Segment, u8),
    /// A backup that was extracted from its batch into a local file, where its payload follows its encoded
    /// header.
    Spooled { file: Arc<File>, offset: u64, header_bytes: usize },
}

/// A group's full and incremental backups with their lengths and locations, sorted by [`Piece::order`]. A
/// backup that is not listed is in `groups/`, the layout of earlier releases.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locations(Arc<[(Piece, u64, Location)]>);

/// All locations compare equal, because the state that a backup restores does not depend on where it is stored.
impl PartialEq for Locations {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Locations {}

/// A reader of the payload of one full or incremental backup.
pub(crate) enum Payload {
    Object(Box<(PieceReader, Unsealer)>),
    Memory(Option<Bytes>),
}

impl Payload {
    /// Returns the next bytes, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, BucketError> {
        match self {
            Self::Object(object) => {
                let (reader, unsealer) = &mut **object;
                unsealer.push(reader.next().await?).await
            }
            Self::Memory(bytes) => Ok(bytes.take()),
        }
    }
}

/// The error for a local temporary file.
pub(crate) fn spool_error(bucket: &Bucket, error: &std::io::Error) -> BucketError {
    let directory = std::env::temp_dir();
    bucket.unusable(format!(
        "cannot buffer batches in {} ({error}); set TMPDIR to a directory with more free space",
        directory.display()
    ))
}

impl Locations {
    pub(crate) fn new(mut pieces: Vec<(Piece, u64, Location)>) -> Self {
        pieces.sort_unstable_by_key(|(piece, ..)| piece.order());
        Self(pieces.into())
    }

    fn find(&self, piece: &Piece) -> Option<(u64, &Location)> {
        let start = self.0.partition_point(|(other, ..)| other.order() < piece.order());
        let mut candidates = self.0[start..].iter().take_while(|(other, ..)| other.order() == piece.order());
        candidates.find(|(other, ..)| other == piece).map(|(_, bytes, location)| (*bytes, location))
    }

    /// Returns the name of the object that holds a backup. For a backup that was extracted from a shared
    /// batch, returns a description for error messages instead.
    pub(crate) fn name(&self, group: u64, piece: &Piece) -> String {
        match self.find(piece) {
            None => piece.object(group),
            Some((_, Location::Copy)) => piece.copy(group),
            Some((_, Location::Streamed(segment, number))) => segment.batch(*number),
            Some((_, Location::Spooled { .. })) => {
                format!("the batch with piece {piece} of group {group:016x}")
            }
        }
    }

    /// Opens one full or incremental backup. Returns its header, which the oldest format lacks, and its
    /// payload.
    pub(crate) async fn open(
        &self,
        bucket: &Bucket,
        group: u64,
        piece: &Piece,
    ) -> Result<(Option<Header>, Payload), BucketError> {
        let (header, mut payload) = self.open_stored(bucket, group, piece).await?;
        if let Payload::Memory(bytes) = &mut payload
            && header.as_ref().is_some_and(|header| header.is_sealed)
        {
            let mut decoder = bucket.part_decoder(group, &self.name(group, piece));
            *bytes = Some([decoder.push(bytes.take()).await?, decoder.push(None).await?].concat().into());
        }
        Ok((header, payload))
    }

    /// Reads the header of one full or incremental backup. That needs no key of the group.
    pub(crate) async fn header(
        &self,
        bucket: &Bucket,
        group: u64,
        piece: &Piece,
    ) -> Result<Option<Header>, BucketError> {
        Ok(self.open_stored(bucket, group, piece).await?.0)
    }

    /// Like [`Self::open`], but a payload in memory stays sealed.
    async fn open_stored(
        &self,
        bucket: &Bucket,
        group: u64,
        piece: &Piece,
    ) -> Result<(Option<Header>, Payload), BucketError> {
        let Some((bytes, Location::Spooled { file, offset, header_bytes })) = self.find(piece) else {
            let name = self.name(group, piece);
            let mut reader = PieceReader::open(bucket, name.clone()).await?;
            let header = reader.header.take();
            let unsealer =
                Unsealer::new(bucket, group, &name, header.as_ref().is_some_and(|it| it.is_sealed));
            return Ok((header, Payload::Object(Box::new((reader, unsealer)))));
        };
        let mut header = vec![0; header_bytes + bytes as usize];
        file.read_exact_at(&mut header, *offset).map_err(|error| spool_error(bucket, &error))?;
        let mut header = Bytes::from(header);
        let payload = header.split_off(*header_bytes);
        let header =
            Header::decode(header).map_err(|error| damaged(bucket, &self.name(group, piece), error))?;
        Ok((Some(header), Payload::Memory(Some(payload))))
    }
}

/// One group's stored full and incremental backups, from which a restore point is chosen.
#[derive(Debug)]
pub(crate) struct Stored<'a> {
    pub(crate) bucket: &'a Bucket,
    pub(crate) group: u64,
    pub(crate) locations: Locations,
    /// Whether a restore must also read the group's directory in `groups/`, the layout of earlier releases.
    pub(crate) has_legacy: bool,
}

impl Stored<'_> {
    async fn pieces(&self, is_full_copy: bool, after: Moment) -> Result<Vec<(Piece, u64)>, BucketError> {
        let kind = if is_full_copy { Kind::Whole } else { Kind::Changes };
        let mut all =
            if self.has_legacy { pieces(self.bucket, self.group, kind, after).await? } else { Vec::new() };
        let located = self.locations.0.iter().map(|(piece, bytes, _)| (*piece, *bytes));
        all.extend(
            located.filter(|(piece, _)| (piece.kind == Kind::Whole) == is_full_copy && piece.at >= after),
        );
        all.retain(|(piece, _)| is_full_copy || piece.at > after);
        all.sort_unstable_by_key(|(piece, _)| piece.order());
        Ok(all)
    }

    /// The full copies, oldest first.
    pub(crate) async fn full_copies(&self) -> Result<Vec<(Piece, u64)>, BucketError> {
        self.pieces(true, Moment::default()).await
    }

    /// Builds the chain of `full_copies` and of all incremental backups after the oldest of them. The chain
    /// shows which of these backups can be restored.
    pub(crate) async fn chain(&self, full_copies: &[(Piece, u64)]) -> Result<Chain, BucketError> {
        let mut all =
            self.pieces(false, full_copies.first().map(|(piece, _)| piece.at).unwrap_or_default()).await?;
        all.extend_from_slice(full_copies);
        Ok(Chain::new(all))
    }

    pub(crate) async fn header(&self, piece: &Piece) -> Result<Option<Header>, BucketError> {
        self.locations.header(self.bucket, self.group, piece).await
    }
}
