//! Writes an incoming snapshot to a staging area on disk: the transfer's progress, and the writer thread.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use crate::error::Refused;
use crate::snapshot::resume::Incoming;
use crate::snapshot_io::SnapshotSink;

/// Maximum chunks queued for the thread that writes an incoming snapshot to disk.
const CHUNKS_WAITING_MAX: usize = 2;

/// How long a new incoming snapshot waits for a permit before it is rejected as busy. A writer that was just cancelled needs
/// a moment to exit.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) fn failed(reason: impl Into<String>) -> Refused {
    Refused::Failed { reason: reason.into() }
}

/// An incoming snapshot that is being written to disk.
pub(crate) struct Staging {
    /// The id that the sender chose for this snapshot transfer; 0 if the transfer cannot be resumed.
    pub(crate) image: u64,
    pub(crate) from: StoreId,
    pub(crate) group: GroupId,
    pub(crate) message: Message,
    pub(crate) incoming: Incoming,
    pub(crate) writer: Writer,
}

/// A partially written snapshot that waits for its sender's next gRPC call. Meanwhile the store accepts no
/// other large snapshot, except one from a later leader of the same group.
pub(crate) struct Parked(pub(crate) Staging);

/// The permit to write one incoming snapshot. A group has at most one, so a state machine never stages two at once.
pub(crate) struct WritePermit {
    groups: Arc<Mutex<BTreeSet<GroupId>>>,
    group: GroupId,
    _permit: OwnedSemaphorePermit,
}

impl WritePermit {
    /// Takes one of `permits`, and adds `group` to `groups`, the groups that are receiving a snapshot.
    pub(crate) async fn acquire(
        permits: &Arc<Semaphore>,
        groups: &Arc<Mutex<BTreeSet<GroupId>>>,
        group: GroupId,
    ) -> Result<Self, Refused> {
        let Ok(Ok(permit)) = timeout(PERMIT_TIMEOUT, Arc::clone(permits).acquire_owned()).await else {
            return Err(Refused::Busy);
        };
        if !groups.lock().unwrap_or_else(PoisonError::into_inner).insert(group) {
            return Err(Refused::Busy);
        }
        Ok(Self { groups: Arc::clone(groups), group, _permit: permit })
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.group);
    }
}

/// A message to the thread that writes an incoming snapshot to disk.
pub(crate) enum WriterMessage {
    Chunk(Bytes),
    /// All chunks of the snapshot were received and verified, so it can be made durable.
    Finish,
}

fn write(mut sink: Box<dyn SnapshotSink>, mut waiting: mpsc::Receiver<WriterMessage>) -> Result<(), Refused> {
    let io = |e: std::io::Error| failed(e.to_string());
    loop {
        match pontoon_platform::task::blocking_recv(&mut waiting) {
            Some(WriterMessage::Chunk(chunk)) => sink.write(chunk).map_err(io)?,
            Some(WriterMessage::Finish) => return sink.finish().map_err(io),
            // The transfer was aborted. Dropping the sink discards the snapshot.
            None => return Err(failed("given up by the receiver")),
        }
    }
}

pub(crate) fn ended_early(result: Result<Result<(), Refused>, oneshot::error::RecvError>) -> Refused {
    match result {
        Ok(Err(refused)) => refused,
        Ok(Ok(())) | Err(_) => failed("the sink stopped"),
    }
}

/// A handle to the thread that writes a snapshot.
pub(crate) struct Writer {
    pieces: mpsc::Sender<WriterMessage>,
    pub(crate) written: oneshot::Receiver<Result<(), Refused>>,
    patience: Duration,
}

impl Writer {
    /// Starts the writer thread. The thread creates the sink, which may block. It holds `permit` until it ends,
    /// so writes that are stalled on the disk do not pile up.
    pub(crate) fn begin(
        sink: impl FnOnce() -> Result<Box<dyn SnapshotSink>, Refused> + Send + 'static,
        permit: WritePermit,
        patience: Duration,
    ) -> Self {
        let (pieces, waiting) = mpsc::channel(CHUNKS_WAITING_MAX);
        let (done, written) = oneshot::channel();
        pontoon_platform::task::spawn_blocking(move || {
            let result = sink().and_then(|sink| write(sink, waiting));
            drop(permit);
            let _ = done.send(result);
        });
        Self { pieces, written, patience }
    }

    pub(crate) async fn give(&mut self, piece: WriterMessage) -> Result<(), Refused> {
        match timeout(self.patience, self.pieces.send(piece)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ended_early((&mut self.written).await)),
            Err(_) => Err(failed(format!("the disk took nothing for {:?}", self.patience))),
        }
    }

    pub(crate) async fn finish(mut self, limit: Duration) -> Result<(), Refused> {
        self.give(WriterMessage::Finish).await?;
        match timeout(limit, self.written).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(failed("the sink panicked")),
            Err(_) => Err(failed(format!("the image was not durable within {limit:?}"))),
        }
    }
}
