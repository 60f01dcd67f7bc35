//! The framing of the objects in a backup: a header with metadata such as commit times, the payload, and a
//! checksum.
//!
//! ```text
//!   "PNOB" version=1  length:4  header  check:8    the header is a protobuf; `check` is a prefix of its SHA-256
//!   payload                                        a keyspace's snapshot, a log's entries, or a protobuf
//!   sum:32                                         the SHA-256 of the object's name and all bytes before
//! ```
//! Objects of older stores consist of the payload alone.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use pontoon_bucket::{Bucket, BucketError, Decoder, Encoder, Key, Reading, Upload};
use pontoon_kv::archive::MOVE_FENCE;
use pontoon_kv::internal::{Departure, Ownership, Stage};
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};

use crate::format::records::EntryRecord;
use crate::format::timeline::Sample;

const MAGIC: &[u8; 4] = b"PNOB";
const VERSION: u8 = 1;
const PREFIX_BYTES: usize = MAGIC.len() + 1 + 4;
const CHECK_BYTES: usize = 8;
/// The size limit of an object's header. A batch is full at half this size, so a valid header stays below it.
const HEADER_BYTES_MAX: usize = 32 << 20;

/// The header of a piece (a full or incremental backup of one group): the metadata that its object name does
/// not hold.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Header {
    /// The commit times of the piece's changes, in order.
    #[prost(message, repeated, tag = "1")]
    pub(crate) timeline: Vec<Sample>,
    /// Whether this is the first backup of the group that was ever uploaded to this history (the cluster's
    /// backup directory). It tells a new group from one whose earlier backups were pruned.
    #[prost(bool, tag = "2")]
    pub(crate) is_first: bool,
    /// If the object is a batch, the descriptions of the backups in it.
    #[prost(message, repeated, tag = "3")]
    pub(crate) entries: Vec<EntryRecord>,
    /// See [`Owner::fence`].
    #[prost(uint64, optional, tag = "4")]
    pub(crate) fence: Option<u64>,
    /// See [`Owner::is_incoming`].
    #[prost(bool, tag = "5")]
    pub(crate) is_incoming: bool,
    /// Whether a data key of the group encrypts the payload. It needs the cluster version 0.5.
    #[prost(bool, tag = "6")]
    pub(crate) is_sealed: bool,
}

impl Header {
    pub(crate) fn owner(&self) -> Owner {
        Owner { fence: self.fence, is_incoming: self.is_incoming }
    }
}

/// A keyspace's ownership state at the end of a piece, as the piece stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    /// The id of the fence that stops the keyspace (`fence.rs`). For the copy of a move it is the move's id, so that a standby
    /// of an earlier release does not promote the copy.
    pub(crate) fence: Option<u64>,
    /// Whether the keyspace is the copy of a move, and has not been opened. It needs the cluster version 0.4.
    pub(crate) is_incoming: bool,
}

impl Owner {
    pub(crate) fn ownership(self) -> Ownership {
        match self.fence {
            _ if self.is_incoming => Ownership::Incoming(Stage::Following),
            None => Ownership::Serving,
            Some(id) if id & MOVE_FENCE == 0 => Ownership::Left(Departure::Standby),
            Some(_) => Ownership::Left(Departure::Moving),
        }
    }
}

/// Frames a payload with a header and a checksum, for upload as the object `name`.
pub(crate) fn wrap(name: &str, header: &Header, payload: &[u8]) -> Bytes {
    let (mut sum, start) = Checksum::begin(name, header);
    sum.add(payload);
    [&start[..], payload, &sum.finish()[..]].concat().into()
}

/// Writes an object whose payload is a protobuf.
pub(crate) async fn put_message(
    bucket: &Bucket,
    name: &str,
    message: &impl Message,
) -> Result<(), BucketError> {
    bucket.put(name, wrap(name, &Header::default(), &message.encode_to_vec())).await
}

/// Like [`put_message`], unless the object exists.
pub(crate) async fn put_message_if_absent(
    bucket: &Bucket,
    name: &str,
    message: &impl Message,
) -> Result<(), BucketError> {
    bucket.put_if_absent(name, wrap(name, &Header::default(), &message.encode_to_vec())).await
}

/// Reads an object that [`put_message`] wrote. Returns `None` if there is none.
pub(crate) async fn get_message<M: Message + Default>(
    bucket: &Bucket,
    name: &str,
) -> Result<Option<M>, BucketError> {
    let mut reader = match PieceReader::open(bucket, name.to_owned()).await {
        Err(error) if error.is_missing() => return Ok(None),
        other => other?,
    };
    if reader.header.is_none() {
        return Err(reader.damaged("it has no header"));
    }
    let mut payload = BytesMut::new();
    while let Some(bytes) = reader.next().await? {
        payload.extend_from_slice(&bytes);
    }
    M::decode(payload).map(Some).map_err(|error| damaged(bucket, name, error))
}

