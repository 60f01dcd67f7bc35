//! The protobuf records that describe pieces in the headers of batches and in indexes.

use bytes::Bytes;
use pontoon_kv::archive::Moment;
use prost::Message;

use crate::format::piece::{Kind, Piece};

/// The protobuf form of a [`Piece`] (the metadata of a full or incremental backup), for batch headers and
/// indexes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct PieceRecord {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    revision: u64,
    #[prost(sint64, tag = "4")]
    compact_revision: i64,
    #[prost(uint64, tag = "5")]
    at_ms: u64,
    #[prost(uint64, tag = "6")]
    after_term: u64,
    #[prost(uint64, tag = "7")]
    after_index: u64,
    /// The kind of backup. The incremental kinds are 0 ([`Kind::Changes`]) and 1 ([`Kind::Complete`]); 2 is a
    /// full copy ([`Kind::Whole`]).
    #[prost(uint32, tag = "8")]
    kind: u32,
}

impl From<Piece> for PieceRecord {
    fn from(piece: Piece) -> Self {
        Self {
            term: piece.at.term,
            index: piece.at.index,
            revision: piece.revision.unsigned_abs(),
            compact_revision: piece.compact_revision,
            at_ms: piece.at_ms,
            after_term: piece.after.term,
            after_index: piece.after.index,
            kind: match piece.kind {
                Kind::Changes => 0,
                Kind::Complete => 1,
                Kind::Whole => 2,
            },
        }
    }
}

impl PieceRecord {
    /// Converts the record to a backup's metadata. Returns `None` if a field is out of range.
    pub(crate) fn piece(&self) -> Option<Piece> {
        Some(Piece {
            at: Moment { term: self.term, index: self.index },
            revision: self.revision.try_into().ok()?,
            compact_revision: Some(self.compact_revision)
                .filter(|revision| (-1..i64::MAX).contains(revision))?,
            at_ms: self.at_ms,
            after: Moment { term: self.after_term, index: self.after_index },
            kind: *[Kind::Changes, Kind::Complete, Kind::Whole].get(self.kind as usize)?,
        })
    }
}

/// The stored description of one group's full or incremental backup, in the header of the batch that holds
/// it.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct EntryRecord {
    #[prost(uint64, tag = "1")]
    pub(crate) group: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) piece: PieceRecord,
    /// The backup's own encoded header, which holds the commit times of its changes.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) header: Bytes,
    #[prost(uint64, optional, tag = "4")]
    pub(crate) bytes: Option<u64>,
}
