//! The error with which Pontoon's state machines stop at a command of a later release.

use pontoon_raft_core::types::LogIndex;

/// A committed entry has a command that this build cannot decode. Other replicas may have applied it, so a replica that skipped
/// it would diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "log entry {0} has a command that this release does not know; start this store with the release that the other stores run"
)]
pub struct UnknownCommand(pub LogIndex);
