//! Streams a keyspace's state to clients, as `etcdctl snapshot save` expects.
//!
//! The default format is an etcd database (`etcd/outgoing.rs`). It takes two passes over the state, because
//! its first pages depend on its end. Clients can request Pontoon's snapshot format instead
//! (`mvcc/frames.rs`), padded with zeros to a multiple of 512 bytes. Clients that name the keyspace in the
//! metadata and request no format get it too, because earlier releases of the `pontoon` commands rely on
//! that.
//!
//! The SHA-256 of all preceding bytes comes last. etcd's client checks the length, and a restore checks the
//! hash.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use pontoon_measure::works::Work;
use pontoon_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};
use pontoon_proto::metadata::{KEYSPACE, SNAPSHOT_FORMAT, SNAPSHOT_FORMAT_ETCD, SNAPSHOT_FORMAT_PONTOON};
use ring::digest::SHA256_OUTPUT_LEN;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::open_call::OpenCall;
use super::session::Session;
use crate::auth::AuthStore;
use crate::etcd;
use crate::snapshot_file::SnapshotWriter;
use pontoon_platform::internal::sharing::pool::Permit;

/// The maximum number of concurrent snapshot streams on one store. Each pins old versions on disk.
pub(super) const SNAPSHOTS_MAX: usize = 5;

/// The maximum number of concurrent snapshot streams of one keyspace. The pool then has one more for
/// other keyspaces.
pub(super) const KEYSPACE_SNAPSHOTS_MAX: usize = SNAPSHOTS_MAX - 1;

/// The longest time for which a snapshot in etcd's format waits for one of those streams to end.
pub(super) const QUEUED_MAX: Duration = Duration::from_secs(600);

/// The maximum number of snapshot chunks that are queued for the client's connection.
const QUEUED_CHUNKS_MAX: usize = 4;

/// A client that reads nothing for this long is disconnected.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The longest time that a snapshot waits for the removal of compacted versions that the engine had deferred.
pub(super) const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(30);

/// The size of one gRPC message when the snapshot is sent as an etcd database.
const BLOB_BYTES: usize = 256 * 1024;

type Piece = Result<SnapshotResponse, Status>;

/// The file format in which `Maintenance.Snapshot` streams a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Etcd,
    Pontoon,
}

impl Format {
    /// Determines the format that a request asks for.
    pub(super) fn wanted(metadata: &MetadataMap) -> Result<Self, Status> {
        match metadata.get(SNAPSHOT_FORMAT) {
            None if metadata.contains_key(KEYSPACE) => Ok(Self::Pontoon),
            None => Ok(Self::Etcd),
            Some(format) if format == SNAPSHOT_FORMAT_ETCD => Ok(Self::Etcd),
            Some(format) if format == SNAPSHOT_FORMAT_PONTOON => Ok(Self::Pontoon),
            Some(_) => Err(Status::invalid_argument(format!(
                "pontoon: the metadata {SNAPSHOT_FORMAT} must be {SNAPSHOT_FORMAT_ETCD} or {SNAPSHOT_FORMAT_PONTOON}"
            ))),
        }
    }
}

struct Sender {
    call: OpenCall,
    pieces: mpsc::Sender<Piece>,
    runtime: Handle,
    header: Option<ResponseHeader>,
    version: &'static str,
    file: SnapshotWriter<io::Sink>,
    sent: u64,
    /// The total length of the snapshot stream. It is only an estimate for Pontoon's own format, which is
    /// produced in a single pass.
    estimate: u64,
    /// Reports the snapshot stream's progress to operators.
    work: Work,
}

impl Sender {
    /// Queues a snapshot chunk for the client, waiting for capacity. Fails if the client has disconnected or
    /// stalled.
    fn give(&self, piece: Piece) -> Result<(), ()> {
        let sent = self.runtime.block_on(tokio::time::timeout(STALL_MAX, self.pieces.send(piece)));
        sent.map_err(drop)?.map_err(drop)
    }

