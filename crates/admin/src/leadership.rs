//! The calls that move a group's leadership, or change its election timeout.
//!
//! A leader that is cut off takes itself for the leader for a while, so each success is confirmed with a quorum.

use std::time::{Duration, Instant};

use pontoon_cluster::wait_until;
use pontoon_kv::pending;
use pontoon_proto::v1 as api;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::internal::Wait;
use tonic::{Request, Response, Status};

use super::{AdminService, LEADER_TIMEOUT};

fn not_moved() -> Status {
    Status::deadline_exceeded("leadership has not moved; is the target up and caught up?")
}

impl AdminService {
    pub(super) async fn leadership_transferred(
        &self,
        mut request: Request<api::TransferLeadershipRequest>,
    ) -> Result<Response<api::TransferLeadershipResponse>, Status> {
        let (group, _) = self.group_named(request.extensions(), &request.get_ref().group).await?;
        let to = match request.get_ref().store.as_str() {
            "" => None,
            text => Some(StoreId(self.resolve_store(text)?.store)),
        };
        if let Some(mut leader) = self.forward_to_leader(group, &mut request).await? {
            return leader.transfer_leadership(request).await;
        }
        let (leader, term) = self.transfer_from_here(group, to).await?;
        Ok(Response::new(api::TransferLeadershipResponse { leader, term }))
    }

    /// Transfers this store's leadership, and returns the new leader and term. Fails if `to` declines, or without `to`, once
    /// each other voter has declined.
    async fn transfer_from_here(&self, group: GroupId, to: Option<StoreId>) -> Result<(u64, u64), Status> {
        let own = self.store.node.store();
        let moved = || self.wait_for_leader(group, |leader, _| to.map_or(leader != own, |to| leader == to));
        if to == Some(own) {
            return moved().await;
        }
        let voters = self
            .store
            .node
            .group_status(group)
            .await
            .map_or(0, |status| status.core.configuration.voters.len());
        let attempts = if to.is_some() { 1 } else { voters.saturating_sub(1).max(1) };
        for _ in 0..attempts {
            let mut begun = self.store.node.begin_transfer(group, to).await;
            if begun.is_err() {
                // The leader of a quiesced group (an idle one that sends no heartbeats) does not know which
                // followers are up again. The failed transfer has woken it, so retry once it has had time to find
                // out.
                tokio::time::sleep(self.election_timer(group).await / 2).await;
                begun = self.store.node.begin_transfer(group, to).await;
            }
            let declined = begun.map_err(|error| Status::failed_precondition(error.to_string()))?;
            tokio::select! {
                biased;
                moved = moved() => return moved,
                () = declined => {}
            }
        }
        let who = if to.is_some() { "the target has" } else { "all reachable followers have" };
        Err(Status::failed_precondition(format!(
            "{who} declined the leadership. A store declines while its disk is full or hangs, or while it fetches \
             the group's state; see `pontoon status`"
        )))
    }

    pub(super) async fn leadership_taken(
        &self,
        request: Request<api::TakeLeadershipRequest>,
    ) -> Result<Response<api::TakeLeadershipResponse>, Status> {
        let (group, _) = self.group_named(request.extensions(), &request.get_ref().group).await?;
        let own = self.store.node.store();
        if let Some(record) = self.registry().group(group).filter(|record| self.is_remote(record)) {
            return Err(Status::failed_precondition(format!(
                "{0} has no replica of {1:?}, so it cannot lead it; choose one of its stores with `pontoon \
                 transfer-leadership {1} STORE`, or first run `pontoon keyspace move {1} --to {0}`",
                self.store.header.name, record.name
            )));
        }
        let begun = Instant::now();
        let (leader, term) = loop {
            if let Some(led) = self.handed_over(group, &request).await {
                return Ok(Response::new(led));
            }
            let before = self.store.node.leadership(group);
            if before.and_then(|(_, leader)| leader) != Some(own) {
                self.store
                    .node
                    .try_take_leadership(group)
                    .await
                    .map_err(|error| Status::failed_precondition(error.to_string()))?;
            }
            // This store loses the election if it lacks the latest entries or the vote is split. The winner
            // can then transfer leadership to this store.
            let before = before.map_or(0, |(term, _)| term);
            let elected = self.wait_for_leader(group, |leader, term| leader == own || term > before);
            match tokio::time::timeout(2 * self.election_timer(group).await, elected).await {
                Ok(Ok((leader, term))) if leader == own.0 => break (leader, term),
                _ if begun.elapsed() < LEADER_TIMEOUT => {}
                _ => return Err(not_moved()),
            }
        };
        Ok(Response::new(api::TakeLeadershipResponse { leader, term }))
    }

