//! The gRPC health service. It uses only local state, because asking other stores would keep an idle group awake.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use pontoon_cluster::StoreHandle;
use pontoon_cluster::placement::{forwards_probed_calls, probed_group};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::listener::stage::Stages;

/// The service names that have a status. The empty one stands for the whole store.
const SERVICES: [&str; 4] = ["", "etcdserverpb.KV", "etcdserverpb.Maintenance", "etcdserverpb.Cluster"];

/// The interval at which a `Watch` call checks a serving store.
const SERVING_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which it checks any other store, which its client avoids meanwhile.
const NOT_SERVING_INTERVAL: Duration = Duration::from_millis(100);

/// Reports SERVING while the default keyspace's calls reach a replica with a leader and the disk works, and NOT_SERVING as soon as
/// the store stops.
#[derive(Clone, Debug)]
pub(crate) struct GrpcHealth {
    pub(crate) store: StoreHandle,
    pub(crate) stages: Stages,
    pub(crate) stop: CancellationToken,
}

impl GrpcHealth {
    fn is_serving(&self) -> bool {
        let Self { store, stages, stop } = self;
        let (node, registry) = (&store.node, &store.registry);
        let has_leader = node.leadership(probed_group(node)).is_some_and(|(_, leader)| leader.is_some())
            || forwards_probed_calls(node, &registry.borrow());
        has_leader && stages.is_ready() && node.log().failed().is_none() && !stop.is_cancelled()
    }

    /// Waits until the status differs from `reported`, and returns it. Returns `None` once a stop has been reported.
    async fn next_status(&self, reported: Option<bool>) -> Option<bool> {
        loop {
            let (has_stopped, is_serving) = (self.stop.is_cancelled(), self.is_serving());
            if reported != Some(is_serving) {
                return Some(is_serving);
            }
            if has_stopped {
                return None;
            }
            let interval = if is_serving { SERVING_INTERVAL } else { NOT_SERVING_INTERVAL };
            self.stop.run_until_cancelled(tokio::time::sleep(interval)).await;
        }
    }
}

fn check_service(request: &Request<HealthCheckRequest>) -> Result<(), Status> {
    let is_known = SERVICES.contains(&request.get_ref().service.as_str());
    if is_known { Ok(()) } else { Err(Status::not_found("service not registered")) }
}

fn response(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for GrpcHealth {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        check_service(&request)?;
        Ok(Response::new(response(self.is_serving())))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        check_service(&request)?;
        let changes = stream::unfold((self.clone(), None), |(health, reported)| async move {
            let is_serving = health.next_status(reported).await?;
            Some((Ok(response(is_serving)), (health, Some(is_serving))))
        });
        Ok(Response::new(changes.boxed()))
    }
}
