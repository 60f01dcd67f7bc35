//! Errors of [`Store`](crate::Store) and its handles.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

use crate::error::{OpenGroupError, ProposeError, ProposeIfError, ReplicaProblem, StartError};
use crate::lineage::LineageError;

/// A store cannot start, open a group or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The member list does not contain this store.
    #[error("store {store} is not in the member list; add it with its peer address")]
    NotAMember {
        /// This store.
        store: StoreId,
    },
    /// An entry of the member list is invalid.
    #[error("invalid member {store} at {address:?}: {problem}")]
    InvalidMember {
        /// The entry's id.
        store: StoreId,
        /// The entry's address.
        address: String,
        /// The rule that the entry violates.
        problem: &'static str,
    },
    /// A setting of the [`StoreBuilder`](crate::StoreBuilder) is out of range.
    #[error("invalid configuration: {problem}")]
    InvalidConfig {
        /// The field and its range.
        problem: &'static str,
    },
    /// Peer traffic would leave this machine without TLS.
    #[error(
        "{address} is not a loopback address, and peer traffic would be unauthenticated; call `StoreBuilder::tls`, or \
         `StoreBuilder::allow_plaintext` on a trusted network"
    )]
    Plaintext {
        /// A member's address, or that of the listener.
        address: String,
    },
    /// A certificate or key file cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Tls(#[from] pontoon_tls::TlsError),
    /// The peer listener cannot be bound.
    #[error(
        "cannot listen on {address}: {source}; free the port, or pass a socket to `StoreBuilder::listener`"
    )]
    Listen {
        /// This store's peer address.
        address: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The data directory cannot be created.
    #[error("cannot create {}: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The log cannot be opened: it is locked, corrupt or inaccessible.
    #[error(transparent)]
    Log(#[from] pontoon_storage::OpenError),
    /// The data directory belongs to another store or cluster, or its header cannot be written.
    #[error(transparent)]
    Header(#[from] pontoon_storage::InitializeError),
    /// The node cannot start its threads, or cannot record this start in its data directory.
    #[error(transparent)]
    Start(StartError),
    /// This store already has the group open.
    #[error("group {group} is already open on this store; clone its handle instead of opening it again")]
    AlreadyOpen {
        /// The group.
        group: GroupId,
    },
    /// The group's log and state machine cannot be opened together.
    #[error(transparent)]
    OpenGroup(#[from] OpenGroupError),
    /// A group's snapshot file cannot be read or decoded.
    #[error(
        "cannot load the snapshot {}: {source}; if it is corrupt and the group has other replicas, delete it, and this \
         replica fetches the state from the leader",
        path.display()
    )]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The cluster has permanently rejected this data directory: it was wiped, is a copy, or its store was removed.
    #[error(
        "the cluster has permanently rejected this data directory: {reason}; replace the store with one that has a new id"
    )]
    Fenced {
        /// The reason that the peer gave.
        reason: String,
    },
    /// This store was removed from its managed cluster, and its data directory can be deleted.
    #[error("this store was removed from its cluster; its data directory can be deleted")]
    Removed,
    /// The call does not fit the way in which the cluster is managed; see
    /// [`StoreBuilder::manage`](crate::StoreBuilder::manage).
    #[error("{problem}")]
    Management {
        /// The mismatch and its remedy.
        problem: &'static str,
    },
    /// The cluster has refused to admit this store, or the data directory belongs to another cluster.
    #[error("this store cannot join: {reason}")]
    Join {
        /// The cause and its remedy.
        reason: String,
    },
    /// A [`Recovery`](crate::Recovery) cannot be planned or applied.
    #[error("cannot recover: {reason}")]
    Recovery {
        /// The cause and its remedy.
        reason: String,
    },
    /// A state machine has failed, has panicked, or cannot be opened. The store's other groups keep running.
    #[error("the replica of group {group} has stopped: {reason}; fix the cause and restart the process")]
    ReplicaFailed {
        /// The group.
        group: GroupId,
        /// A description of the failure.
        reason: String,
    },
    /// The log or one of the node's threads has failed.
    #[error("the store has failed: {reason}; restart the process")]
    Failed {
        /// A description of the first failure of the log or of a thread.
        reason: String,
    },
}

impl From<StartError> for StoreError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Lineage(LineageError::Fenced { reason, .. }) => Self::Fenced { reason },
            other => Self::Start(other),
        }
    }
}

impl From<LineageError> for StoreError {
    fn from(error: LineageError) -> Self {
        StartError::from(error).into()
    }
}

