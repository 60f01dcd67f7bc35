//! The handle through which an application writes and reads a [`MemoryState`].

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_raft_core::types::{GroupId, ReplicaId};

use super::error::CommandError;
use super::memory::{MemoryState, SharedState};
use crate::error::{ReadError, StopReason};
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
        let mut command = command.into();
        if command.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge { bytes: command.len(), max: COMMAND_BYTES_MAX });
        }
        S::check_command(&command).map_err(|error| CommandError::Invalid { reason: error.to_string() })?;
        if !S::CHECKED_SUFFIX.is_empty() {
            command = [&command, S::CHECKED_SUFFIX].concat().into();
        }
        self.node.propose(self.group, command).await.map_err(|error| {
            let problem = self.node.problems().borrow().get(&self.group).cloned();
            problem
                .filter(|it| it.to_propose_error(self.group) == error)
                .map_or_else(|| error.into(), CommandError::Replica)
        })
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
