//! Membership changes of a running group: adding and removing replicas, opening a joining replica, and subscribing to
//! the results. The rules are in `server_change.rs` of `pontoon_raft_core`.

use pontoon_raft_core::types::{GroupId, ReplicaId};
use pontoon_raft_core::{ServerChangeDone, ServerChangeError, ServerPhase};
use tokio::sync::{broadcast, oneshot};

use crate::error::{ChangeMembersError, OpenGroupError};
use crate::group_host::MemberRequest;
use crate::node::{Creation, Node};
use crate::shard::Input;
use crate::state_machine::StateMachine;

impl Node {
    /// Opens a replica that joins an existing group. It starts with an empty log and configuration, and waits for the
    /// leader, on which [`Node::add_server`] must be called. If the log store already has the replica, it resumes
    /// from there. Blocks on disk I/O, so call it from a blocking thread.
    ///
    /// # Errors
    /// As [`Node::open_group`]; also if this replica, or a later one of the group, was destroyed on this store.
    pub fn join_group(
        &self,
        group: GroupId,
        replica: ReplicaId,
        machine: Box<dyn StateMachine>,
    ) -> Result<(), OpenGroupError> {
        self.open_replica(group, Creation::Joining(replica), machine)
    }

    /// Adds a voter to a group that this store leads. The replica joins as a learner, and is promoted when it has
    /// nearly caught up. Returns once the change has started; [`Node::server_changes`] reports its result and
    /// [`Node::group_status`] its phase. The call is safe to repeat, here or on the next leader.
    ///
    /// # Errors
    /// This store does not lead the group, or the change is refused.
    pub async fn add_server(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.change_members(group, MemberRequest::AddVoter(replica)).await
    }

    /// Like [`Node::add_server`], but the promotion of `new` also turns the voter `old` into a learner, in one joint
    /// configuration. The group thus never has an extra voter. Remove `old` afterwards.
    ///
    /// # Errors
    /// As [`Node::add_server`].
    pub async fn replace_server(
        &self,
        group: GroupId,
        old: ReplicaId,
        new: ReplicaId,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.send_change(group, |answer| Input::Replace { group, old, new, answer }).await
    }

    /// Like [`Node::add_server`], but the replica stays a learner: it receives the log and does not vote. No event
    /// reports the result; check that the group's committed configuration includes it.
    ///
    /// # Errors
    /// As [`Node::add_server`]. Another membership change may have to finish first.
    pub async fn add_learner(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.change_members(group, MemberRequest::AddLearner(replica)).await
    }

    /// Turns a voter of a group that this store leads into a learner. No event reports the result; check the group's
    /// committed configuration.
    ///
    /// # Errors
    /// As [`Node::add_learner`]. The replica must be a voter, and the other voters must have a reachable quorum.
    pub async fn demote_voter(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.send_change(group, |answer| Input::Demote { group, replica, answer }).await
    }

    /// Removes a replica from a group that this store leads. A leader that removes itself steps down. Cancels an
    /// addition of that replica that is not in the log yet.
    ///
    /// # Errors
    /// This store does not lead the group, or the change is refused.
    pub async fn remove_server(
        &self,
        group: GroupId,
        replica: ReplicaId,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.change_members(group, MemberRequest::Remove(replica)).await
    }

    /// Subscribes to the results of membership changes in all groups that this store leads. A subscriber that lags
    /// too far misses results and gets an error; the groups' configurations are authoritative.
    #[must_use]
    pub fn server_changes(&self) -> broadcast::Receiver<(GroupId, ServerChangeDone)> {
        self.member_events().subscribe()
    }

    async fn change_members(
        &self,
        group: GroupId,
        request: MemberRequest,
    ) -> Result<ServerPhase, ChangeMembersError> {
        self.send_change(group, |answer| Input::ChangeMembers { group, request, answer }).await
    }

    /// Sends a membership change to the group's shard, and waits until it has started or is refused.
    async fn send_change(
        &self,
        group: GroupId,
        input: impl FnOnce(oneshot::Sender<Result<ServerPhase, ServerChangeError>>) -> Input,
    ) -> Result<ServerPhase, ChangeMembersError> {
        let (answer, result) = oneshot::channel();
        if !self.send_to_shard(group, input(answer)) {
            return Err(ChangeMembersError::NoReplica { group });
        }
        Ok(result.await.map_err(|_| ChangeMembersError::NoReplica { group })??)
    }
}
