//! Administrative requests to one group: leader transfers, elections, the election timeout and state replacement.
//!
//! Each `try_` method returns a [`ControlError`]. The method without the prefix returns that error's message.

use std::time::Duration;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use tokio::sync::oneshot;

use super::Node;
use crate::apply::Work;
use crate::error::ControlError;
use crate::shard::Input;
use crate::state_machine::SnapshotReader;

const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Transfers leadership to the replica on `to`, or to the most up-to-date follower. Returns once the transfer has
    /// started.
    ///
    /// # Errors
    /// This store does not lead the group, or the target is not a reachable, up-to-date voter.
    pub async fn try_transfer_leadership(
        &self,
        group: GroupId,
        to: Option<StoreId>,
    ) -> Result<(), ControlError> {
        self.control(group, |answer| Input::Transfer { group, to, offered: false, declined: None, answer })
            .await
    }

    /// Like [`Node::try_transfer_leadership`], and returns a future that completes if the target declines the leadership. It
    /// stays pending if the transfer succeeds or times out.
    ///
    /// # Errors
    /// As [`Node::try_transfer_leadership`].
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn begin_transfer(
        &self,
        group: GroupId,
        to: Option<StoreId>,
    ) -> Result<impl Future<Output = ()> + use<>, ControlError> {
        let (declined, has_declined) = oneshot::channel();
        let input = |answer| Input::Transfer { group, to, offered: false, declined: Some(declined), answer };
        self.control(group, input).await?;
        Ok(async {
            if has_declined.await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    /// Like [`Node::try_transfer_leadership`], for load balancing: does not transfer back to a store that gave up
    /// leadership because it could not reach all voters.
    ///
    /// # Errors
    /// As [`Node::try_transfer_leadership`], and [`ControlError::PartlyPartitioned`].
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn try_offer_leadership(&self, group: GroupId, to: StoreId) -> Result<(), ControlError> {
        self.control(group, |answer| Input::Transfer {
            group,
            to: Some(to),
            offered: true,
            declined: None,
            answer,
        })
        .await
    }

    /// Makes this store's replica campaign, even if the group has a leader.
    ///
    /// # Errors
    /// The group has no replica here, this store's disk is stalled, or the replica has lost its state.
    pub async fn try_take_leadership(&self, group: GroupId) -> Result<(), ControlError> {
        self.control(group, |answer| Input::TakeLeadership { group, answer }).await
    }

    /// Proposes a new election timeout for a group, in milliseconds. Returns once the change is in the leader's log. It
    /// takes effect when it commits; see [`Node::group_status`].
    ///
    /// # Errors
    /// This store does not lead the group, another change is still uncommitted, or the value is out of range or more
    /// than twice the current one.
    pub async fn try_change_election_timer(&self, group: GroupId, millis: u64) -> Result<(), ControlError> {
        let id = self.inner.ids.next();
        self.control(group, |answer| Input::ElectionTimer { group, id, millis, answer }).await
    }

    /// Durably discards the state of this store's replica and fetches it again from the leader. Call it when the state
    /// is corrupt or differs from the other replicas. Returns once the replacement has started, and does nothing if one
    /// is in progress.
    ///
    /// The replica keeps its vote and its log, so it still counts towards the quorum. It serves no reads and avoids
    /// leadership until it has the state again; see [`Node::lost_states`].
    ///
    /// # Errors
    /// The group has no replica here, or no other replica.
    pub async fn try_replace_state(
        &self,
        group: GroupId,
        reason: impl Into<String>,
    ) -> Result<(), ControlError> {
        let reason = reason.into();
        self.control(group, |answer| Input::ReplaceState { group, reason, answer }).await
    }

    /// Waits until the group has a leader and a term for which `fits` holds, and returns them. The leader that this store knows
    /// at the start may have been deposed, so a quorum must confirm it.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn confirmed_leader(
        &self,
        group: GroupId,
        fits: impl Fn(StoreId, u64) -> bool,
    ) -> (StoreId, u64) {
        let known = || self.leadership(group).and_then(|(term, leader)| Some((leader?, term)));
        let at_start = known();
        loop {
            if let Some(led) = known().filter(|(leader, term)| fits(*leader, *term))
                && (Some(led) != at_start || (self.read_barrier(group).await.is_ok() && known() == Some(led)))
            {
                return led;
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Returns a snapshot of this store's replica with its index, or `None` if the replica is not running.
    pub(crate) async fn snapshot(&self, group: GroupId) -> Option<(LogIndex, Box<dyn SnapshotReader>)> {
        let (answer, snapshot) = oneshot::channel();
        self.inner.apply.send(self.shared(group)?.worker, Work::Export(group, answer));
        snapshot.await.ok()
    }

    /// Sends a request to the group's shard and waits for the result.
    async fn control(
        &self,
        group: GroupId,
        input: impl FnOnce(oneshot::Sender<Result<(), ControlError>>) -> Input,
    ) -> Result<(), ControlError> {
        let shared = self.shared(group).ok_or(ControlError::NoReplica { group })?;
        let (answer, result) = oneshot::channel();
        let _ = self.inner.shards[shared.shard].send(input(answer));
        result.await.unwrap_or(Err(ControlError::Stopping))
    }
}
