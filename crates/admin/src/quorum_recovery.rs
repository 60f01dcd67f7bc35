//! `pontoon.v1.QuorumRecovery`: recovers groups that have lost their quorum, while the cluster runs. Also converts the
//! history of recoveries.

use std::sync::Arc;

use pontoon_cluster::{begin_recovery, observed, plan_recovery, wait_until};
use pontoon_kv::pending;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::quorum_recovery_server::QuorumRecovery;
use pontoon_registry::internal::{OnlineRecovery, Wait};
use pontoon_registry::{RecoveredGroup, RecoveryRecord, Registry, StoreRecord, StoreState};
use tonic::{Request, Response, Status};

use super::AdminService;

impl AdminService {
    async fn registry_with_quorum(&self) -> Result<Arc<Registry>, Status> {
        match self.catch_up().await {
            true => Ok(self.registry()),
            false => Err(Status::unavailable(
                "this store reaches no quorum of the registry (group meta); if that quorum is permanently lost, stop the \
                 stores, and give their data directories to `pontoon recover plan`",
            )),
        }
    }
}

#[tonic::async_trait]
impl QuorumRecovery for AdminService {
    async fn plan_recovery(
        &self,
        request: Request<api::PlanRecoveryRequest>,
    ) -> Result<Response<api::PlanRecoveryResponse>, Status> {
        let registry = self.registry_with_quorum().await?;
        plan_recovery(&self.store.node, self.store.header.cluster, &registry, &request.get_ref().lost)
            .await
            .map(Response::new)
    }

    async fn apply_recovery(
        &self,
        request: Request<api::ApplyRecoveryRequest>,
    ) -> Result<Response<api::ApplyRecoveryResponse>, Status> {
        let (deadline, request) = (pending::deadline(&request), request.into_inner());
        let (registry, detach) = (self.registry_with_quorum().await?, request.detach);
        begin_recovery(&self.store.node, self.store.header.cluster, &registry, request).await?;
        if !detach {
            let unfinished = || {
                Wait::Pending(
                    "the recovery has not finished; `GetRecovery` shows what it waits for".to_owned(),
                )
            };
            let wait = || async { OnlineRecovery::of(&self.registry()).is_pending.then(unfinished) };
            wait_until(deadline, wait).await.map_err(|wait| pending::status(&wait))?;
        }
        Ok(Response::new(api::ApplyRecoveryResponse {}))
    }

    async fn get_recovery(
        &self,
        _: Request<api::GetRecoveryRequest>,
    ) -> Result<Response<api::GetRecoveryResponse>, Status> {
        let registry = self.registry_with_quorum().await?;
        let last = OnlineRecovery::of(&registry);
        if last.confirm.is_empty() {
            return Ok(Response::new(api::GetRecoveryResponse::default()));
        }
        let finished =
            registry.recoveries.iter().rfind(|it| !last.is_pending && it.at_ms == last.record.at_ms);
        let record = finished.cloned().unwrap_or_else(|| RecoveryRecord {
            groups: last.decisions.values().map(|decision| decision.outcome.clone()).collect(),
            ..last.record.clone()
        });
        let alive = observed(&self.store.node).alive;
        let is_awaited = |it: &&StoreRecord| {
            last.is_pending
                && it.state() != StoreState::Reserved
                && !alive.contains(&it.store)
                && !last.lost.contains(&it.store)
        };
        Ok(Response::new(api::GetRecoveryResponse {
            confirm: last.confirm.clone(),
            finished: !last.is_pending,
            recovery: Some(described(&record)),
            gone: last.gone.iter().filter_map(|id| Some(registry.groups.get(id)?.name.clone())).collect(),
            unresponsive: registry.stores.values().filter(is_awaited).map(|it| it.name.clone()).collect(),
        }))
    }
}

pub(super) fn described(record: &RecoveryRecord) -> api::Recovery {
    let group = |g: &RecoveredGroup| api::RecoveredGroup {
        group: g.name.clone(),
        group_id: g.group,
        last_index: g.last_index,
        last_term: g.last_term,
        may_have_lost: g.may_have_lost,
        epoch: g.epoch,
    };
    api::Recovery {
        at_ms: record.at_ms,
        note: record.note.clone(),
        lost: record.lost.clone(),
        survivors: record.survivors.clone(),
        groups: record.groups.iter().map(group).collect(),
    }
}