    fn blob(&mut self, blob: Bytes, remaining_bytes: u64) -> Result<(), ()> {
        if let Err(refusal) = self.call.permit(AuthStore::permit_admin) {
            return self.give(Err(refusal.status())).and(Err(()));
        }
        self.sent += blob.len() as u64;
        self.file.record(&blob);
        self.work.at(self.sent, self.estimate.max(self.sent), "bytes");
        let (header, version) = (self.header, self.version.to_owned());
        self.give(Ok(SnapshotResponse { header, remaining_bytes, blob, version }))
    }

    fn fail(&self, error: &dyn std::fmt::Display) -> Result<(), ()> {
        self.give(Err(Status::unavailable(format!("pontoon: the state cannot be read: {error}"))))
    }

    fn database(mut self, session: &Session) -> Result<(), ()> {
        let done = session.physical.done();
        let read_snapshot = match session.read_snapshot() {
            Ok(read_snapshot) => read_snapshot,
            Err(e) => return self.fail(&e),
        };
        let compacted = done >= read_snapshot.meta.compact_revision;
        let layout = match etcd::write(&read_snapshot, compacted, io::sink(), None) {
            Ok((_, layout)) => layout,
            Err(e) => return self.fail(&e),
        };
        self.estimate = layout.bytes() + SHA256_OUTPUT_LEN as u64;
        let mut blobs = Blobs { sender: &mut self, buffer: Vec::with_capacity(BLOB_BYTES), left: false };
        let written = etcd::write(&read_snapshot, compacted, &mut blobs, Some(layout)).map(drop);
        match written {
            _ if blobs.left => Err(()),
            Ok(()) => self.finish(),
            Err(e) => self.fail(&e),
        }
    }

    /// Ends the stream. The checksum is a message of its own, as in etcd.
    fn finish(&mut self) -> Result<(), ()> {
        let mut checksum = Bytes::from(self.file.trailer());
        let padding = checksum.split_to(checksum.len() - SHA256_OUTPUT_LEN);
        if !padding.is_empty() {
            self.blob(padding, SHA256_OUTPUT_LEN as u64)?;
        }
        self.blob(checksum, 0)
    }

    fn image(mut self, session: &Session) -> Result<(), ()> {
        let mut image = match session.unchecked_cut().map(|cut| cut.image()) {
            Ok(image) => image,
            Err(e) => return self.give(Err(Status::unavailable(format!("etcdserver: server stopped: {e}")))),
        };
        loop {
            match image.read() {
                Ok(Some(blob)) => {
                    let remaining = self.estimate.saturating_sub(self.sent + blob.len() as u64).max(1);
                    self.blob(blob, remaining)?;
                }
                Ok(None) => break,
                Err(e) => return self.give(Err(Status::new(Code::Unavailable, e.to_string()))),
            }
        }
        self.finish()
    }
}

/// A writer that sends its bytes to the client as the chunks of a snapshot stream.
struct Blobs<'a> {
    sender: &'a mut Sender,
    buffer: Vec<u8>,
    /// Whether the client that receives the snapshot has disconnected.
    left: bool,
}

impl Write for Blobs<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BLOB_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let blob = Bytes::from(std::mem::take(&mut self.buffer));
        let remaining = self.sender.estimate.saturating_sub(self.sender.sent + blob.len() as u64);
        self.sender.blob(blob, remaining).map_err(|()| {
            self.left = true;
            io::ErrorKind::BrokenPipe.into()
        })
    }
}

/// Produces the response stream of `Maintenance.Snapshot` on a blocking thread.
pub(super) fn stream(
    session: Session,
    call: OpenCall,
    header: Option<ResponseHeader>,
    version: &'static str,
    format: Format,
    place: Permit,
) -> ReceiverStream<Piece> {
    let (pieces, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let sender = Sender {
        call,
        pieces,
        runtime: Handle::current(),
        header,
        version,
        file: SnapshotWriter::new(io::sink()),
        sent: 0,
        estimate: session.size_bytes(),
        work: session.works().begin("save", session.group().0, ""),
    };
    tokio::task::spawn_blocking(move || {
        let _place = place;
        // An error means that the client is gone, so there is no one to report it to.
        let _ = match format {
            Format::Etcd => sender.database(&session),
            Format::Pontoon => sender.image(&session),
        };
    });
    ReceiverStream::new(stream)
}
