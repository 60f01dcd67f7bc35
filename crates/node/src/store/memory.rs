//! Adapts a [`MemoryState`] to [`StateMachine`]: tracks the applied index, and stores and transfers snapshots.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::error::StoreError;
use super::snapshot_file::SnapshotFile;
use crate::state_machine::{
    Committed, MachineError, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink, StateMachine,
};

/// Replicated state that fits in memory, for [`StoreBuilder::manage`](crate::StoreBuilder::manage) and
/// [`Store::replicate`](crate::Store::replicate). A new group starts from `Default::default()`.
///
/// The store writes a snapshot to disk whenever the log has grown by
/// [`compact_after_entries`](crate::NodeConfig::compact_after_entries) or
/// [`compact_after_bytes`](crate::NodeConfig::compact_after_bytes), and then compacts the log. The group applies no
/// commands while a snapshot is written, so implement [`StateMachine`] for state of more than a few dozen megabytes.
pub trait MemoryState: Default + Send + 'static {
    /// Applies a committed command and returns the reply for the caller that proposed it.
    ///
    /// Must be deterministic: no clock, randomness or I/O. Report an invalid command in the reply. A panic stops the
    /// replica, and does so again after a restart, because the command stays in the log.
    fn apply(&mut self, command: &[u8]) -> Vec<u8>;

    /// Answers [`GroupHandle::query`](crate::GroupHandle::query), which may come from a store without a replica. The
    /// default returns nothing.
    fn query(&self, query: &[u8]) -> Vec<u8> {
        let _ = query;
        Vec::new()
    }

    /// Serializes the whole state.
    fn snapshot(&self) -> Vec<u8>;

    /// Deserializes the output of [`snapshot`](Self::snapshot), from this store or from another one.
    ///
    /// # Errors
    /// The snapshot cannot be decoded. The replica then stops, or fails to open.
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>>;
}

/// The application's in-memory state, and the index of the last entry that it includes.
#[derive(Default)]
pub(super) struct Applied<S> {
    pub(super) index: LogIndex,
    pub(super) state: S,
}

/// The application's in-memory state, shared between the apply worker and readers.
pub(super) struct SharedState<S>(Mutex<Applied<S>>);

impl<S> SharedState<S> {
    /// Locks the state, and ignores mutex poisoning. That is safe: readers cannot modify the state, and a
    /// panic in `apply` leaves the applied index at zero, so no reader accepts the state.
    pub(super) fn lock(&self) -> MutexGuard<'_, Applied<S>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct MemoryMachine<S> {
    shared: Arc<SharedState<S>>,
    current: SnapshotFile,
    staged: SnapshotFile,
}

impl<S: MemoryState> MemoryMachine<S> {
    /// Loads the group's latest snapshot from `dir`, or starts from the default state.
    pub(super) fn open(dir: PathBuf, group: GroupId) -> Result<Self, StoreError> {
        let current = SnapshotFile::new(dir.clone(), group, "snapshot");
        let load = || match current.read()? {
            Some((index, snapshot)) => restore(index, &snapshot),
            None => Ok(Applied::default()),
        };
        let applied = load().map_err(|source| StoreError::Snapshot { path: current.path(), source })?;
        let shared = Arc::new(SharedState(Mutex::new(applied)));
        Ok(Self { shared, current, staged: SnapshotFile::new(dir, group, "staged") })
    }

    pub(super) fn state(&self) -> Arc<SharedState<S>> {
        Arc::clone(&self.shared)
    }
}

fn restore<S: MemoryState>(index: LogIndex, snapshot: &[u8]) -> io::Result<Applied<S>> {
    let state = S::restore(snapshot).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(Applied { index, state })
}

impl<S: MemoryState> StateMachine for MemoryMachine<S> {
    fn applied(&self) -> LogIndex {
        self.shared.lock().index
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let mut applied = self.shared.lock();
        // If `S::apply` panics, the index stays at zero, so no reader accepts the half-updated state.
        let before = std::mem::take(&mut applied.index);
        let reply = |entry: &Committed| match &entry.command {
            Some(command) => Bytes::from(applied.state.apply(command)),
            None => Bytes::new(),
        };
        let replies = batch.iter().map(reply).collect();
        applied.index = batch.last().map_or(before, |entry| entry.index);
        Ok(replies)
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        let (index, snapshot) = {
            let applied = self.shared.lock();
            (applied.index, applied.state.snapshot())
        };
        self.current.write(index, &snapshot).map_err(|error| self.current.error("write", error))?;
        Ok(index)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Chunks(self.shared.lock().state.snapshot().into())))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Staging { file: self.staged.clone(), index, snapshot: Vec::new() }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let staged = self.staged.read().map_err(|error| self.staged.error("read", error))?;
        let Some((_, snapshot)) = staged.filter(|(staged, _)| *staged == index) else {
            return Err(MachineError::new(format!("no snapshot at index {index} is staged")));
        };
        let applied = restore(index, &snapshot).map_err(|error| self.staged.error("decode", error))?;
        // Write a copy instead of renaming the staged file, which the transport may replace with a newer
        // snapshot at any time.
        self.current.write(index, &snapshot).map_err(|error| self.current.error("write", error))?;
        *self.shared.lock() = applied;
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.current.remove().map_err(|error| self.current.error("delete", error))?;
        *self.shared.lock() = Applied::default();
        Ok(())
    }
}

/// The unsent remainder of a snapshot.
struct Chunks(Bytes);

impl SnapshotReader for Chunks {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        let len = self.0.len().min(SNAPSHOT_CHUNK_BYTES_MAX);
        Ok((len > 0).then(|| self.0.split_to(len)))
    }
}

/// Buffers a received snapshot, and writes it to the staged file when it is complete.
struct Staging {
    file: SnapshotFile,
    index: LogIndex,
    snapshot: Vec<u8>,
}

impl SnapshotSink for Staging {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.snapshot.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        self.file.write(self.index, &self.snapshot)
    }
}
