//! `pontoon.v1.DisasterRecovery`: announced restores, revocations from backups, and requests to promote a standby.

use pontoon_cluster::change_restores;
use pontoon_common::now_ms;
use pontoon_proto::v1 as api;
use pontoon_proto::v1::disaster_recovery_server::DisasterRecovery;
use pontoon_registry::{AUDIT_NAME, RestoreCommand};
use tonic::{Request, Response, Status};

use super::AdminService;

impl AdminService {
    async fn change_restores<T: Default>(&self, command: RestoreCommand) -> Result<Response<T>, Status> {
        match change_restores(&self.store.node, &command).await {
            Ok(reply) if reply.is_done() => Ok(Response::new(T::default())),
            Ok(reply) => Err(Status::failed_precondition(reply.error)),
            Err(error) => Err(Status::unavailable(format!("the registry cannot be changed: {error}"))),
        }
    }
}

#[tonic::async_trait]
impl DisasterRecovery for AdminService {
    async fn expect_restore(
        &self,
        request: Request<api::ExpectRestoreRequest>,
    ) -> Result<Response<api::ExpectRestoreResponse>, Status> {
        let api::ExpectRestoreRequest { name, source } = request.into_inner();
        if name == AUDIT_NAME {
            return Err(Status::permission_denied(
                "pontoon: only stores write the audit log; restore it under another name",
            ));
        }
        self.change_restores(RestoreCommand::expect(&name, source)).await
    }

    async fn describe_recovery(
        &self,
        _: Request<api::DescribeRecoveryRequest>,
    ) -> Result<Response<api::DescribeRecoveryResponse>, Status> {
        self.catch_up().await;
        let registry = self.registry();
        let lineages = registry.stores.values().map(|store| store.lineage);
        let lineages = lineages.chain(registry.removed.values().map(|store| store.lineage));
        let lineages = lineages.chain([self.store.node.identity().lineage]).collect();
        let mut response = api::DescribeRecoveryResponse { lineages, ..Default::default() };
        if let Some(standby) = registry.standby() {
            let copies = registry.groups.values().filter(|group| registry.is_standby_copy(group.group));
            response.following = copies.map(|group| group.name.clone()).collect();
            for (name, promoted) in standby.promoted.iter().filter(|(_, promoted)| promoted.is_open) {
                let list = if promoted.is_lossless { &mut response.promoted } else { &mut response.forced };
                list.push(name.clone());
            }
            (response.history, response.complete) = (standby.history.clone(), standby.is_complete);
            response.omitted.clone_from(&standby.omitted);
        }
        Ok(Response::new(response))
    }

    async fn describe_position(
        &self,
        request: Request<api::DescribePositionRequest>,
    ) -> Result<Response<api::DescribePositionResponse>, Status> {
        self.keyspace_position(request).await.map(Response::new)
    }

    async fn list_revocations(
        &self,
        request: Request<api::ListRevocationsRequest>,
    ) -> Result<Response<api::ListRevocationsResponse>, Status> {
        self.catch_up().await;
        let (registry, with_removed_access) = (self.registry(), request.get_ref().with_removed_access);
        Ok(Response::new(api::ListRevocationsResponse {
            certificates: registry.orphaned_revocations(),
            removed_access: if with_removed_access { registry.removed_access() } else { Vec::new() },
        }))
    }

    async fn add_revocations(
        &self,
        request: Request<api::AddRevocationsRequest>,
    ) -> Result<Response<api::AddRevocationsResponse>, Status> {
        let api::AddRevocationsRequest { mut certificates, removed_access } = request.into_inner();
        certificates.iter_mut().for_each(|certificate| certificate.revoked = true);
        let effects = crate::Effects::of_certificates(&certificates);
        let revoke = self.change_restores::<()>(RestoreCommand::revoke(certificates, removed_access));
        self.put_in_force(effects, async { revoke.await.map(|_| Default::default()) }).await?;
        Ok(Response::new(api::AddRevocationsResponse {}))
    }

    async fn promote(
        &self,
        request: Request<api::PromoteRequest>,
    ) -> Result<Response<api::PromoteResponse>, Status> {
        let api::PromoteRequest { names, force } = request.into_inner();
        self.catch_up().await;
        let registry = self.registry();
        let is_known = |name: &&String| {
            registry.group_named(name).is_some_and(|group| registry.is_standby_copy(group.group))
                || registry.standby().is_none_or(|standby| standby.promoted.contains_key(*name))
        };
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            return Err(Status::not_found(format!("this standby has no copy of a keyspace {name:?}")));
        }
        self.change_restores(RestoreCommand::promote(names, force, now_ms())).await
    }

    async fn cancel_promotion(
        &self,
        _: Request<api::CancelPromotionRequest>,
    ) -> Result<Response<api::CancelPromotionResponse>, Status> {
        self.change_restores(RestoreCommand::cancel()).await
    }
}
