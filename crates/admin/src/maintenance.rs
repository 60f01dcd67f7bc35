//! `pontoon.v1.Placement`: keyspace settings, drains, and whether a store may stop.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_cluster::observed;
use pontoon_node::meta::meta_command::{Change, DrainStore};
use pontoon_node::meta::{KeyspaceChange, Registry, movable_replicas};
use pontoon_proto::v1::placement_server::Placement;
use pontoon_proto::v1::{self as api};
use pontoon_transport::FEATURE_PLACEMENT;
use tonic::{Request, Response, Status};

use super::AdminService;

impl AdminService {
    /// If `change` creates a group, adds the information that places its replicas on reachable stores and
    /// spreads them over zones. Other registry commands are returned unchanged.
    pub(super) fn with_placement(&self, change: Change) -> Change {
        if change.creates().is_none() || self.require_features(FEATURE_PLACEMENT).is_err() {
            return change;
        }
        let alive = observed(&self.node).alive;
        self.registry().placed(&change, |store| alive.contains(&store)).unwrap_or(change)
    }
}

/// Returns the stores that cannot be counted on for a quorum, with the reason.
fn unreliable_stores(health: &api::HealthResponse) -> BTreeMap<u64, &'static str> {
    let mut unfit = BTreeMap::new();
    for report in &health.reports {
        unfit.extend(report.lags.iter().map(|lag| (lag.store, "is catching up")));
        if report.disk.as_ref().is_some_and(|disk| disk.space_low) {
            unfit.insert(report.store, "has a full disk");
        }
        if !report.failure.is_empty() {
            unfit.insert(report.store, "is about to restart");
        }
    }
    for replica in health.unwell.iter().flat_map(|group| &group.replicas) {
        if replica.without_state
            || !replica.damage.is_empty()
            || replica.status() == api::MemberStatus::Failed
        {
            unfit.insert(replica.store, "has a replica that is being repaired");
        }
    }
    let has_reported = |store: u64| health.reports.iter().any(|report| report.store == store);
    let silent = health.stores.iter().filter(|store| !store.alive || !has_reported(store.store));
    unfit.extend(silent.map(|store| (store.store, "does not answer")));
    unfit
}

fn sole_voter(registry: &Registry, store: u64) -> u64 {
    let is_sole =
        |group: &pontoon_node::meta::GroupRecord| group.voters().map(|voter| voter.store).eq([store]);
    let groups =
        registry.groups.sorts().filter(|(first, _)| is_sole(first)).map(|(_, alike)| alike.count() as u64);
    groups.sum::<u64>() + u64::from(registry.meta.as_ref().is_some_and(is_sole))
}

#[tonic::async_trait]
impl Placement for AdminService {
    async fn set_keyspace(
        &self,
        request: Request<api::SetKeyspaceRequest>,
    ) -> Result<Response<api::SetKeyspaceResponse>, Status> {
        let (_, caller, settings) = request.into_parts();
        let name = settings.name.clone();
        let change = KeyspaceChange { settings: Some(settings), ..KeyspaceChange::default() };
        let record = self.update(&caller, &name, |_| Ok(change)).await?;
        Ok(Response::new(api::SetKeyspaceResponse { keyspace: Some(self.keyspace(&record)) }))
    }

    async fn drain_store(
        &self,
        request: Request<api::DrainStoreRequest>,
    ) -> Result<Response<api::DrainStoreResponse>, Status> {
        let api::DrainStoreRequest { store, undo } = request.into_inner();
        self.catch_up().await;
        let store = self.resolve_store(&store)?;
        self.require_features(FEATURE_PLACEMENT)?;
        let reply = self.change(Change::DrainStore(DrainStore { store: store.store, undo })).await?;
        if !reply.is_done() {
            return Err(Status::not_found(reply.error));
        }
        Ok(Response::new(api::DrainStoreResponse { store: store.store, name: store.name }))
    }

    async fn check_stop(
        &self,
        request: Request<api::CheckStopRequest>,
    ) -> Result<Response<api::CheckStopResponse>, Status> {
        self.catch_up().await;
        let meant = self.resolve_store(&request.get_ref().store)?;
        let health = self.all_health(request.extensions(), &api::HealthRequest::default()).await?;
        let (registry, store) = (self.registry(), meant.store);
        let unfit = unreliable_stores(&health);
        let fit: BTreeSet<u64> =
            registry.stores.keys().copied().filter(|id| !unfit.contains_key(id)).collect();
        let others = registry.stores.values().filter(|other| other.store != store && !other.name.is_empty());
        let reasons = others.filter_map(|other| Some(format!("{} {}", other.name, unfit.get(&other.store)?)));
        let report = health.reports.iter().find(|report| report.store == store);
        Ok(Response::new(api::CheckStopResponse {
            name: meant.name,
            unavailable: Some(registry.stopped_with(store, &fit)),
            unfit: reasons.collect(),
            replicas: registry.replicas_on(store) as u64,
            movable_replicas: movable_replicas(&registry, &observed(&self.node), store) as u64,
            leaders: report.map_or(0, |report| report.leaders),
            sole_voter: sole_voter(&registry, store),
        }))
    }
}
