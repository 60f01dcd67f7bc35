//! The handle through which an application writes and reads a [`MemoryState`].

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId};

use super::error::CommandError;
use super::memory::{MemoryState, SharedState};
use crate::error::{ProposeError, ProposeIfError, ReadError, StopReason};
use crate::node::Node;

/// The largest command that [`Replica::propose`] accepts. An entry must fit in one message of the transport, or no
/// follower could receive it.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;

/// One store's replica of a [`MemoryState`]. Created by [`Store::replicate`](crate::Store::replicate); cheap to clone.
///
/// Writes and reads work on every replica, whether or not it is the leader.
pub struct Replica<S> {
    node: Node,
    group: GroupId,
    id: ReplicaId,
    shared: Arc<SharedState<S>>,
}

impl<S: MemoryState> Replica<S> {
    pub(super) fn new(node: Node, group: GroupId, id: ReplicaId, shared: Arc<SharedState<S>>) -> Self {
        Self { node, group, id, shared }
    }

    /// Returns the replica's id, for [`Node::add_server`].
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// Replicates a command and returns the reply of [`MemoryState::apply`]. Forwards the command to the leader, and
    /// waits through an election. The command is applied at most once.
    ///
    /// # Errors
    /// See [`CommandError`]. Check [`CommandError::outcome_is_unknown`] before retrying a command that is not
    /// idempotent.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, CommandError> {
        let command = Self::check(command.into())?;
        self.node.propose(self.group, command).await.map_err(|error| self.explain(error))
    }

    /// Like [`propose`](Self::propose), but only if the log has no other command after `prerequisite`. Pass an
    /// [`applied_index`](Self::applied_index) from before you read the state; see [`Node::propose_if`].
    ///
    /// # Errors
    /// As `propose`, and [`CommandError::BadPrerequisite`].
    pub async fn propose_if(
        &self,
        prerequisite: LogIndex,
        command: impl Into<Bytes>,
    ) -> Result<Bytes, CommandError> {
        let command = Self::check(command.into())?;
        self.node.propose_if(self.group, prerequisite, command).await.map_err(|error| match error {
            ProposeIfError::BadPrerequisite => CommandError::BadPrerequisite,
            ProposeIfError::Propose(error) => self.explain(error),
        })
    }

    /// Validates a command, and returns it as the log stores it.
    fn check(command: Bytes) -> Result<Bytes, CommandError> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge { bytes: command.len(), max: COMMAND_BYTES_MAX });
        }
        S::check_command(&command).map_err(|error| CommandError::Invalid { reason: error.to_string() })?;
        Ok(if S::CHECKED_SUFFIX.is_empty() { command } else { [&command, S::CHECKED_SUFFIX].concat().into() })
    }

    /// Replaces an error with the replica's problem, if that is its cause.
    fn explain(&self, error: ProposeError) -> CommandError {
        let problem = self.node.problems().borrow().get(&self.group).cloned();
        problem
            .filter(|it| it.to_propose_error(self.group) == error)
            .map_or_else(|| error.into(), CommandError::Replica)
    }

    /// Returns an index up to which this replica has applied its log. It includes every command acknowledged before this call.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn applied_index(&self) -> Result<LogIndex, ReadError> {
        self.node.read_barrier(self.group).await
    }

    /// Calls `read` on this replica's state, without a quorum. The state may lack any number of acknowledged commands. Returns
    /// `None` while the replica has applied nothing or has lost its state, and once it is closed.
    pub async fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> Option<T> {
        let applied = &self.shared.read().await.applied;
        (applied.index > LogIndex::ZERO && !applied.is_closed).then(|| read(&applied.state))
    }

    /// Performs a linearizable read: calls `read` on a state that includes every command acknowledged before this
    /// call, on any store. The state is locked while `read` runs, so it should return quickly.
    ///
    /// # Errors
    /// No quorum confirmed the read in time, or the replica has stopped.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        loop {
            let barrier = self.node.read_barrier(self.group).await?;
            let applied = &self.shared.read().await.applied;
            // The applied index can have dropped below the read barrier's index if the state was discarded or
            // `apply` panicked meanwhile. In that case retry: the next barrier waits until the state has been
            // fetched again, or fails.
            if applied.index >= barrier {
                return Ok(read(&applied.state));
            }
            // The barrier was that of a replica which has been opened since.
            if applied.is_closed {
                return Err(ReadError::Stopped { reason: StopReason::Closed });
            }
        }
    }
}

impl<S> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), group: self.group, id: self.id, shared: Arc::clone(&self.shared) }
    }
}

impl<S> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("node", &self.node)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}