/// [`Replica::propose`](crate::Replica::propose) returned no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// The command exceeds [`COMMAND_BYTES_MAX`](crate::COMMAND_BYTES_MAX). Nothing was proposed.
    #[error("the command has {bytes} bytes, and the limit is {max}; split it into smaller commands")]
    TooLarge {
        /// The command's size.
        bytes: usize,
        /// The maximum size of a command, in bytes.
        max: usize,
    },
    /// [`MemoryState::check_command`](crate::MemoryState::check_command) rejected the command. Nothing was proposed.
    #[error("invalid command: {reason}")]
    Invalid {
        /// The error of the check.
        reason: String,
    },
    /// The replica was removed from its group, or has no quorum because initial voters differ. Nothing was proposed.
    #[error(transparent)]
    Replica(ReplicaProblem),
    /// The log has a command after the [prerequisite](crate::Replica::propose_if). Nothing was proposed.
    #[error("{}", ProposeIfError::BadPrerequisite)]
    BadPrerequisite,
    /// The node rejected the command, or does not know its outcome.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

impl CommandError {
    /// Returns whether the command may have been applied, or may still be. If not, a retry cannot apply it twice.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        match self {
            Self::TooLarge { .. } | Self::Invalid { .. } | Self::Replica(_) | Self::BadPrerequisite => false,
            Self::Propose(error) => error.status().executed().is_none(),
        }
    }
}

/// A request to a managed cluster has failed: a change of its stores or groups, a command or a query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The store was not started with [`StoreBuilder::manage`](crate::StoreBuilder::manage).
    #[error("this store does not manage its cluster; start it with `StoreBuilder::manage`")]
    NotManaged,
    /// The group does not exist, or was deleted.
    #[error("there is no group {name:?}")]
    NoSuchGroup {
        /// The group's name.
        name: String,
    },
    /// The request was rejected, and a retry fails until the cause is removed.
    #[error("{reason}")]
    Refused {
        /// The cause and its remedy.
        reason: String,
    },
    /// All retries have failed, the call has timed out, or the store has stopped.
    #[error("unavailable: {reason}")]
    Unavailable {
        /// The error of the last attempt.
        reason: String,
        /// Whether an attempt may have taken effect, or may still do so.
        outcome_is_unknown: bool,
    },
    /// The command was not applied again, because its request id has been used. The first reply is no longer known: it
    /// exceeded [`remembered_reply_bytes`](crate::StoreBuilder::remembered_reply_bytes), the replica has restarted since, or the
    /// client has sent a later command.
    #[error("the command was not applied again, and its first reply is no longer known")]
    ReplyLost,
    /// The command was not applied now, because the group may have evicted the record of an earlier attempt. Such an attempt may
    /// have been applied, and no further retry can tell.
    #[error(
        "the command was rejected, because the group may have forgotten its client; read the state to learn whether an \
         earlier attempt was applied, and send new commands with a new client id"
    )]
    SessionExpired,
    /// The group has applied a command after the [prerequisite](crate::GroupHandle::propose_if). This one was not applied.
    #[error("{}", ProposeIfError::BadPrerequisite)]
    BadPrerequisite,
    /// The command is newer than its group's version. Nothing was proposed.
    #[error(
        "the command needs version {required}, and the group has version {current}; upgrade all stores, then call \
         `Store::finalize_upgrade`"
    )]
    VersionTooLow {
        /// The command's version.
        required: u32,
        /// The group's version.
        current: u32,
    },
    /// No replica that is up can answer the query, usually because their builds are older than the caller's.
    #[error("no running replica of the group knows the query: {reason}; upgrade the group's stores")]
    UnknownQuery {
        /// The error of one replica's [`try_query`](crate::MemoryState::try_query).
        reason: String,
    },
    /// The replicas of a group have applied the same entries, but their states differ.
    #[error(
        "the replicas differ at entry {index}, with the hashes {}; make `apply` deterministic",
        list(hashes)
    )]
    Diverged {
        /// The last entry that the compared states include.
        index: LogIndex,
        /// The hash of each compared store's state.
        hashes: BTreeMap<StoreId, u64>,
    },
    /// A typed reply cannot be decoded, because the replica has other types than the caller.
    #[error("cannot decode the reply: {reason}; check that all stores use the same command and reply types")]
    InvalidReply {
        /// The decoder's error.
        reason: String,
    },
}

fn list(hashes: &BTreeMap<StoreId, u64>) -> String {
    Vec::from_iter(hashes.iter().map(|(store, hash)| format!("{hash:016x} on store {}", store.0))).join(", ")
}

impl ClusterError {
    pub(super) fn refused(reason: impl Into<String>) -> Self {
        Self::Refused { reason: reason.into() }
    }

    /// Creates the error of an attempt that had no effect and can be retried.
    pub(super) fn unavailable(reason: &impl ToString) -> Self {
        Self::Unavailable { reason: reason.to_string(), outcome_is_unknown: false }
    }
}

impl From<ProposeError> for ClusterError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoSpace { what } => Self::refused(&*what),
            _ => Self::Unavailable {
                reason: error.to_string(),
                outcome_is_unknown: error.status().executed().is_none(),
            },
        }
    }
}
