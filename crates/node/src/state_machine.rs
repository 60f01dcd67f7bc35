//! The interface between consensus and the replicated state.
//!
//! `sync` is deliberately separate from `apply`. A state machine on disk need not sync each write, because the log is
//! durable. One that is only in memory returns index 0 from `sync`, and its log is never compacted.
//! [`MemoryState`](crate::MemoryState) is a simpler interface that includes snapshots.

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex, Term};
pub use pontoon_transport::snapshot_io::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink};

/// A committed entry.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The entry's index, which becomes the state machine's applied index. [Batched](crate::StateType::batched) commands share one.
    pub index: LogIndex,
    /// The entry's term.
    pub term: Term,
    /// The command's id.
    pub id: EntryId,
    /// The command, or `None` for a no-op or configuration entry, which only advances the applied index.
    pub command: Option<Bytes>,
    /// Whether a caller on this store waits for the reply. If not, the reply may be empty.
    pub wants_reply: bool,
}

/// The commands that a group still accepts when its leader's disk is nearly full. The leader accepts at most
/// 1 MiB of them per ten election timeouts.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub enum Admitted {
    /// No commands: the leader transfers leadership, or rejects them.
    #[default]
    None,
    /// A leader with a nearly full disk accepts the commands that satisfy this predicate, if no other replica
    /// takes over. The predicate should accept commands that free space.
    Some(fn(&Bytes) -> bool),
    /// A leader with a nearly full disk accepts all commands, and does not step down. Meant for small groups
    /// that must accept writes before an operator can free space.
    All,
}

impl Admitted {
    pub(crate) fn includes(self, command: &Bytes) -> bool {
        match self {
            Self::None => false,
            Self::Some(test) => test(command),
            Self::All => true,
        }
    }
}

/// The callback that receives the result of [`StateMachine::start_sync`].
pub type SyncDone = Box<dyn FnOnce(Result<LogIndex, MachineError>) + Send>;

/// A replicated state machine. One apply worker owns it, so the application reads the state through a separate,
/// shared handle.
///
/// The log is durable before `apply` is called, so `apply` need not sync. After a crash the state machine may resume
/// at any earlier applied index, provided that the state and the index changed atomically. Later entries are then
/// applied again, in the same order. `apply` must be deterministic: the same commands produce the same state on every
/// store.
pub trait StateMachine: Send + 'static {
    /// Returns the index of the last entry that the state includes, or 0 for a new state machine.
    fn applied(&self) -> LogIndex;

    /// Applies a batch of entries in order and atomically. Returns exactly one reply per entry, including entries
    /// without a command; any other count stops the replica.
    ///
    /// # Errors
    /// The state machine has failed, for example on an I/O error, and the replica stops. Report an invalid command in
    /// its reply instead, identically on every store.
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError>;

    /// The first phase of [`apply`](Self::apply), for state machines that share a storage engine and batch their
    /// writes. The worker prepares several state machines and then calls [`publish`](Self::publish) on each, with no
    /// other call in between. Returning `None`, the default, means that nothing was done, and the worker calls
    /// `apply` instead.
    ///
    /// # Errors
    /// As for `apply`.
    fn prepare(&mut self, batch: &[Committed]) -> Result<Option<Vec<Bytes>>, MachineError> {
        let _ = batch;
        Ok(None)
    }

    /// The second phase of applying a batch, after `prepare`: when it returns, the prepared entries are
    /// applied. The apply worker sends their replies only then.
    ///
    /// # Errors
    /// As for `apply`.
    fn publish(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    /// Whether applying `batch` will probably take more than a few milliseconds. The worker then calls
    /// [`apply`](Self::apply) on another thread, so that its other groups do not wait. It asks before every batch, so
    /// the estimate must be cheap. The default is `false`.
    fn is_long_running(&self, batch: &[Committed]) -> bool {
        let _ = batch;
        false
    }

    /// Whether [`start_sync`](Self::start_sync), [`snapshot`](Self::snapshot) or [`activate`](Self::activate) may take
    /// more than a few milliseconds. The worker then calls them on another thread, so that its other groups do not
    /// wait. The default is `false`; a managed store always uses another thread.
    fn has_slow_snapshots(&self) -> bool {
        false
    }

    /// Returns a hash of the state as of `applied()`, with which a managed store
    /// [compares replicas](crate::GroupHandle::compare_replicas). Equal states must have equal hashes on every store.
    /// The default, `None`, disables the comparison.
    ///
    /// # Errors
    /// The state cannot be read. The replica stops.
    fn state_hash(&mut self) -> Result<Option<u64>, MachineError> {
        Ok(None)
    }

    /// Makes the current state, or a recent one, durable, and returns its applied index. The log may then be
    /// compacted up to that index. State machines that share a disk can share a sync.
    ///
    /// # Errors
    /// The state cannot be written. The log is not compacted.
    fn sync(&mut self) -> Result<LogIndex, MachineError>;

    /// Starts a [`sync`](Self::sync), and passes its result to `done`, on any thread. The apply worker calls this
    /// method rather than `sync`, so a state machine with a slow sync can override it to keep applying meanwhile.
    /// `done` must have been called before a later [`give_up`](Self::give_up) returns.
    fn start_sync(&mut self, done: SyncDone) {
        done(self.sync());
    }

    /// The commands that the leader still accepts when its disk is nearly full. None by default.
    fn admitted_on_full_disk(&self) -> Admitted {
        Admitted::None
    }

    /// Returns a consistent snapshot of the state as of `applied()`. It should be cheap to create, and is read while
    /// later entries are applied.
    ///
    /// # Errors
    /// The state machine has failed.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError>;

    /// Opens a staging area for a received snapshot as of `index`. May discard an earlier staged snapshot.
    ///
    /// # Errors
    /// The staging area cannot be created.
    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError>;

    /// Atomically and durably replaces the state with the staged snapshot as of `index`. Called after the log has
    /// been reset to that index, and again at start-up if the store crashed between the two steps.
    ///
    /// # Errors
    /// No complete snapshot of that index is staged, or the state cannot be written.
    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError>;

    /// Durably discards the state, because it is corrupt or differs from the other replicas. `applied` returns 0
    /// afterwards. The node then either stages and activates a snapshot, or applies the log from its first entry.
    ///
    /// # Errors
    /// The state cannot be discarded, which is the default. The replica stops.
    fn give_up(&mut self) -> Result<(), MachineError> {
        Err(MachineError::new(
            "the state must be replaced, but `give_up` is not implemented; delete the state and restart",
        ))
    }

    /// Signals that the state is older than one that this replica has already served. The state machine should block
    /// reads until it has applied `index`.
    fn withhold(&mut self, index: LogIndex) {
        let _ = index;
    }

    /// Returns the state machine's interface for applying small batches on a shard, if it has one.
    #[doc(hidden)]
    fn non_blocking(&mut self) -> Option<&mut dyn NonBlocking> {
        None
    }

    /// Returns an applied index that is durable already. If that is recent enough, the node asks for no sync.
    #[doc(hidden)]
    fn durable_index(&mut self) -> LogIndex {
        LogIndex::ZERO
    }

    /// Whether a sync would now write much more than the log that it frees. The node then keeps the log's oldest entries for longer,
    /// but still syncs when the log has grown by its limits.
    #[doc(hidden)]
    fn is_sync_premature(&self) -> bool {
        false
    }

    /// Returns the files that the node scrubs for the meta group's state machine.
    #[doc(hidden)]
    fn checkpoint_files(&self) -> Option<std::sync::Arc<dyn CheckpointFiles>> {
        None
    }
}

