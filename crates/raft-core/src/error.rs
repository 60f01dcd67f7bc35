//! Error types, one per kind of operation.

use crate::command_status::CommandStatus;
use crate::confchange::InvalidChange;
use crate::log_view::LogReadError;
use crate::status::ServerPhase;
use crate::types::{EntryId, LogIndex, ReplicaId, Term};

/// A replica cannot start from its stored state: the storage is damaged or belongs to another replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitError {
    /// The stored snapshot index, applied index and last log index contradict each other.
    #[error(
        "the stored indexes contradict each other: snapshot {snapshot}, applied {applied}, last {last}; expected \
         snapshot <= applied <= last; the log lost its end, rejoin this replica as a new learner"
    )]
    Indexes {
        /// The index of the snapshot's last entry, which precedes the log's first one.
        snapshot: LogIndex,
        /// The last applied entry.
        applied: LogIndex,
        /// The index of the log's last entry.
        last: LogIndex,
    },
    /// A log entry that the replica needs at startup cannot be read.
    #[error("the log cannot be read")]
    Read(#[from] LogReadError),
    /// The log has a gap or a decreasing term.
    #[error("entry {found} of term {term} was found in place of entry {expected}; the log is damaged")]
    Entries {
        /// The log index that should have come next in the stored log.
        expected: LogIndex,
        /// The index of the stored entry that was found in place of the expected one.
        found: LogIndex,
        /// The term of the stored entry that was found in place of the expected one.
        term: Term,
    },
    /// The log's last entry has a higher term than the stored hard state.
    #[error("the log ends in term {log}, after the stored term {stored}; the hard state is lost")]
    TermBehindLog {
        /// The term in the stored hard state.
        stored: Term,
        /// The term of the log's last entry.
        log: Term,
    },
}

/// A proposal was rejected; nothing was appended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader. Retry with the leader.
    #[error("this replica is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// The limit on uncommitted bytes is reached. Retry after some entries have committed.
    #[error("{bytes} bytes are already uncommitted; retry later")]
    Overloaded {
        /// The uncommitted bytes at the leader.
        bytes: u64,
    },
    /// A leader transfer is in progress. Retry with the new leader.
    #[error("leadership is being transferred to {to}; retry there")]
    Transferring {
        /// The replica to which leadership is being transferred.
        to: ReplicaId,
    },
    /// The proposal was conditional on the id of the last command in the log (`Proposal::prerequisite`), and
    /// that id did not match.
    #[error("the last command is {current}, not the prerequisite")]
    BadPrerequisite {
        /// The last command in the log.
        current: EntryId,
    },
    /// The storage failed; the replica must be restarted.
    #[error("this replica's storage failed; restart it")]
    Failed,
    /// The log has reached the maximum log index.
    #[error("the log is full")]
    LogFull,
}

impl ProposeError {
    /// The command status that corresponds to this error.
    #[must_use]
    pub fn status(&self) -> CommandStatus {
        match self {
            // Both errors map to `NotLeader`, because the caller can retry with the next leader.
            Self::NotLeader { .. } | Self::Transferring { .. } => CommandStatus::NotLeader,
            Self::Overloaded { .. } => CommandStatus::Overloaded,
            Self::BadPrerequisite { .. } => CommandStatus::BadPrerequisite,
            Self::Failed => CommandStatus::IoError,
            Self::LogFull => CommandStatus::Shutdown,
        }
    }
}

/// A configuration change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    /// The replica does not accept proposals now, for example because it is not the leader.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The previous configuration change is not committed yet. Retry later.
    #[error("the configuration at {index} is not committed yet; wait")]
    Pending {
        /// The log index of the pending configuration.
        index: LogIndex,
    },
    /// The leader has not yet committed an entry of its term, so a change could overlap an earlier one (the
    /// single-server membership bug found in 2015). Retry later.
    #[error("this leader has not committed an entry of its own term yet; wait")]
    NotReady,
    /// The change is invalid for the current configuration.
    #[error(transparent)]
    Invalid(#[from] InvalidChange),
    /// The reachable voters would not form a quorum of the new configuration.
    #[error("{reachable} of the {voters} new voters can be reached: the group would lose its quorum")]
    WouldLoseQuorum {
        /// The number of new voters that responded within the election timeout.
        reachable: usize,
        /// The number of voters in the new configuration.
        voters: usize,
    },
}

