//! `pontoon.v1.StoreMaintenance`: maintenance permits, and the finalization of an upgrade.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::FutureExt as _;
use pontoon_cluster::maintenance::{PermitRequest, Stop, acquire_permit, release_permit};
use pontoon_cluster::observed;
use pontoon_cluster::upgrade::{NotFinalized, finalize};
use pontoon_common::{escape_unprintable, random_u64};
use pontoon_kv::{outcome, pending};
use pontoon_node::ProposeError;
use pontoon_proto::v1::store_maintenance_server::StoreMaintenance;
use pontoon_proto::v1::{self as api};
use pontoon_registry::{Registry, StoreRecord};
use tonic::{Request, Response, Status};

use super::AdminService;
use super::health::described_permit;

const TTL_DEFAULT_MS: u64 = 600_000;
const TTL_MS: RangeInclusive<u64> = 1000..=86_400_000;
const HOLDER_BYTES: RangeInclusive<usize> = 1..=128;

fn unavailable(error: &ProposeError) -> Status {
    Status::unavailable(format!("the registry (group meta) cannot be changed now: {error}"))
}

#[tonic::async_trait]
impl StoreMaintenance for AdminService {
    async fn acquire_permit(
        &self,
        request: Request<api::AcquirePermitRequest>,
    ) -> Result<Response<api::AcquirePermitResponse>, Status> {
        let api::AcquirePermitRequest { store, holder, ttl_ms, ignore_unreplicated } = request.into_inner();
        let ttl_ms = if ttl_ms == 0 { TTL_DEFAULT_MS } else { ttl_ms };
        if !TTL_MS.contains(&ttl_ms) {
            return Err(Status::invalid_argument("a permit lasts from a second to a day"));
        }
        if !HOLDER_BYTES.contains(&holder.len()) {
            return Err(Status::invalid_argument("the name of a permit's holder has 1 to 128 bytes"));
        }
        self.catch_up().await;
        let store = self.resolve_store(&store)?;
        let request = PermitRequest {
            stop: Stop { store: store.store, ignores_unreplicated: ignore_unreplicated },
            id: random_u64().map_err(|error| outcome::internal(error.to_string()))?,
            holder,
            ttl: Duration::from_millis(ttl_ms),
        };
        let acquired = acquire_permit(
            &self.store.node,
            &self.store.registry,
            request,
            self.health_before_stop().boxed(),
        )
        .await;
        let mut response = api::AcquirePermitResponse { name: store.name, ..Default::default() };
        match acquired.map_err(|error| unavailable(&error))? {
            Ok(permit) => response.permit = Some(described_permit((store.store, &permit))),
            Err(verdict) => {
                (response.unavailable, response.reasons) = (Some(verdict.unavailable), verdict.reasons);
            }
        }
        Ok(Response::new(response))
    }

    async fn release_permit(
        &self,
        request: Request<api::ReleasePermitRequest>,
    ) -> Result<Response<api::ReleasePermitResponse>, Status> {
        let api::ReleasePermitRequest { store, holder } = request.into_inner();
        self.require_current().await?;
        let (store, registry) = (self.resolve_store(&store)?, self.registry());
        let permit = registry.permit(store.store);
        if let Some(permit) = permit {
            if permit.holder != holder {
                return Err(Status::failed_precondition(format!(
                    "{} holds the permit for {}; give that name as the holder if it will not stop the store",
                    escape_unprintable(&permit.holder),
                    store.name
                )));
            }
            release_permit(&self.store.node, permit).await.map_err(|error| unavailable(&error))?;
        }
        Ok(Response::new(api::ReleasePermitResponse { name: store.name, released: permit.is_some() }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<api::FinalizeUpgradeRequest>,
    ) -> Result<Response<api::FinalizeUpgradeResponse>, Status> {
        let deadline = pending::deadline(&request);
        self.catch_up().await;
        finalize(&self.store.node, &self.registry()).await.map_err(|error| match error {
            NotFinalized::Unavailable(error) => unavailable(&error),
            _ => Status::failed_precondition(format!("cannot finalize the upgrade: {error}")),
        })?;
        // A store uses the new formats, and refuses the earlier release, once it has applied the change.
        let running = |registry: &Registry| {
            let stays = |store: &u64| registry.stores.get(store).is_some_and(StoreRecord::stays);
            observed(&self.store.node).alive.into_iter().filter(stays).collect()
        };
        self.until_applied(deadline, running).await?;
        let cluster_version = self.registry().version().to_string();
        Ok(Response::new(api::FinalizeUpgradeResponse { cluster_version }))
    }
}
