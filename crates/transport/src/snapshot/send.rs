//! Sends a snapshot on a separate connection, with a bounded number of chunks in flight. A large one reconnects and
//! resumes if the connection breaks (`resume.rs`).

use std::hash::BuildHasher as _;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_platform::hash::RandomState;
use pontoon_proto::peer::v1 as pb;
use pontoon_proto::peer::v1::peer_client::PeerClient;
use pontoon_proto::peer::v1::snapshot_frame::Part;
use pontoon_raft_core::message::{Body, Message};
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::outbound::dial::{self, DialError};
use crate::outbound::socket::KillOnDrop;
use crate::shared::{Peer, Shared};
use crate::snapshot::pacer::Pacer;
use crate::snapshot::resume::{Chunk, Outgoing, Position, SEGMENT_BYTES};
use crate::snapshot_io::{FRAME_BYTES_MAX, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader};
use crate::status::Lane;
use crate::wire;

/// Maximum chunks buffered between the disk and the connection.
const CHUNKS_WAITING_MAX: usize = 2;

/// Timeout for opening a snapshot connection to a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of consecutive retries in which the receiver acknowledges no new data. With back-off they
/// take about three seconds, enough for a brief outage. After that, the leader decides again what the
/// follower needs.
const TRIES_MAX: u32 = 5;

