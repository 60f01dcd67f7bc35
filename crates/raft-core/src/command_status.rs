//! The status of a command, shared by every component that reports one. All statuses but `Overloaded` follow
//! Open vSwitch's ovsdb. A *host* is the application that embeds one replica's Raft core.
//!
//! | reported by | through |
//! |---|---|
//! | the leader's core, on a proposal | [`ProposeError::status`](crate::ProposeError::status) |
//! | a core whose log held the command | [`Dropped`](crate::Dropped) |
//! | the leader's host, to the forwarding host | [`Verdict::status`](crate::relay::Verdict::status) |
//! | the caller's host | [`Attempt::on_response`](crate::Attempt::on_response), [`Attempt::timeout_status`](crate::Attempt::timeout_status) |
//!
//! A command ends with [`Success`](CommandStatus::Success) when an entry with its id is applied; a leader
//! change alone never ends it. [`Attempt::on_response`](crate::Attempt::on_response) interprets another host's response
//! for a waiting caller. ovsdb reports "lost leadership" for an expired command that was *probably* not
//! replicated. This crate reports a timeout in that case, because the outcome is unknown, and reports "lost
//! leadership" only with proof.

use std::fmt;

/// The status of a command.
///
/// ```
/// use pontoon_raft_core::{CommandStatus, EntryId, ProposeError};
///
/// let status = ProposeError::BadPrerequisite { current: EntryId(7) }.status();
/// assert_eq!(status.to_string(), "bad prerequisite");
/// assert_eq!(status.executed(), Some(false)); // It may be asked again, with another prerequisite.
/// assert_eq!(CommandStatus::TimedOut.executed(), None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CommandStatus {
    /// The command is queued, or appended but not yet committed.
    InProgress,
    /// The command was committed and executed.
    Success,
    /// No leader accepted the command, so it is in no log. Retry with the leader, or wait for one.
    NotLeader,
    /// The proposal was conditional on the id of the last command in the log (its prerequisite), and that id
    /// did not match. The command was not appended.
    BadPrerequisite,
    /// The leader that appended the command was deposed, and another entry is committed at its index.
    LostLeadership,
    /// The store is shutting down, or permanently rejects commands. The command may still be executed if a
    /// leader had already accepted it.
    Shutdown,
    /// The store's storage failed. The command may still be executed.
    IoError,
    /// No response arrived in time. The command may still be executed.
    TimedOut,
    /// Backpressure: the leader has too much uncommitted data. The command was not appended.
    Overloaded,
}

impl CommandStatus {
    /// All command statuses.
    pub const ALL: [Self; 9] = [
        Self::InProgress,
        Self::Success,
        Self::NotLeader,
        Self::BadPrerequisite,
        Self::LostLeadership,
        Self::Shutdown,
        Self::IoError,
        Self::TimedOut,
        Self::Overloaded,
    ];

    /// Whether the command's status is final, which is every status except `InProgress`.
    #[must_use]
    pub fn is_final(self) -> bool {
        self != Self::InProgress
    }

    /// Whether the command was executed, or `None` if the status leaves that unknown. After `Some(false)`, the command
    /// can be retried without being executed twice.
    #[must_use]
    pub fn executed(self) -> Option<bool> {
        match self {
            Self::Success => Some(true),
            Self::NotLeader | Self::BadPrerequisite | Self::LostLeadership | Self::Overloaded => Some(false),
            Self::InProgress | Self::Shutdown | Self::IoError | Self::TimedOut => None,
        }
    }
}

impl fmt::Display for CommandStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InProgress => "in progress",
            Self::Success => "success",
            Self::NotLeader => "not leader",
            Self::BadPrerequisite => "bad prerequisite",
            Self::LostLeadership => "lost leadership",
            Self::Shutdown => "shutdown",
            Self::IoError => "I/O error",
            Self::TimedOut => "time-out",
            Self::Overloaded => "overloaded",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ProposeError;
    use crate::relay::Verdict;
    use crate::types::{EntryId, ReplicaId};

    #[test]
    fn each_status_is_listed_and_named_once() {
        let mut names: Vec<_> = CommandStatus::ALL.iter().map(ToString::to_string).collect();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 9);
        assert!(CommandStatus::ALL.iter().all(|status| status.is_final() || status.executed().is_none()));
    }

    /// A rejected proposal appends nothing, so its status must say "not executed". The exception is a failed
    /// replica, whose status leaves the outcome unknown.
    #[test]
    fn a_rejected_proposal_is_reported_as_not_executed() {
        let refusals = [
            (ProposeError::NotLeader { leader: None }, CommandStatus::NotLeader),
            (ProposeError::Transferring { to: ReplicaId::default() }, CommandStatus::NotLeader),
            (ProposeError::Overloaded { bytes: 1 }, CommandStatus::Overloaded),
            (ProposeError::BadPrerequisite { current: EntryId::NONE }, CommandStatus::BadPrerequisite),
            (ProposeError::Failed, CommandStatus::IoError),
            (ProposeError::LogFull, CommandStatus::Shutdown),
        ];
        for (refusal, status) in refusals {
            assert_eq!(refusal.status(), status);
            let out_of_service = matches!(status, CommandStatus::IoError | CommandStatus::Shutdown);
            assert_eq!(status.executed() == Some(false), !out_of_service, "{status}");
        }
        assert_eq!(Verdict::NotTaken.status(), Some(CommandStatus::NotLeader));
        assert_eq!(Verdict::InProgress.status(), Some(CommandStatus::InProgress));
        assert_eq!((Verdict::Take.status(), Verdict::Silent.status()), (None, None));
    }
}
