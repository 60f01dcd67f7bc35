//! `pontoon.v1.Limits`: per-keyspace quotas and rate limits.

use std::time::Instant;

use pontoon_kv::Demand;
use pontoon_node::meta::{GroupKind, meta_command};
use pontoon_proto::v1::limits_server::Limits;
use pontoon_proto::v1::{self as api, KeyspaceLimits};
use pontoon_transport::{FEATURE_AUTHORS, FEATURE_LIMITS};
use tonic::{Request, Response, Status};

use super::AdminService;

/// The lowest storage quota that a keyspace may be given, as for the store-wide setting. Below it, a single
/// request could exceed the quota.
const STORAGE_BYTES_MIN: u64 = 2 << 20;
/// The lowest traffic rate limit. At a lower rate, one large request would block the keyspace for a long time.
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;
/// The lowest allowed limit on a keyspace's response size. It fits one key with a small value; a lower limit
/// would reject every read.
const LIST_BYTES_MIN: u64 = 4 << 10;

pub(super) fn check(limits: &KeyspaceLimits) -> Result<(), Status> {
    let rules = [
        ("storage", limits.storage_bytes, STORAGE_BYTES_MIN),
        ("traffic", limits.bytes_per_second, BYTES_PER_SECOND_MIN),
        ("list", limits.list_bytes, LIST_BYTES_MIN),
    ];
    for (what, limit, min) in rules {
        if limit.is_some_and(|limit| limit > 0 && limit < min) {
            return Err(Status::invalid_argument(format!(
                "the limit for {what} is {}KiB or more, or none",
                min >> 10
            )));
        }
    }
    Ok(())
}

impl AdminService {
    fn check_limits(&self, limits: &KeyspaceLimits) -> Result<(), Status> {
        check(limits)?;
        self.know_authors(limits)?;
        self.know_limits()
    }

    /// Fails if `limits` enables `record_authors` (recording who made each write) and some store is too old
    /// to support it.
    pub(super) fn know_authors(&self, limits: &KeyspaceLimits) -> Result<(), Status> {
        if !limits.record_authors() {
            return Ok(());
        }
        self.node.all_know(&self.registry(), FEATURE_AUTHORS).map_err(|lacking| {
            Status::failed_precondition(format!("keyspaces cannot record authors now: {lacking}"))
        })
    }

    /// Fails unless all stores support per-keyspace limits.
    pub(super) fn know_limits(&self) -> Result<(), Status> {
        self.node.all_know(&self.registry(), FEATURE_LIMITS).map_err(|lacking| {
            Status::failed_precondition(format!("keyspaces cannot have limits of their own now: {lacking}"))
        })
    }
}

#[tonic::async_trait]
impl Limits for AdminService {
    async fn create_within(
        &self,
        request: Request<api::CreateWithinRequest>,
    ) -> Result<Response<api::CreateKeyspaceResponse>, Status> {
        let api::CreateWithinRequest { name, replicas, limits } = request.into_inner();
        let limits = limits.unwrap_or_default();
        self.check_limits(&limits)?;
        let within = |create| {
            meta_command::Change::CreateGroupWithin(meta_command::CreateGroupWithin { create, limits })
        };
        let record = self.make_group(GroupKind::Kv, name, replicas, within).await?;
        Ok(Response::new(api::CreateKeyspaceResponse { keyspace: Some(self.keyspace(&record)) }))
    }

    async fn set_limits(
        &self,
        request: Request<api::SetLimitsRequest>,
    ) -> Result<Response<api::SetLimitsResponse>, Status> {
        let record = self.group_of(request.extensions(), GroupKind::Kv, &request.get_ref().name).await?;
        let api::SetLimitsRequest { change, .. } = request.into_inner();
        let change = change.unwrap_or_default();
        self.check_limits(&change)?;
        let limit = meta_command::LimitGroup { group: record.group, change };
        let reply = self.change(meta_command::Change::LimitGroup(limit)).await?;
        if !reply.is_done() {
            return Err(Status::not_found(reply.error));
        }
        let limits = self.registry().groups.get(&record.group).and_then(|group| group.limits);
        Ok(Response::new(api::SetLimitsResponse { limits: Some(limits.unwrap_or_default()) }))
    }

    async fn get_limits(
        &self,
        request: Request<api::GetLimitsRequest>,
    ) -> Result<Response<api::GetLimitsResponse>, Status> {
        let record = self.group_of(request.extensions(), GroupKind::Kv, &request.get_ref().name).await?;
        self.awake(record.id()).await;
        let taken = self.directory.keyspace(record.id()).map(|keyspace| {
            let Demand { requests, bytes, watches, connections } = keyspace.demand(Instant::now());
            api::KeyspaceUse {
                storage_bytes: keyspace.size_bytes(),
                watches,
                leases: keyspace.lease_count() as u64,
                connections,
                refused: keyspace.limited().map_or(0, |limited| limited.refused()),
                requests_per_second: requests,
                bytes_per_second: bytes,
            }
        });
        let limits = Some(record.limits.unwrap_or_default());
        Ok(Response::new(api::GetLimitsResponse { limits, r#use: taken }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_that_would_refuse_everything_is_refused() {
        let storage = |bytes| KeyspaceLimits { storage_bytes: Some(bytes), ..KeyspaceLimits::default() };
        assert!(check(&storage(0)).is_ok(), "none");
        assert!(check(&storage(STORAGE_BYTES_MIN)).is_ok());
        assert!(check(&storage(1)).expect_err("too little").message().contains("2048KiB or more"));
    }
}