/// Delay before the first retry of a failed snapshot gRPC call. It grows linearly with each further retry.
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the message is not an InstallSnapshot from this store to the destination")]
    Message,
    #[error("the destination is not a known peer")]
    UnknownStore,
    #[error("other snapshots are in flight")]
    Busy,
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("the snapshot cannot be read: {0}")]
    Read(#[source] io::Error),
    #[error("a chunk has {0} bytes, more than {SNAPSHOT_CHUNK_BYTES_MAX}")]
    ChunkSize(usize),
    #[error("the receiver accepted no data for {0:?}")]
    Stalled(Duration),
    #[error("a segment was not done within {0:?}")]
    TooLong(Duration),
    #[error("the stream failed: {}", .0.message())]
    Stream(#[from] Status),
    #[error("the receiver refused: {0}")]
    Refused(String),
    #[error("shutting down, or no longer a peer")]
    Stopped,
}

/// Sends one snapshot and reports the result to the application.
pub(crate) async fn run(
    shared: Arc<Shared>,
    to: StoreId,
    group: GroupId,
    message: Message,
    reader: Box<dyn SnapshotReader>,
) {
    let replica = message.to;
    let sent = send(&shared, to, group, message, reader).await;
    if let Err(error) = &sent
        && let Some(left_out) = shared.snapshots_not_sent.allow()
    {
        tracing::info!(store = %to, %group, %error, left_out, "snapshot not sent");
    }
    shared.inbound.snapshot_sent(to, group, replica, sent.is_ok());
}

async fn send(
    shared: &Arc<Shared>,
    to: StoreId,
    group: GroupId,
    message: Message,
    reader: Box<dyn SnapshotReader>,
) -> Result<(), SendError> {
    let ours = message.from.store == shared.config.store && message.to.store == to;
    if !ours || !matches!(message.body, Body::InstallSnapshot(_)) {
        return Err(SendError::Message);
    }
    let peer = shared.peer(to).ok_or(SendError::UnknownStore)?;
    let is_small = reader.size_hint().is_some_and(|bytes| bytes <= SEGMENT_BYTES);
    let permits = permits(shared, &peer, is_small).ok_or(SendError::Busy)?;
    let result = tokio::select! {
        biased;
        () = peer.stop.cancelled() => Err(SendError::Stopped),
        result = stream(shared, &peer, group, message, reader, is_small) => result,
    };
    drop(permits);
    result
}

fn permits(shared: &Shared, peer: &Peer, is_small: bool) -> Option<[OwnedSemaphorePermit; 2]> {
    let (of_peer, of_all) = if is_small {
        (&peer.small_snapshot_sends, &shared.small_snapshot_sends)
    } else {
        (&peer.snapshot_send, &shared.snapshot_sends)
    };
    Some([Arc::clone(of_peer).try_acquire_owned().ok()?, Arc::clone(of_all).try_acquire_owned().ok()?])
}

/// The progress of a snapshot transfer after a successful gRPC call.
enum Progress {
    /// The receiver has written this segment of the snapshot, and more segments follow.
    More,
    Done,
}

async fn stream(
    shared: &Arc<Shared>,
    peer: &Peer,
    group: GroupId,
    message: Message,
    reader: Box<dyn SnapshotReader>,
    is_small: bool,
) -> Result<(), SendError> {
    let header = pb::SnapshotHeader {
        hello: Some(shared.hello(peer.control.store, Lane::Snapshot)),
        message: Some(wire::message_to_wire(group, message, Vec::new())),
        image: if is_small { 0 } else { RandomState::new().hash_one(group.0).max(1) },
        offset: 0,
    };
    let pacer = if is_small { Arc::clone(&shared.small_snapshot_pacer) } else { Arc::new(Pacer::new()) };
    let mut sending =
        Sending { outgoing: Outgoing::default(), source: Source::Idle(reader), pacer, is_small };
    let (mut connection, mut tries, limit) = (None, 0, shared.config.limits.snapshot_duration_max);
    loop {
        let sent = timeout(limit, segment(shared, peer, &header, &mut sending, &mut connection)).await;
        match sent.unwrap_or(Err(SendError::TooLong(limit))) {
            Ok(Progress::Done) => return Ok(()),
            Ok(Progress::More) => tries = 0,
            Err(error) => {
                // The receiver keeps a partial snapshot for a while, so a failed gRPC call can be retried. On
                // a retry, even a `Busy` rejection is not final, because the receiver may still be busy with
                // this transfer's previous call.
                let resumes = match &error {
                    SendError::Dial(_) | SendError::Stalled(_) | SendError::Stream(_) => true,
                    SendError::Busy => tries > 0,
                    _ => false,
                };
                if is_small || !resumes || tries == TRIES_MAX {
                    return Err(error);
                }
                tries += 1;
                tracing::debug!(%group, %error, tries, "the snapshot stream failed; resuming from the last acknowledged segment");
                connection = None;
                tokio::time::sleep(RETRY_DELAY * tries).await;
            }
        }
    }
}

/// The state of an outgoing snapshot.
struct Sending {
    outgoing: Outgoing,
    source: Source,
    pacer: Arc<Pacer>,
    is_small: bool,
}

/// The result of a read: the chunk (`None` at the end), and the reader for the next read.
type ReadChunk = io::Result<(Option<Chunk>, Box<dyn SnapshotReader>)>;

/// The snapshot reader. Reads run on a blocking thread, and continue if the call that requested them fails.
enum Source {
    Idle(Box<dyn SnapshotReader>),
    Reading(JoinHandle<ReadChunk>),
    /// The snapshot reader has reached the end or failed.
    Over,
}

/// A snapshot connection, and the guard that closes it on drop.
type Connection = (PeerClient<Channel>, KillOnDrop);

/// Makes one gRPC call, which sends all unacknowledged chunks up to the end of the current 4 MiB segment or
/// of the snapshot.
async fn segment(
    shared: &Arc<Shared>,
    peer: &Peer,
    header: &pb::SnapshotHeader,
    sending: &mut Sending,
    connection: &mut Option<Connection>,
) -> Result<Progress, SendError> {
    let stall = shared.config.limits.snapshot_stall;
    if connection.is_none() {
        let address = shared.names.get(&peer.address.read().unwrap_or_else(PoisonError::into_inner));
        let dialled = timeout(
            CONNECT_TIMEOUT,
            dial::connect(&address, shared.config.tls.as_ref(), FRAME_BYTES_MAX, stall),
        )
        .await;
        *connection = Some(dialled.map_err(|_| DialError::TimedOut(CONNECT_TIMEOUT))??);
    }
    let Some((client, _)) = connection else { return Err(SendError::Stopped) };
    let (frames, waiting) = mpsc::channel(CHUNKS_WAITING_MAX);
    let header = pb::SnapshotHeader { offset: sending.outgoing.begin().offset, ..header.clone() };
    let call = client.snapshot(ReceiverStream::new(waiting));
    let mut fed = None;
    // Poll for the response while sending the chunks, because the receiver may reject the snapshot before all are sent.
    let answer = {
        let feed = feed(frames, Part::Header(header), sending, &shared.snapshot_rate, stall);
        tokio::pin!(call, feed);
        loop {
            tokio::select! {
                biased;
                answer = &mut call => break answer?.into_inner(),
                result = &mut feed, if fed.is_none() => fed = Some(result?),
            }
        }
    };
    if answer.busy {
        return Err(SendError::Busy);
    }
    if !answer.refused.is_empty() {
        return Err(SendError::Refused(wire::cut(answer.refused)));
    }
    match fed {
        Some(FeedOutcome::Image) => Ok(Progress::Done),
        Some(FeedOutcome::Segment) => {
            sending.outgoing.answered();
            Ok(Progress::More)
        }
        Some(FeedOutcome::Interrupted) | None => {
            Err(SendError::Refused("the receiver responded before the segment was complete".to_owned()))
        }
    }
}

/// How much of the snapshot was written to one gRPC call.
#[derive(Clone, Copy)]
enum FeedOutcome {
    /// The gRPC call carried the snapshot's last chunk.
    Image,
    /// The call carried a full segment (4 MiB); the rest of the snapshot needs further calls.
    Segment,
    /// The gRPC call ended before its chunks were sent; its response has the reason.
    Interrupted,
}

async fn feed(
    frames: mpsc::Sender<pb::SnapshotFrame>,
    header: Part,
    sending: &mut Sending,
    rate: &AtomicU64,
    stall: Duration,
) -> Result<FeedOutcome, SendError> {
    // Sends one message on the gRPC call. Returns false if the call has ended.
    let give = async |part| {
        let frame = pb::SnapshotFrame { part: Some(part) };
        match timeout(stall, frames.send(frame)).await {
            Ok(sent) => Ok(sent.is_ok()),
            Err(_) => Err(SendError::Stalled(stall)),
        }
    };
    if !give(header).await? {
        return Ok(FeedOutcome::Interrupted);
    }
    let ends = loop {
        let Some((offset, Chunk { data, crc32c })) = sending.outgoing.next_kept() else {
            if sending.is_small {
                // No chunk is sent twice, so none is kept, even if the size hint was too low.
                sending.outgoing.answered();
            } else if sending.outgoing.is_full() {
                break FeedOutcome::Segment;
            }
            sending.pacer.ready().await;
            match sending.source.next().await? {
                Some(piece) if piece.data.len() > SNAPSHOT_CHUNK_BYTES_MAX => {
                    return Err(SendError::ChunkSize(piece.data.len()));
                }
                Some(piece) => {
                    sending.pacer.spend(piece.data.len(), rate.load(Ordering::Relaxed));
                    sending.outgoing.read(piece);
                }
                None => break FeedOutcome::Image,
            }
            continue;
        };
        if !give(Part::Chunk(pb::SnapshotChunk { offset, crc32c, data })).await? {
            return Ok(FeedOutcome::Interrupted);
        }
    };
    let Position { offset: bytes, crc32c } = sending.outgoing.sent();
    let trailer = pb::SnapshotTrailer { bytes, crc32c };
    let last = if matches!(ends, FeedOutcome::Image) { Part::Trailer(trailer) } else { Part::Pause(trailer) };
    Ok(if give(last).await? { ends } else { FeedOutcome::Interrupted })
}

impl Source {
    /// Returns the next chunk, or `None` at the end. It is cancel-safe: no chunk is lost if the future is dropped.
    async fn next(&mut self) -> Result<Option<Chunk>, SendError> {
        if let Self::Idle(_) = self
            && let Self::Idle(mut reader) = std::mem::replace(self, Self::Over)
        {
            *self = Self::Reading(pontoon_platform::task::spawn_blocking(move || {
                let piece = reader.read()?.map(|data| Chunk { crc32c: crc32c::crc32c(&data), data });
                Ok((piece, reader))
            }));
        }
        let Self::Reading(task) = self else { return Ok(None) };
        let read = task.await;
        *self = Self::Over;
        let (piece, reader) = match read {
            Ok(result) => result.map_err(SendError::Read)?,
            Err(panic) => return Err(SendError::Read(io::Error::other(panic))),
        };
        if piece.is_some() {
            *self = Self::Idle(reader);
        }
        Ok(piece)
    }
}