/// Streams one piece into an object of its own.
pub(crate) struct PieceWriter {
    upload: Upload,
    checksum: Checksum,
    /// The bytes before the payload, until they are written.
    start: Option<Bytes>,
    encoder: Option<Encoder>,
}

impl PieceWriter {
    /// Begins the object `name`. `key` seals the payload.
    pub(crate) fn new(
        bucket: &Bucket,
        name: &str,
        header: Header,
        key: Option<&Key>,
        expected_bytes: u64,
    ) -> Self {
        let (checksum, start) = Checksum::begin(name, &Header { is_sealed: key.is_some(), ..header });
        // A sealed payload is compressed before it is encrypted.
        let outer = if key.is_some() { bucket.clone().compressed(false) } else { bucket.clone() };
        let (upload, encoder) = (outer.upload(name, expected_bytes), key.map(|key| bucket.part_encoder(key)));
        Self { upload, checksum, start: Some(start), encoder }
    }

    async fn store(&mut self, bytes: Bytes) -> Result<(), BucketError> {
        if let Some(start) = self.start.take() {
            self.upload.write(start).await?;
        }
        self.checksum.add(&bytes);
        self.upload.write(bytes).await
    }

    pub(crate) async fn write(&mut self, payload: Bytes) -> Result<(), BucketError> {
        let stored = match &mut self.encoder {
            Some(encoder) => encoder.push(payload),
            None => payload,
        };
        self.store(stored).await
    }

    /// Completes the object and returns its stored length, or aborts the upload if writing the payload has failed.
    pub(crate) async fn end<E: From<BucketError>>(mut self, mut written: Result<(), E>) -> Result<u64, E> {
        if written.is_ok() {
            let last = self.encoder.take().map(|encoder| encoder.finish(&[])).unwrap_or_default();
            written = self.store(last).await.map_err(E::from);
        }
        let Self { mut upload, checksum, .. } = self;
        if written.is_ok() {
            written = upload.write(checksum.finish()).await.map_err(E::from);
        }
        if let Err(error) = written {
            upload.abort().await;
            return Err(error);
        }
        Ok(upload.finish().await?)
    }
}

/// Decrypts a piece's payload if it is sealed, and otherwise passes it on.
pub(crate) struct Unsealer(Option<Decoder>);

impl Unsealer {
    /// `name` describes the piece in error messages.
    pub(crate) fn new(bucket: &Bucket, group: u64, name: &str, is_sealed: bool) -> Self {
        Self(is_sealed.then(|| bucket.part_decoder(group, name)))
    }

    /// Consumes stored bytes, and returns the payload's next bytes. `None` marks the end of both, and the caller repeats it
    /// until it gets `None` back.
    pub(crate) async fn push(&mut self, stored: Option<Bytes>) -> Result<Option<Bytes>, BucketError> {
        let Some(decoder) = &mut self.0 else { return Ok(stored) };
        let is_end = stored.is_none();
        let plain = decoder.push(stored).await?;
        self.0.take_if(|_| is_end);
        Ok(Some(plain))
    }
}

/// The running checksum of an object.
struct Checksum(Context);

impl Checksum {
    fn new(name: &str) -> Self {
        let mut sum = Context::new(&SHA256);
        sum.update(name.as_bytes());
        Self(sum)
    }

    /// Starts the checksum of the object `name`. Also returns the bytes before its payload: the magic, the
    /// version and the header.
    fn begin(name: &str, header: &Header) -> (Self, Bytes) {
        let header = header.encode_to_vec();
        let mut start = BytesMut::from(&MAGIC[..]);
        start.put_u8(VERSION);
        start.put_u32_le(header.len() as u32);
        start.put_slice(&header);
        start.put_slice(&digest(&SHA256, &header).as_ref()[..CHECK_BYTES]);
        let mut sum = Self::new(name);
        sum.add(&start);
        (sum, start.freeze())
    }

    fn add(&mut self, payload: &[u8]) {
        self.0.update(payload);
    }

    /// Returns the checksum, which is stored as the object's last bytes.
    fn finish(self) -> Bytes {
        Bytes::copy_from_slice(self.0.finish().as_ref())
    }
}

/// Reads a backup object and verifies its checksum. The payload is known to be intact only once
/// [`Self::next`] has returned `None`.
pub(crate) struct PieceReader {
    bucket: Bucket,
    name: String,
    reading: Reading,
    buffer: BytesMut,
    /// The object's header; `None` for an object from an earlier release, which consists of the payload
    /// alone.
    pub(crate) header: Option<Header>,
    sum: Option<Checksum>,
}

/// The error for an object that fails a check.
pub(crate) fn damaged(bucket: &Bucket, name: &str, why: impl std::fmt::Display) -> BucketError {
    bucket.unusable(format!(
        "{name} is damaged ({why}); replace it from another copy, or delete it so that restores and running stores bypass it"
    ))
}

