//! `pontoon.v1.Placement`: drains, and whether a store may stop.

use pontoon_cluster::maintenance::{Stop, Verdict, check_stop};
use pontoon_cluster::{observed, wait_until};
use pontoon_kv::pending;
use pontoon_node::internal::reported_leads;
use pontoon_proto::v1::placement_server::Placement;
use pontoon_proto::v1::{self as api};
use pontoon_registry::internal::Wait;
use pontoon_registry::meta_command::{Change, DrainStore};
use pontoon_registry::{Observed, Registry, movable_replicas};
use tonic::{Request, Response, Status};

use super::AdminService;

impl AdminService {
    /// If `change` creates a group, adds the information that places its replicas on reachable stores and
    /// spreads them over zones. Other registry commands are returned unchanged.
    pub(super) fn with_placement(&self, change: Change) -> Change {
        if change.creates().is_none() {
            return change;
        }
        let (registry, alive) = (self.registry(), observed(&self.store.node).alive);
        let stays_up = |store| alive.contains(&store) && registry.permit(store).is_none();
        registry.placed(&change, stays_up).unwrap_or(change)
    }

    /// Returns the number of groups that a store leads, as it last reported on its link; 0 if it is down.
    fn leaders_on(&self, store: u64) -> u64 {
        let links = self.store.node.transport().links();
        let reported = reported_leads(&links)
            .get(&store)
            .copied()
            .filter(|_| observed(&self.store.node).alive.contains(&store));
        (if store == self.store.header.store.0 {
            self.store.node.groups_led()
        } else {
            reported.unwrap_or(0)
        }) as u64
    }

    /// Returns the reason why the drain of a store is not complete; `None` once it is, or has been ended.
    fn drain_wait(&self, store: u64) -> Option<Wait> {
        let registry = self.registry();
        let replicas = replicas_to_drain(&registry, store);
        let leaders = self.leaders_on(store).saturating_sub(sole_voter(&registry, store));
        let name = registry.store_name(store);
        (registry.sites.is_draining(store) && replicas + leaders > 0).then(|| {
            Wait::Pending(format!(
                "{replicas} replicas and {leaders} leaders are still to move off store {name}"
            ))
        })
    }
}

/// Counts the replicas that a drain has yet to move. A store that is down only delays their moves.
fn replicas_to_drain(registry: &Registry, store: u64) -> u64 {
    let all_up = Observed { alive: registry.stores.keys().copied().collect(), ..Observed::default() };
    movable_replicas(registry, &all_up, store) as u64
}

fn sole_voter(registry: &Registry, store: u64) -> u64 {
    let is_sole = |group: &pontoon_registry::GroupRecord| group.voters().map(|voter| voter.store).eq([store]);
    let groups =
        registry.groups.sorts().filter(|(first, _)| is_sole(first)).map(|(_, alike)| alike.count() as u64);
    groups.sum::<u64>() + u64::from(registry.meta.as_ref().is_some_and(is_sole))
}

#[tonic::async_trait]
impl Placement for AdminService {
    async fn drain_store(
        &self,
        request: Request<api::DrainStoreRequest>,
    ) -> Result<Response<api::DrainStoreResponse>, Status> {
        let deadline = pending::deadline(&request);
        let api::DrainStoreRequest { store, undo, detach } = request.into_inner();
        self.catch_up().await;
        let store = self.resolve_store(&store)?;
        let reply = self.change(Change::DrainStore(DrainStore { store: store.store, undo })).await?;
        if !reply.is_done() {
            return Err(Status::not_found(reply.error));
        }
        if !undo && !detach {
            let drained = wait_until(deadline, || async { self.drain_wait(store.store) }).await;
            drained.map_err(|wait| pending::status(&wait))?;
            if !self.registry().sites.is_draining(store.store) {
                return Err(Status::aborted(
                    "a concurrent request has ended the drain, or removed the store",
                ));
            }
        }
        Ok(Response::new(api::DrainStoreResponse { store: store.store, name: store.name }))
    }

    async fn check_stop(
        &self,
        request: Request<api::CheckStopRequest>,
    ) -> Result<Response<api::CheckStopResponse>, Status> {
        self.catch_up().await;
        let meant = self.resolve_store(&request.get_ref().store)?;
        let (registry, store) = (self.registry(), meant.store);
        let health = self.health_before_stop().await;
        let stop = Stop { store, ignores_unreplicated: request.get_ref().ignore_unreplicated };
        let Verdict { unavailable, reasons } = check_stop(&registry, &health, stop);
        let report = health.reports.iter().find(|report| report.store == store);
        Ok(Response::new(api::CheckStopResponse {
            name: meant.name,
            unavailable: Some(unavailable),
            unfit: reasons,
            replicas: registry.replicas_on(store) as u64,
            movable_replicas: replicas_to_drain(&registry, store),
            leaders: report.map_or_else(|| self.leaders_on(store), |report| report.leaders),
            sole_voter: sole_voter(&registry, store),
            grants_permits: true,
        }))
    }
}
