//! Adapts a [`MemoryState`] to [`StateMachine`]: tracks the applied index, and stores and transfers snapshots.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, LogIndex};
use tokio::sync::Notify;

use super::error::StoreError;
use super::snapshot_file::SnapshotFile;
use crate::state_machine::{Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine};

/// The capacity that is reserved for each reply of a batch.
const TYPICAL_REPLY_BYTES: usize = 128;

/// A snapshot that only frees the journal's oldest segments waits until the commands since the last one are this many times as large
/// as it, or have reached the maximum. Otherwise many busy groups would rewrite their whole states for each few segments.
const LOG_BYTES_PER_SNAPSHOT_BYTE: usize = 4;
const UNPAID_BYTES_MAX: usize = 16 << 20;

/// Replicated state that fits in memory, for [`StoreBuilder::manage`](crate::StoreBuilder::manage) and
/// [`Store::replicate`](crate::Store::replicate). A new group starts from `Default::default()`.
///
/// The store writes a snapshot to disk whenever the log has grown by
/// [`compact_after_entries`](crate::NodeConfig::compact_after_entries) or
/// [`compact_after_bytes`](crate::NodeConfig::compact_after_bytes), and then compacts the log. The group applies no
/// commands and answers no queries while a snapshot is written, so implement [`StateMachine`] for state of more than a
/// few dozen megabytes. Other groups are not delayed.
pub trait MemoryState: Default + Send + 'static {
    /// The highest version of commands that this build can apply; see
    /// [`Store::finalize_upgrade`](crate::Store::finalize_upgrade). Raise it with each new kind of command.
    const VERSION: u32 = 0;

    /// Bytes that the store appends to each command that [`check_command`](Self::check_command) has accepted.
    #[doc(hidden)]
    const CHECKED_SUFFIX: &'static [u8] = &[];

    /// Validates a command before it is proposed, and returns the [version](Self::VERSION) that introduced it. A managed
    /// store refuses the command until that version is finalized. The default accepts every command as version 0.
    ///
    /// # Errors
    /// The command is invalid. It is not proposed.
    fn check_command(command: &[u8]) -> Result<u32, Box<dyn std::error::Error + Send + Sync>> {
        let _ = command;
        Ok(0)
    }

    /// Applies a committed command and returns the reply for the caller that proposed it.
    ///
    /// Must be deterministic: no clock, randomness or I/O. Report an invalid command in the reply. A panic stops the
    /// replica, and does so again after a restart, because the command stays in the log.
    fn apply(&mut self, command: &[u8]) -> Vec<u8>;

    /// Like [`apply`](Self::apply), for a command that this build may not know. The store calls this method, whose
    /// default calls `apply`.
    ///
    /// # Errors
    /// This build cannot apply the command, although another one may. The replica stops and reports the error through
    /// [`Store::failed`](crate::Store::failed). It continues from this command when it is opened again.
    fn try_apply(&mut self, command: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        Ok(self.apply(command))
    }

    /// Like [`try_apply`](Self::try_apply), and appends the reply to `out`, which saves an allocation.
    #[doc(hidden)]
    fn apply_into(
        &mut self,
        command: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.try_apply(command).map(|reply| out.extend_from_slice(&reply))
    }

    /// Answers [`GroupHandle::query`](crate::GroupHandle::query), which may come from a store without a replica. The
    /// default returns nothing.
    fn query(&self, query: &[u8]) -> Vec<u8> {
        let _ = query;
        Vec::new()
    }

    /// Like [`query`](Self::query), for a query that this build may not know. The store calls this method, whose default
    /// calls `query`.
    ///
    /// # Errors
    /// This build cannot answer the query. The store asks the group's other replicas, and then returns
    /// [`ClusterError::UnknownQuery`](crate::ClusterError::UnknownQuery).
    fn try_query(&self, query: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        Ok(self.query(query))
    }

    /// Makes up a query from a random number, for a simulation.
    #[doc(hidden)]
    fn sample_query(seed: u64) -> Vec<u8> {
        let _ = seed;
        Vec::new()
    }

    /// Returns a hash of the state, like [`StateMachine::state_hash`]. The default, `None`, disables the comparison of
    /// replicas.
    fn state_hash(&self) -> Option<u64> {
        None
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
    /// Set when the state machine is dropped. The index then never advances again.
    pub(super) is_closed: bool,
}

/// The application's in-memory state, shared between the apply worker and readers.
///
/// Mutex poisoning is ignored. That is safe: readers cannot modify the state, and a panic in `apply` leaves the applied
/// index at zero, so no reader accepts the state.
pub(super) struct SharedState<S> {
    applied: Mutex<Applied<S>>,
    unlocked: Notify,
}