impl PieceReader {
    pub(crate) async fn open(bucket: &Bucket, name: String) -> Result<Self, BucketError> {
        let reading = bucket.read(&name).await?;
        Self::new(bucket, name, reading).await
    }

    /// Reads and checks the header from a download of the object `name`.
    pub(crate) async fn new(bucket: &Bucket, name: String, reading: Reading) -> Result<Self, BucketError> {
        let (bucket, buffer) = (bucket.clone(), BytesMut::new());
        let mut reader = Self { bucket, name, reading, buffer, header: None, sum: None };
        if reader.fill(PREFIX_BYTES).await? && reader.buffer.starts_with(MAGIC) {
            reader.read_header().await?;
        }
        Ok(reader)
    }

    pub(crate) fn damaged(&self, why: &str) -> BucketError {
        damaged(&self.bucket, &self.name, why)
    }

    /// Reads until the buffer holds at least `bytes` bytes. Returns `false` if the object ends first.
    async fn fill(&mut self, bytes: usize) -> Result<bool, BucketError> {
        while self.buffer.len() < bytes {
            let Some(more) = self.reading.next().await? else { return Ok(false) };
            self.buffer.extend_from_slice(&more);
        }
        Ok(true)
    }

    async fn read_header(&mut self) -> Result<(), BucketError> {
        let mut fields = &self.buffer[MAGIC.len()..];
        let (version, length) = (fields.get_u8(), fields.get_u32_le() as usize);
        if version != VERSION {
            let name = &self.name;
            return Err(self
                .bucket
                .unusable(format!("{name} has format {version}: use a newer build, or it is damaged")));
        }
        if length > HEADER_BYTES_MAX || !self.fill(PREFIX_BYTES + length + CHECK_BYTES).await? {
            return Err(self.damaged("its header is truncated"));
        }
        let start = self.buffer.split_to(PREFIX_BYTES + length + CHECK_BYTES);
        let (header, check) = start[PREFIX_BYTES..].split_at(length);
        let is_intact = digest(&SHA256, header).as_ref().starts_with(check);
        let header = Header::decode(header).ok().filter(|_| is_intact);
        self.header = Some(header.ok_or_else(|| self.damaged("the checksum of its header is wrong"))?);
        self.sum.insert(Checksum::new(&self.name)).add(&start);
        Ok(())
    }

    /// Returns the next bytes of the payload, or `None` at its end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, BucketError> {
        let held_back = if self.sum.is_some() { SHA256_OUTPUT_LEN } else { 0 };
        if self.fill(held_back + 1).await? {
            let payload = self.buffer.split_to(self.buffer.len() - held_back).freeze();
            if let Some(sum) = &mut self.sum {
                sum.add(&payload);
            }
            return Ok(Some(payload));
        }
        let stored = self.buffer.split();
        if self.sum.take().is_some_and(|sum| sum.finish() != stored) {
            return Err(self.damaged("its checksum is wrong"));
        }
        Ok(None)
    }

    /// Buffers up to `bytes` bytes ahead, so that several small objects download concurrently.
    pub(crate) async fn prefetch(&mut self, bytes: usize) -> Result<(), BucketError> {
        self.fill(bytes).await.map(drop)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn bucket() -> Bucket {
        Bucket::in_memory(&"s3://bucket/prefix".parse().expect("a place"), None)
    }

    pub(crate) fn object(name: &str, header: &Header, payload: &[u8]) -> Vec<u8> {
        wrap(name, header, payload).to_vec()
    }

    async fn read(name: &str, object: &[u8]) -> Result<Vec<u8>, BucketError> {
        let bucket = bucket();
        bucket.put(name, Bytes::copy_from_slice(object)).await?;
        let (mut reader, mut payload) = (PieceReader::open(&bucket, name.to_owned()).await?, Vec::new());
        while let Some(bytes) = reader.next().await? {
            payload.extend_from_slice(&bytes);
        }
        Ok(payload)
    }

    #[tokio::test]
    async fn every_changed_byte_truncation_and_rename_is_detected() {
        let header = Header {
            timeline: vec![Sample { from_ms: 1, at_ms: 2, revision: 3, index: 4 }],
            is_first: true,
            ..Header::default()
        };
        let intact = object("a", &header, b"payload");
        assert_eq!(read("a", &intact).await.expect("intact"), b"payload");
        assert!(read("b", &intact).await.is_err());
        // Skip the magic bytes. An object with a damaged magic is read as a payload without an envelope, and
        // fails later, when the payload's own magic is checked.
        for at in MAGIC.len()..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            assert!(read("a", &changed).await.is_err(), "byte {at}");
            assert!(at < PREFIX_BYTES || read("a", &intact[..at]).await.is_err(), "cut at {at}");
        }
        assert_eq!(read("a", b"PNLG\x01 and entries").await.expect("bare"), b"PNLG\x01 and entries");
    }
}
