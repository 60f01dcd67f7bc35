//! A batch: one object with the pieces (full or incremental backups) of many groups.
//!
//! It is framed by the same [envelope](crate::format::envelope) (a header and a checksum) as a single piece.
//! The header lists the pieces, and their payloads follow in that order.

use std::vec::IntoIter;

use bytes::{Bytes, BytesMut};
use pontoon_bucket::{Bucket, BucketError};
use prost::Message as _;

use crate::format::envelope::{self, Header, PieceReader, damaged};
use crate::format::piece::Piece;
use crate::format::records::EntryRecord;

/// The bytes that [`read_entries`] downloads first: two encrypted chunks, which hold the header of several hundred pieces.
const START_BYTES: u64 = 130 << 10;

/// The description of one group's backup in the header of a batch: a validated [`EntryRecord`].
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) group: u64,
    pub(crate) piece: Piece,
    /// The backup's own encoded [`Header`], which holds the commit times of its changes.
    pub(crate) header: Bytes,
    /// The length of the backup's payload. `None` for a large backup that was streamed before its length was
    /// known; it is the only one in its batch.
    pub(crate) bytes: Option<u64>,
    /// See [`Header::is_sealed`].
    pub(crate) is_sealed: bool,
}

/// Returns the header of a batch that holds a single large backup, which is streamed and so has no recorded
/// length.
pub(crate) fn streamed(group: u64, piece: Piece, header: &Header) -> Header {
    let entry = EntryRecord { group, piece: piece.into(), header: Bytes::new(), bytes: None };
    Header { entries: vec![entry], ..header.clone() }
}

/// Builds a batch in memory.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    entries: Vec<EntryRecord>,
    payloads: BytesMut,
    header_bytes: usize,
}

impl Builder {
    pub(crate) fn add(&mut self, group: u64, piece: Piece, header: &Header, payload: &[u8]) {
        self.add_encoded(group, piece, header.encode_to_vec().into(), payload);
    }

    pub(crate) fn add_encoded(&mut self, group: u64, piece: Piece, header: Bytes, payload: &[u8]) {
        let entry = EntryRecord { group, piece: piece.into(), header, bytes: Some(payload.len() as u64) };
        self.header_bytes += entry.encoded_len();
        self.entries.push(entry);
        self.payloads.extend_from_slice(payload);
    }

    /// The approximate length of the encoded batch so far, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.header_bytes + self.payloads.len()
    }

    /// Encodes the batch for upload as the object `name`. The checksum covers that name.
    pub(crate) fn finish(self, name: &str) -> Bytes {
        envelope::wrap(name, &Header { entries: self.entries, ..Header::default() }, &self.payloads)
    }
}

/// Returns the entries in the header of the batch `name`, whose listed length is `stored_bytes`. Unless the header is large, this
/// downloads only the batch's start.
pub(crate) async fn read_entries(
    bucket: &Bucket,
    name: &str,
    stored_bytes: u64,
) -> Result<Vec<Entry>, BucketError> {
    let from_start = async {
        let start = bucket.read_start(name, START_BYTES).await?;
        BatchReader::new(bucket, name, PieceReader::new(bucket, name.to_owned(), start).await?)
    };
    if stored_bytes > START_BYTES {
        match from_start.await {
            Ok(reader) => return Ok(reader.entries.collect()),
            Err(error) => tracing::debug!(name, %error, "reading a batch's header again, without a range"),
        }
    }
    // Only a download without a range tells a long header from a damaged one.
    Ok(BatchReader::open(bucket, name).await?.entries.collect())
}

/// Reads a batch (one object with the backups of many groups). Its checksum is at the end, so the payloads
/// are verified only once [`Self::next_entry`] has returned `None`.
pub(crate) struct BatchReader {
    reader: PieceReader,
    entries: IntoIter<Entry>,
    /// The unread length of the current payload; `None` if it extends to the end of the object.
    left: Option<u64>,
    buffer: Bytes,
}

impl BatchReader {
    /// Opens the batch object `name`, and reads and checks its header.
    pub(crate) async fn open(bucket: &Bucket, name: &str) -> Result<Self, BucketError> {
        Self::new(bucket, name, PieceReader::open(bucket, name.to_owned()).await?)
    }

    fn new(bucket: &Bucket, name: &str, mut reader: PieceReader) -> Result<Self, BucketError> {
        let Header { entries: records, is_sealed, .. } = reader.header.take().unwrap_or_default();
        let is_alone = records.len() == 1;
        let check = |EntryRecord { group, piece, header, bytes }: EntryRecord| {
            // The header of a streamed piece is that of its batch.
            let is_sealed = is_sealed || Header::decode(&header[..]).is_ok_and(|own| own.is_sealed);
            (is_alone || bytes.is_some()).then_some(Entry {
                group,
                piece: piece.piece()?,
                header,
                bytes,
                is_sealed,
            })
        };
        let entries: Option<Vec<_>> = records.into_iter().map(check).collect();
        let entries = entries.filter(|entries| !entries.is_empty());
        let entries = entries.ok_or_else(|| damaged(bucket, name, "it is not a batch"))?.into_iter();
        Ok(Self { reader, entries, left: Some(0), buffer: Bytes::new() })
    }

    /// Skips the rest of the current payload, and returns the next entry.
    pub(crate) async fn next_entry(&mut self) -> Result<Option<Entry>, BucketError> {
        while self.next_bytes().await?.is_some() {}
        let entry = self.entries.next();
        match &entry {
            Some(entry) => self.left = entry.bytes,
            None if !self.buffer.is_empty() || self.reader.next().await?.is_some() => {
                return Err(self.reader.damaged("it is longer than its header says"));
            }
            None => {}
        }
        Ok(entry)
    }

    /// Returns the next bytes of the current payload, or `None` at its end.
    pub(crate) async fn next_bytes(&mut self) -> Result<Option<Bytes>, BucketError> {
        if self.left == Some(0) {
            return Ok(None);
        }
        if self.buffer.is_empty() {
            match self.reader.next().await? {
                Some(bytes) => self.buffer = bytes,
                None if self.left.is_none() => return Ok(None),
                None => return Err(self.reader.damaged("it is shorter than its header says")),
            }
        }
        let length = self.left.unwrap_or(u64::MAX).min(self.buffer.len() as u64);
        self.left = self.left.map(|left| left - length);
        Ok(Some(self.buffer.split_to(length as usize)))
    }
}