/// A request to add or remove a server was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerChangeError {
    /// The replica does not accept proposals now, for example because it is not the leader.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The server is already a voter.
    #[error("the server is present already")]
    AlreadyPresent,
    /// The server is not a member. The caller may treat this as a successful removal.
    #[error("the server is gone already")]
    AlreadyGone,
    /// The same server is already being added or removed, as requested. Wait for the outcome.
    #[error("in progress already: {phase}")]
    InProgress {
        /// The current phase of the server's addition or removal.
        phase: ServerPhase,
    },
    /// The opposite membership change for this server is already in the log and cannot be cancelled. Wait for
    /// its outcome.
    #[error("the opposite change is being committed; wait")]
    Committing,
    /// The change would remove the last voter, after which the group could never make progress.
    #[error("the last server cannot be removed")]
    LastVoter,
    /// The reachable voters would not form a quorum of the remaining voters.
    #[error("{reachable} of the {voters} voters left can be reached: the group would lose its quorum")]
    WouldLoseQuorum {
        /// The number of voters that would remain after the removal and that responded within the election
        /// timeout.
        reachable: usize,
        /// The number of voters that would remain after the removal.
        voters: usize,
    },
}

/// A change of the election timeout was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimerError {
    /// The replica does not accept proposals now, for example because it is not the leader.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The timeout is outside the allowed range.
    #[error("an election timer of {millis} ms is outside {min} to {max} ms")]
    OutOfRange {
        /// The requested election timeout, in milliseconds.
        millis: u64,
        /// The minimum election timeout, in milliseconds.
        min: u64,
        /// The maximum election timeout, in milliseconds.
        max: u64,
    },
    /// One change may at most double the timeout, or followers that still use the old value would depose the leader.
    #[error("the election timer may at most double per change: {current} to {millis} ms")]
    TooFast {
        /// The current election timeout, in milliseconds.
        current: u64,
        /// The requested election timeout, in milliseconds.
        millis: u64,
    },
    /// The previous change of the election timeout is not committed yet. Retry later.
    #[error("another change of the election timer is not committed yet; wait")]
    Pending,
}

/// A leader transfer was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica is not the leader. Retry with the leader.
    #[error("this replica is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// The target of the leader transfer is not a voter.
    #[error("{0} is not a voter of this group")]
    NotVoter(ReplicaId),
    /// The target has not responded for an election timeout. A transfer would block proposals until it timed out.
    #[error("{0} has not responded for an election timeout")]
    Silent(ReplicaId),
    /// No other voter is reachable to take over the leadership.
    #[error("no other voter can be reached")]
    Nobody,
    /// Another leader transfer is in progress.
    #[error("leadership is being transferred to {to} already")]
    InProgress {
        /// The target of the leader transfer that is already in progress.
        to: ReplicaId,
    },
    /// The storage failed; the replica must be restarted.
    #[error("this replica's storage failed; restart it")]
    Failed,
}

/// A message was rejected. The state is unchanged, except that the replica may have adopted the sender's term.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The message is addressed to another replica.
    #[error("the message is for {to}")]
    Misaddressed {
        /// The replica to which the message is addressed.
        to: ReplicaId,
    },
    /// The message names its receiver as its sender.
    #[error("the message claims to come from its receiver")]
    FromSelf,
    /// The sender is not a member of the group, and only members may send this message type.
    #[error("{from} is not a member of this group")]
    UnknownSender {
        /// The non-member that sent the message.
        from: ReplicaId,
    },
    /// A term or an index is so large that incrementing it could overflow, or another value is out of range.
    #[error("the message holds a term or an index out of range")]
    OutOfRange,
    /// The message has the invalid term 0.
    #[error("the message has term 0")]
    NoTerm,
    /// The entries of the received append are not contiguous.
    #[error("the entries have a gap: expected index {expected}, found {found}")]
    Gap {
        /// The log index that should have come next in the append.
        expected: LogIndex,
        /// The index of the entry that the append has in place of the expected one.
        found: LogIndex,
    },
    /// An entry's term is below its predecessor's or above the leader's.
    #[error("entry {index} has the impossible term {term}")]
    EntryTerm {
        /// The index of the received entry with the impossible term.
        index: LogIndex,
        /// The impossible term of the received entry.
        term: Term,
    },
    /// An incoming append holds only an index range (`Entries::Interval`). The sender's transport should have
    /// replaced it with the entries.
    #[error("the append refers to entries up to {last} but does not contain them")]
    Unread {
        /// The last index of the range of entries that the append refers to.
        last: LogIndex,
    },
    /// Two leaders in one term.
    #[error("{from} claims to lead term {term}, which {leader} leads")]
    TwoLeaders {
        /// The replica that claims to lead.
        from: ReplicaId,
        /// The term that has two leaders.
        term: Term,
        /// The replica that is already known to lead this term.
        leader: ReplicaId,
    },
    /// The leader's entry conflicts with a committed entry.
    #[error("entry {index} contradicts a committed entry")]
    ContradictsCommitted {
        /// The index at which the leader's entry conflicts with the committed one.
        index: LogIndex,
    },
    /// The message acknowledges an entry or a heartbeat round that was never sent.
    #[error("the message acknowledges an entry or heartbeat that was never sent")]
    NeverSent,
    /// The storage failed; the replica must be restarted.
    #[error("this replica's storage failed; restart it")]
    Failed,
}
