//! Errors of [`Node`](crate::Node).

use std::sync::Arc;

use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use pontoon_raft_core::{CommandStatus, ServerChangeError, TimerError, TransferError};
use pontoon_transport::ProposalOutcome;

use crate::lineage::LineageError;

/// The reason why a store or a replica no longer accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The store is being shut down.
    #[error("it is stopping")]
    Stopping,
    /// The replica was closed, because the group was deleted or has moved.
    #[error("the group was closed")]
    Closed,
    /// A write or a sync of the Raft log failed. The store acknowledges nothing until it is restarted.
    #[error("its disk has failed")]
    DiskFailed,
    /// The group's state machine failed. This replica applies nothing until a restart.
    #[error("its state machine has failed")]
    MachineFailed,
    /// The command was forwarded, and the leader's store has stopped accepting commands.
    #[error("the leader's store refuses commands")]
    LeaderRefuses,
    /// The operating system's random number generator failed, so no unique id can be generated.
    #[error("its random number generator has failed")]
    NoRandomNumbers,
}

/// A problem of one replica, which the other groups on its store do not have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaProblem {
    /// The group's leader has removed this replica.
    #[error("this replica was removed from its group; send requests to a store that has one")]
    Removed,
    /// This replica and another voter were created with different initial voters, so they ignore each other.
    #[error(
        "this replica was created with the voters {}, but the one on store {} with {}, so they refuse each other; \
         restart the store that is wrong with the member list of the others, or let it join the group",
        list(own),
        peer.0,
        list(theirs)
    )]
    #[non_exhaustive]
    InitialVotersDiffer {
        /// The initial voters of this replica.
        own: Vec<ReplicaId>,
        /// The store of the other replica.
        peer: StoreId,
        /// The initial voters of the other replica.
        theirs: Vec<ReplicaId>,
    },
    /// The state machine has returned an error or panicked. The replica applies nothing until it is opened again.
    #[error("its state machine has failed or panicked")]
    MachineFailed,
}

/// Formats replicas as their store ids, each followed by the replica number unless that is 1.
fn list(replicas: &[ReplicaId]) -> String {
    let format = |id: &ReplicaId| match id.number {
        1 => id.store.0.to_string(),
        number => format!("{}/{number}", id.store.0),
    };
    format!("[{}]", replicas.iter().map(format).collect::<Vec<_>>().join(", "))
}

impl ReplicaProblem {
    /// Returns the error for a proposal that this problem has kept from any leader.
    pub(crate) fn to_propose_error(&self, group: GroupId) -> ProposeError {
        match self {
            Self::Removed => ProposeError::NoReplica { group },
            Self::InitialVotersDiffer { .. } => {
                ProposeError::NoSpace { what: format!("group {group}: {self}").into() }
            }
            Self::MachineFailed => ProposeError::Stopped { reason: StopReason::MachineFailed },
        }
    }
}

/// Formats an error with its sources.
pub(crate) fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// A proposal returned no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This store hosts no replica of the group, or its replica was removed.
    #[error("group {group} has no replica on this store")]
    NoReplica {
        /// The group.
        group: GroupId,
    },
    /// A queue or budget is full, and nothing was proposed. Retry after a back-off.
    #[error("too many requests: {what} is full; nothing was written, try again later")]
    Overloaded {
        /// The limit that was reached.
        what: &'static str,
    },
    /// The command was rejected, and a retry fails until the cause is removed. The leader's disk is full and no other
    /// store took over, the command does not fit in one transport message, or the replica has no quorum because
    /// [initial voters differ](ReplicaProblem::InitialVotersDiffer).
    #[error("{what}")]
    NoSpace {
        /// The violated limit and the remedy.
        what: Arc<str>,
    },
    /// The command was not applied and never will be: it never reached a leader, or its entry was overwritten.
    #[error("not executed: the leader changed; try again")]
    Dropped,
    /// No leader was found before the timeout; nothing was proposed.
    #[error("no leader before the timeout; nothing was written")]
    NoLeader,
    /// The outcome is unknown: the command may still be applied.
    #[error("timed out; the outcome is unknown")]
    TimedOut,
    /// The store or the replica no longer accepts requests. The command may still be applied if it reached a leader.
    #[error("this store has stopped taking requests: {reason}")]
    Stopped {
        /// The cause.
        reason: StopReason,
    },
    /// The request must be sent to the leader, which is on another store.
    #[error("not the leader")]
    NotLeader {
        /// The leader's store, if known.
        leader: Option<StoreId>,
    },
}

impl ProposeError {
    /// Returns the corresponding command status. [`CommandStatus::executed`] tells whether the command may still be
    /// applied.
    pub fn status(&self) -> CommandStatus {
        match self {
            Self::NoReplica { .. } | Self::NoLeader | Self::NotLeader { .. } => CommandStatus::NotLeader,
            Self::Overloaded { .. } | Self::NoSpace { .. } => CommandStatus::Overloaded,
            Self::Dropped => CommandStatus::LostLeadership,
            Self::TimedOut => CommandStatus::TimedOut,
            Self::Stopped { reason: StopReason::DiskFailed | StopReason::MachineFailed } => {
                CommandStatus::IoError
            }
            Self::Stopped { .. } => CommandStatus::Shutdown,
        }
    }
}

