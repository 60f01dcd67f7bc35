//! `pontoon.v1.Limits`: the quotas and rate limits of keyspaces and logs.

use std::time::Instant;

use pontoon_kv::{Demand, Tenant};
use pontoon_proto::v1 as api;
use pontoon_proto::v1::limits_client::LimitsClient;
use pontoon_proto::v1::limits_server::Limits;
use tonic::{Request, Response, Status};

use super::{AdminService, remote};

fn usage(tenant: &impl Tenant, storage_bytes: u64, leases: usize) -> api::KeyspaceUse {
    let Demand { requests, bytes, watches, connections } = tenant.demand(Instant::now());
    api::KeyspaceUse {
        storage_bytes,
        watches,
        leases: leases as u64,
        connections,
        refused: tenant.limited().map_or(0, |limited| limited.refused()),
        requests_per_second: requests,
        bytes_per_second: bytes,
    }
}

#[tonic::async_trait]
impl Limits for AdminService {
    async fn get_limits(
        &self,
        mut request: Request<api::GetLimitsRequest>,
    ) -> Result<Response<api::GetLimitsResponse>, Status> {
        let record = self.keyspace_or_log(request.extensions(), &request.get_ref().name).await?;
        if self.is_remote(&record)
            && let Ok(channel) = self.forward_to_voter(&record, &mut request).await
            && let Some(answer) = remote::optional(LimitsClient::new(channel).get_limits(request)).await
        {
            return Ok(Response::new(answer));
        }
        self.awake(record.id()).await;
        let taken = self
            .store
            .directory
            .keyspace(record.id())
            .map(|it| usage(&*it, it.size_bytes(), it.lease_count()));
        let taken = taken
            .or_else(|| self.store.directory.log(record.id()).map(|log| usage(&*log, log.used_bytes(), 0)));
        let limits = Some(record.limits.unwrap_or_default());
        Ok(Response::new(api::GetLimitsResponse { limits, r#use: taken }))
    }
}