/// A lock on a [`SharedState`]. Fields drop in order, so waiting readers wake after the mutex is unlocked.
pub(super) struct Locked<'a, S> {
    pub(super) applied: MutexGuard<'a, Applied<S>>,
    _wake: WakeOnDrop<'a>,
}

struct WakeOnDrop<'a>(&'a Notify);

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<S> SharedState<S> {
    /// Locks the state. Blocks the thread.
    fn lock(&self) -> Locked<'_, S> {
        let applied = self.applied.lock().unwrap_or_else(PoisonError::into_inner);
        Locked { applied, _wake: WakeOnDrop(&self.unlocked) }
    }

    /// Locks the state without blocking the runtime's worker, because a snapshot may hold the lock for seconds. With an
    /// async mutex, a reader whose task is not polled would block the apply worker.
    pub(super) async fn read(&self) -> Locked<'_, S> {
        loop {
            let unlocked = self.unlocked.notified();
            if let Some(locked) = self.try_lock() {
                return locked;
            }
            unlocked.await;
        }
    }

    fn try_lock(&self) -> Option<Locked<'_, S>> {
        let applied = match self.applied.try_lock() {
            Ok(applied) => applied,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return None,
        };
        Some(Locked { applied, _wake: WakeOnDrop(&self.unlocked) })
    }
}

pub(super) struct MemoryMachine<S> {
    shared: Arc<SharedState<S>>,
    current: SnapshotFile,
    staged: SnapshotFile,
    /// The bytes of commands that must still be applied to pay for another snapshot like the last one.
    unpaid_bytes: usize,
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
        let shared = Arc::new(SharedState { applied: Mutex::new(applied), unlocked: Notify::new() });
        Ok(Self { shared, current, staged: SnapshotFile::new(dir, group, "staged"), unpaid_bytes: 0 })
    }

    pub(super) fn state(&self) -> Arc<SharedState<S>> {
        Arc::clone(&self.shared)
    }
}

impl<S> Drop for MemoryMachine<S> {
    fn drop(&mut self) {
        self.shared.lock().applied.is_closed = true;
    }
}

/// Deletes the snapshots of a replica whose log was destroyed.
pub(super) fn remove_snapshots(dir: &Path, group: GroupId) -> Result<(), StoreError> {
    ["staged", "snapshot"].into_iter().try_for_each(|extension| {
        let file = SnapshotFile::new(dir.to_owned(), group, extension);
        file.remove().map_err(|source| StoreError::Snapshot { path: file.path(), source })
    })
}

fn restore<S: MemoryState>(index: LogIndex, snapshot: &[u8]) -> io::Result<Applied<S>> {
    let state = S::restore(snapshot).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(Applied { index, state, is_closed: false })
}

impl<S: MemoryState> StateMachine for MemoryMachine<S> {
    fn applied(&self) -> LogIndex {
        self.shared.lock().applied.index
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let applied = &mut *self.shared.lock().applied;
        // If a command fails or panics, the index stays at zero, so no reader accepts the half-updated state.
        let before = std::mem::take(&mut applied.index);
        let (mut replies, mut lengths) =
            (Vec::with_capacity(batch.len() * TYPICAL_REPLY_BYTES), Vec::with_capacity(batch.len()));
        for entry in batch {
            let failed =
                |error| MachineError::with_source(format!("cannot apply entry {}", entry.index), error);
            let start = replies.len();
            if let Some(command) = &entry.command {
                applied.state.apply_into(command, &mut replies).map_err(failed)?;
                self.unpaid_bytes = self.unpaid_bytes.saturating_sub(command.len());
            }
            lengths.push(replies.len() - start);
        }
        applied.index = batch.last().map_or(before, |entry| entry.index);
        let mut replies = Bytes::from(replies);
        Ok(lengths.into_iter().map(|len| replies.split_to(len)).collect())
    }

    fn has_slow_snapshots(&self) -> bool {
        true
    }

    fn is_sync_premature(&self) -> bool {
        self.unpaid_bytes > 0
    }

    fn state_hash(&mut self) -> Result<Option<u64>, MachineError> {
        Ok(self.shared.lock().applied.state.state_hash())
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        let (index, snapshot) = {
            let applied = &self.shared.lock().applied;
            (applied.index, applied.state.snapshot())
        };
        self.current.write(index, &snapshot).map_err(|error| self.current.error("write", error))?;
        self.unpaid_bytes = snapshot.len().saturating_mul(LOG_BYTES_PER_SNAPSHOT_BYTE).min(UNPAID_BYTES_MAX);
        Ok(index)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Bytes::from(self.shared.lock().applied.state.snapshot())))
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
        *self.shared.lock().applied = applied;
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.current.remove().map_err(|error| self.current.error("delete", error))?;
        *self.shared.lock().applied = Applied::default();
        Ok(())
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