impl ProposeIfError {
    /// Converts a rejection by the leader's store into the caller's error.
    pub(crate) fn refused(outcome: ProposalOutcome) -> Self {
        Self::Propose(match outcome {
            ProposalOutcome::BadPrerequisite => return Self::BadPrerequisite,
            ProposalOutcome::NoSpace { what } => ProposeError::NoSpace { what: what.into() },
            ProposalOutcome::Overloaded => {
                ProposeError::Overloaded { what: "the leader's budget of uncommitted bytes" }
            }
            ProposalOutcome::Failed { .. } => ProposeError::Stopped { reason: StopReason::LeaderRefuses },
            // The remaining outcomes are not final rejections. Map each to the error that the caller would
            // get if it stopped waiting now.
            ProposalOutcome::NotLeader { .. } | ProposalOutcome::NotSent => ProposeError::NoLeader,
            ProposalOutcome::Accepted { .. } | ProposalOutcome::InProgress => ProposeError::TimedOut,
        })
    }
}

/// [`Node::propose_if`](crate::Node::propose_if) returned no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeIfError {
    /// The log has a command after the prerequisite. Nothing was proposed.
    #[error(
        "the group has a command after the prerequisite; read the state again, and retry if the command still applies"
    )]
    BadPrerequisite,
    /// The node rejected the command for another reason, or does not know its outcome.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// A linearizable read cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This store hosts no replica of the group.
    #[error("group {group} has no replica on this store")]
    NoReplica {
        /// The group.
        group: GroupId,
    },
    /// Too many reads are in flight.
    #[error("too many requests: {what} is full; try again later")]
    Overloaded {
        /// The limit that was reached.
        what: &'static str,
    },
    /// The read timed out before a quorum confirmed the leader.
    #[error("no leader confirmed the read before the timeout")]
    TimedOut,
    /// The store or the replica no longer accepts requests.
    #[error("this store has stopped taking requests: {reason}")]
    Stopped {
        /// The cause.
        reason: StopReason,
    },
}

/// A membership change was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeMembersError {
    /// This store hosts no replica of the group, so it does not lead it.
    #[error("group {group} has no replica on this store")]
    NoReplica {
        /// The group.
        group: GroupId,
    },
    /// The Raft core rejected the change.
    #[error(transparent)]
    Refused(#[from] ServerChangeError),
}

/// An administrative request to a group was rejected, for example by
/// [`Node::try_transfer_leadership`](crate::Node::try_transfer_leadership). Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    /// This store hosts no replica of the group.
    #[error("group {group} has no replica on this store")]
    NoReplica {
        /// The group.
        group: GroupId,
    },
    /// The store is shutting down.
    #[error("this store is stopping")]
    Stopping,
    /// The target of a leader transfer hosts no replica of the group.
    #[error("store {store} has no replica of group {group}")]
    TargetHasNoReplica {
        /// The group.
        group: GroupId,
        /// The store that was to take over the leadership.
        store: StoreId,
    },
    /// The target of a leader transfer lags behind. Retry when it has caught up.
    #[error("store {store} lacks {entries} entries of group {group}: it can lead when it has caught up")]
    TargetLags {
        /// The group.
        group: GroupId,
        /// The store that was to take over the leadership.
        store: StoreId,
        /// The number of entries that the leader has not sent to the transfer's target yet.
        entries: u64,
    },
    /// The target of a leader transfer stepped down earlier because a partial partition cut it off from some
    /// voters.
    #[error("the target could not reach all voters when it last led group {group}")]
    PartlyPartitioned {
        /// The group.
        group: GroupId,
    },
    /// This store's disk does not complete writes.
    #[error("the disk of this store hangs, so it cannot lead group {group} now; try another store")]
    DiskStalled {
        /// The group.
        group: GroupId,
    },
    /// The replica is fetching its state from the leader.
    #[error("this store is fetching the state of group {group} and cannot lead it now; try another store")]
    StateLost {
        /// The group.
        group: GroupId,
    },
    /// The replica's state cannot be discarded and fetched again, because no other replica has a copy.
    #[error("group {group} has no other replica to fetch the state from")]
    OnlyReplica {
        /// The group.
        group: GroupId,
    },
    /// The Raft core rejected the leader transfer.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The Raft core rejected the new election timeout.
    #[error(transparent)]
    ElectionTimer(#[from] TimerError),
}