    /// Asks the group's leader to transfer leadership to this store; `None` if that fails, for example because the leader is
    /// down. A transfer waits until this store has every entry, whereas an election could be lost for lack of the latest ones.
    async fn handed_over(
        &self,
        group: GroupId,
        request: &Request<api::TakeLeadershipRequest>,
    ) -> Option<api::TakeLeadershipResponse> {
        let own = self.store.node.store();
        let transfer = api::TransferLeadershipRequest {
            group: request.get_ref().group.clone(),
            store: format!("{:016x}", own.0),
        };
        let mut transfer =
            Request::from_parts(request.metadata().clone(), request.extensions().clone(), transfer);
        let mut leader = self.forward_to_leader(group, &mut transfer).await.ok()??;
        let moved = async {
            leader.transfer_leadership(transfer).await?;
            self.wait_for_leader(group, |leader, _| leader == own).await
        };
        let (leader, term) =
            tokio::time::timeout(2 * self.election_timer(group).await, moved).await.ok()?.ok()?;
        Some(api::TakeLeadershipResponse { leader, term })
    }

    /// Returns the group's election timeout, capped so that waits based on it end before the caller times out.
    async fn election_timer(&self, group: GroupId) -> Duration {
        let status = self.store.node.group_status(group).await;
        let timer = Duration::from_millis(status.map_or(1000, |status| status.core.election_timer_ms));
        timer.min(LEADER_TIMEOUT / 4)
    }

    /// Waits until the group has a leader and term for which `fits` holds.
    async fn wait_for_leader(
        &self,
        group: GroupId,
        fits: impl Fn(StoreId, u64) -> bool,
    ) -> Result<(u64, u64), Status> {
        let moved = tokio::time::timeout(LEADER_TIMEOUT, self.store.node.confirmed_leader(group, fits)).await;
        moved.map(|(leader, term)| (leader.0, term)).map_err(|_| not_moved())
    }

    pub(super) async fn election_timer_changed(
        &self,
        mut request: Request<api::ChangeElectionTimerRequest>,
    ) -> Result<Response<api::ChangeElectionTimerResponse>, Status> {
        let (group, _) = self.group_named(request.extensions(), &request.get_ref().group).await?;
        let (millis, deadline) = (request.get_ref().election_timer_ms, pending::deadline(&request));
        if let Some(mut leader) = self.forward_to_leader(group, &mut request).await? {
            return leader.change_election_timer(request).await;
        }
        let in_force = || async { Some(self.store.node.group_status(group).await?.core.election_timer_ms) };
        if !matches!(tokio::time::timeout_at(deadline, self.store.node.read_barrier(group)).await, Ok(Ok(_)))
        {
            return Err(Status::unavailable("the group has no leader with a quorum; try again"));
        }
        let before_ms = in_force().await.ok_or_else(|| Status::unavailable("the store is stopping"))?;
        if before_ms != millis {
            self.store
                .node
                .try_change_election_timer(group, millis)
                .await
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
            let uncommitted =
                || Wait::Pending("the change is in the leader's log, and not committed".to_owned());
            let committed =
                wait_until(deadline, || async { (in_force().await != Some(millis)).then(uncommitted) });
            committed.await.map_err(|wait| pending::status(&wait))?;
        }
        Ok(Response::new(api::ChangeElectionTimerResponse { before_ms, election_timer_ms: millis }))
    }
}