/// Variants of the two phases of applying that give up instead of waiting for a disk or for a slow thread. A shard calls
/// them, so each must return within tens of microseconds.
#[doc(hidden)]
pub trait NonBlocking {
    /// Like [`StateMachine::prepare`]. `None` means that nothing has changed, and the apply worker gets the batch.
    fn try_prepare(&mut self, batch: &[Committed]) -> Option<Vec<Bytes>>;

    /// Tries to write a prepared batch. Returns whether [`StateMachine::publish`] will now return without blocking.
    fn try_write(&mut self) -> bool;
}

/// The files of an in-memory state machine, which each [`StateMachine::sync`] writes again and thereby repairs.
#[doc(hidden)]
pub trait CheckpointFiles: std::fmt::Debug + Send + Sync {
    /// Verifies the files on disk and records any damage. Returns the bytes read.
    fn scrub(&self) -> u64;
    /// Returns each damaged file with a description.
    fn damage(&self) -> Vec<(String, String)>;
    /// Returns the number of times that a file was found damaged.
    fn damage_found(&self) -> u64;
    /// Returns whether the state has changes that the files lack.
    fn are_behind(&self) -> bool {
        false
    }
    /// Writes those changes. Blocks on the disk. A failure is only logged, because the log has them too.
    fn catch_up(&self) {}
}

/// A state machine has failed.
#[derive(Debug, thiserror::Error)]
#[error("state machine: {what}")]
pub struct MachineError {
    /// A description of the failure, including the file or record.
    pub what: String,
    /// The underlying error, if any.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl MachineError {
    /// Creates an error without a source.
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), source: None }
    }

    /// Creates an error with a source.
    pub fn with_source(
        what: impl Into<String>,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { what: what.into(), source: Some(source.into()) }
    }

    /// Creates the error of a query that this build cannot answer, although another one may. A managed store then asks the
    /// group's other replicas, and finally returns [`ClusterError::UnknownQuery`](crate::ClusterError::UnknownQuery).
    pub fn unknown_query(what: impl Into<String>) -> Self {
        Self::with_source(what, UnknownQuery)
    }

    pub(crate) fn is_unknown_query(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is::<UnknownQuery>())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("this build does not know the query")]
struct UnknownQuery;