/// A node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// One of the node's threads cannot be spawned.
    #[error("cannot start a thread")]
    Thread(#[from] std::io::Error),
    /// The store cannot write its start counter, or its data directory is fenced (permanently rejected by the
    /// cluster).
    #[error(transparent)]
    Lineage(#[from] LineageError),
}

/// A replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenGroupError {
    /// The store is not in the group's initial configuration.
    #[error("store {store} is not a member of group {group}")]
    NotAMember {
        /// The group.
        group: GroupId,
        /// This store.
        store: StoreId,
    },
    /// This replica, or one with a higher number, was destroyed on this store. Replica numbers are never reused.
    #[error("group {group}: its replica {replica} was destroyed on this store and cannot be reopened")]
    Destroyed {
        /// The group.
        group: GroupId,
        /// The replica that cannot be opened.
        replica: ReplicaId,
    },
    /// The state machine has state, but the log store does not have the group.
    #[error(
        "group {group} has state up to entry {applied} but no log: the log directory was lost or replaced; \
         keep this data directory, which may hold the only copy of some data, and replace the store"
    )]
    LogLost {
        /// The group.
        group: GroupId,
        /// The state machine's applied index.
        applied: pontoon_raft_core::types::LogIndex,
    },
    /// The state machine's applied index is outside the log.
    #[error(
        "group {group}: its state is at entry {applied}, its log holds {first} to {last}; they do not belong together; \
         keep this data directory, which may hold the only copy of some data, and replace the store"
    )]
    Disagree {
        /// The group.
        group: GroupId,
        /// The state machine's applied index.
        applied: pontoon_raft_core::types::LogIndex,
        /// The log's first index.
        first: pontoon_raft_core::types::LogIndex,
        /// The log's last index.
        last: pontoon_raft_core::types::LogIndex,
    },
    /// The log cannot be read.
    #[error("group {group}: cannot read its log")]
    Log {
        /// The group.
        group: GroupId,
        /// The cause.
        #[source]
        source: pontoon_raft_core::log_view::LogReadError,
    },
    /// The state machine cannot be used.
    #[error("group {group}: its state machine cannot be opened")]
    Machine {
        /// The group.
        group: GroupId,
        /// The cause.
        #[source]
        source: crate::state_machine::MachineError,
    },
    /// The Raft core rejected the state recovered from the log.
    #[error("group {group}: {reason}")]
    Core {
        /// The group.
        group: GroupId,
        /// The core's error message.
        reason: String,
    },
    /// The log record that creates the replica could not be written.
    #[error("group {group}: cannot write its first record; the log store has failed")]
    NotWritten {
        /// The group.
        group: GroupId,
    },
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::LogIndex;
    use pontoon_raft_core::{Attempt, AttemptOutcome, Term};

    use super::*;

    /// For each response that a leader's store can give to a forwarded command, checks the command status,
    /// the retry state and the caller's error. The error may say "not executed" only if the status proves it.
    #[test]
    fn each_response_of_the_leader_maps_to_a_consistent_status() {
        let leader = None;
        let at = || ProposalOutcome::Accepted { index: LogIndex(1), term: Term(3) };
        let outcomes = [
            (at(), CommandStatus::InProgress, AttemptOutcome::Wait),
            (ProposalOutcome::InProgress, CommandStatus::InProgress, AttemptOutcome::Wait),
            (ProposalOutcome::NotLeader { leader }, CommandStatus::NotLeader, AttemptOutcome::HandOn),
            (ProposalOutcome::NotSent, CommandStatus::NotLeader, AttemptOutcome::HandOn),
            (
                ProposalOutcome::Overloaded,
                CommandStatus::Overloaded,
                AttemptOutcome::End(CommandStatus::Overloaded),
            ),
            (
                ProposalOutcome::NoSpace { what: "full".into() },
                CommandStatus::Overloaded,
                AttemptOutcome::End(CommandStatus::Overloaded),
            ),
            (
                ProposalOutcome::Failed { reason: "gone".into() },
                CommandStatus::Shutdown,
                AttemptOutcome::End(CommandStatus::Shutdown),
            ),
        ];
        for (outcome, status, heard) in outcomes {
            assert_eq!(outcome.status(), status, "{outcome:?}");
            let mut attempt = Attempt::default();
            attempt.forwarded(Term(3));
            assert_eq!(attempt.on_response(Term(3), status), heard, "{outcome:?}");
            let ProposeIfError::Propose(told) = ProposeIfError::refused(outcome) else { panic!("{status}") };
            let told = told.status();
            if let AttemptOutcome::End(status) = heard {
                assert_eq!(told, status);
            }
        }
    }

    #[test]
    fn only_certain_outcomes_are_reported_as_not_executed() {
        let errors = [
            (ProposeError::NoReplica { group: GroupId(1) }, Some(false)),
            (ProposeError::Overloaded { what: "a queue" }, Some(false)),
            (ProposeError::NoSpace { what: "full".into() }, Some(false)),
            (ProposeError::Dropped, Some(false)),
            (ProposeError::NoLeader, Some(false)),
            (ProposeError::NotLeader { leader: None }, Some(false)),
            (ProposeError::TimedOut, None),
            (ProposeError::Stopped { reason: StopReason::Stopping }, None),
            (ProposeError::Stopped { reason: StopReason::DiskFailed }, None),
        ];
        for (error, executed) in errors {
            assert_eq!(error.status().executed(), executed, "{error}");
        }
        let status = |reason| ProposeError::Stopped { reason }.status();
        assert_eq!(status(StopReason::DiskFailed), CommandStatus::IoError);
        assert_eq!(status(StopReason::MachineFailed), CommandStatus::IoError);
        assert_eq!(status(StopReason::Stopping), CommandStatus::Shutdown);
    }
}
