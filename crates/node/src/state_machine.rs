//! The seam between consensus and what it replicates.
//!
//! `sync` is apart from `apply` on purpose. A machine on disk need not sync for each write, because the log is
//! durable. A machine in memory answers 0 and keeps its log.

use bytes::Bytes;
use pontoon_raft_core::types::{EntryId, LogIndex, Term};
pub use pontoon_transport::snapshot_io::{SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReader, SnapshotSink};

/// One committed entry, in log order.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its position. The machine's applied index becomes this.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The command's id.
    pub id: EntryId,
    /// The command; `None` for entries that mean nothing to the machine (no-op, configuration), which only move the
    /// applied index.
    pub command: Option<Bytes>,
    /// Whether somebody on this store waits for the reply. If not, an empty one may be returned.
    pub wants_reply: bool,
}

/// The commands that a group accepts on a disk that is nearly full, up to 1 MiB in ten election timeouts.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub enum Admitted {
    /// None: the leader hands its leadership over, or rejects commands.
    #[default]
    None,
    /// Those that pass this test, if no other replica takes the leadership. It should pass commands that free space.
    Some(fn(&Bytes) -> bool),
    /// All, and the leader stays. For small groups that an operator needs in order to free space.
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

/// Takes the result of [`StateMachine::start_sync`].
pub type SyncDone = Box<dyn FnOnce(Result<LogIndex, MachineError>) + Send>;

/// A replicated state machine. One apply worker owns it; reads go past it, through handles of its own.
///
/// The log is durable before `apply` is called, so `apply` need not sync. After a crash the machine may come back at any
/// earlier applied index, as a whole: state and applied index change together. What was applied since is applied again
/// from the log, in the same order. `apply` must be deterministic: the same commands give the same state on every store.
pub trait StateMachine: Send + 'static {
    /// The last entry that the state contains; 0 for a new machine.
    fn applied(&self) -> LogIndex;

    /// Applies entries in order, atomically as one batch, and returns one reply per entry (empty where nobody waits).
    ///
    /// # Errors
    /// The machine is broken (its disk failed): the replica stops. A command that makes no sense is not an error here,
    /// but a reply that says so, the same on every store.
    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError>;

    /// The first half of [`apply`](Self::apply), for machines that share an engine and can write to it together. The worker prepares
    /// several of them, and then has each [`publish`](Self::publish); it calls nothing else of a machine in between. `None`, as without
    /// an implementation: nothing was done, and `apply` is called instead.
    ///
    /// # Errors
    /// As for `apply`.
    fn prepare(&mut self, batch: &[Committed]) -> Result<Option<Vec<Bytes>>, MachineError> {
        let _ = batch;
        Ok(None)
    }

    /// The second half: what was prepared is applied when this returns. Only then are its replies given out.
    ///
    /// # Errors
    /// As for `apply`.
    fn publish(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    /// Makes the state durable, as of now or a moment ago, and returns the index up to which it is; the log may then be compacted
    /// up to there. Machines that share a disk can share a sync.
    ///
    /// # Errors
    /// The disk refuses; the log is kept.
    fn sync(&mut self) -> Result<LogIndex, MachineError>;

    /// Starts a [`sync`](Self::sync), and passes its result to `done`, on any thread. The apply worker calls this one, so a
    /// machine whose sync is slow can implement it to keep applying meanwhile. `done` must have been called before a later
    /// [`give_up`](Self::give_up) returns.
    fn start_sync(&mut self, done: SyncDone) {
        done(self.sync());
    }

    /// The commands that the leader still accepts when its disk is nearly full. None by default.
    fn admitted_on_full_disk(&self) -> Admitted {
        Admitted::None
    }

    /// A consistent image of the state as of `applied()`; cheap to make, and read while later entries are applied.
    ///
    /// # Errors
    /// The machine is broken.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError>;

    /// Opens a staging place for an image as of `index`; an earlier staged image is thrown away.
    ///
    /// # Errors
    /// The disk refuses.
    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError>;

    /// Replaces the state by the finished staged image as of `index`, atomically and durably. Called after the log says
    /// that it begins there; also at start-up, if a crash came between the two.
    ///
    /// # Errors
    /// No finished image of that index is staged, or the disk refuses.
    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError>;

    /// Forgets the state, durably: it is damaged, or differs from that of the other replicas. `applied` is 0 afterwards. Then either an
    /// image is staged and activated, or all entries are applied from the first.
    ///
    /// # Errors
    /// The disk refuses, or the machine does not know how (so it is without an implementation): the replica stops.
    fn give_up(&mut self) -> Result<(), MachineError> {
        Err(MachineError::new(
            "its state is to be replaced, and it does not know how; wipe it and start again",
        ))
    }

    /// The state is behind what this replica has answered from: nobody should read it before everything up to `index` is applied.
    fn withhold(&mut self, index: LogIndex) {
        let _ = index;
    }
}

/// A state machine cannot go on.
#[derive(Debug, thiserror::Error)]
#[error("state machine: {what}")]
pub struct MachineError {
    /// What happened, and to which file or record.
    pub what: String,
    /// The cause, if there is one.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl MachineError {
    /// An error without a cause of its own.
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), source: None }
    }

    /// An error with its cause.
    pub fn with_source(
        what: impl Into<String>,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { what: what.into(), source: Some(source.into()) }
    }
}
