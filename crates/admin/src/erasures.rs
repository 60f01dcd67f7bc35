//! `pontoon.v1.Erasures`: records an erasure in the registry, and assembles its receipt. The stores remove their own files, and
//! the registry's leader destroys the data keys in the backup.

use pontoon_archive::{CurrentHistory, Identified};
use pontoon_cluster::change_control;
use pontoon_proto::v1::admin_server::Admin as _;
use pontoon_proto::v1::erasure_place::{Kind, State};
use pontoon_proto::v1::erasures_server::Erasures;
use pontoon_proto::v1::{self as api, ErasurePlace, ErasureReceipt, StorePurges, store_purges};
use pontoon_registry::internal::{Erasure, Tenants, is_settled};
use pontoon_registry::{AUDIT_NAME, ClusterVersion, ControlCommand, GroupKind, Registry, RestoreCommand};
use tonic::{Request, Response, Status};

use crate::{AdminService, registry_result};

fn place(kind: Kind, name: &str, state: State, detail: &str) -> ErasurePlace {
    ErasurePlace {
        kind: kind.into(),
        name: name.to_owned(),
        state: state.into(),
        detail: detail.to_owned(),
        until_ms: None,
    }
}

fn store_place(store: &StorePurges) -> ErasurePlace {
    let (state, detail) = match store.state() {
        store_purges::State::Clean => (State::Erased, "none of its files has the data"),
        store_purges::State::Pending if store.reason.is_empty() => {
            (State::Pending, "it is removing the data from its files")
        }
        store_purges::State::Pending | store_purges::State::Unanswered => {
            (State::Remains, store.reason.as_str())
        }
    };
    place(Kind::Store, &store.name, state, detail)
}

/// The places of which the cluster knows only that they may exist.
fn other_places(registry: &Registry, has_backup: bool) -> Vec<ErasurePlace> {
    let disk = |name: &str| {
        place(Kind::RemovedStore, name, State::OutOfReach, "wipe its disk if it ever had a replica")
    };
    let mut places: Vec<_> = registry.removed.values().map(|store| disk(&store.name)).collect();
    if !has_backup && registry.backup_keys().is_some() {
        let detail = "the cluster had a continuous backup; see `pontoon backup erase`";
        places.push(place(Kind::OtherBackup, "", State::OutOfReach, detail));
    }
    let detail = "one-off backups (see `pontoon backup erase`), exports, saved files, clones, copies in other clusters, and \
                  snapshots of the stores' volumes stay until you delete them";
    places.push(place(Kind::Copies, "", State::OutOfReach, detail));
    let name = if registry.group_named(AUDIT_NAME).is_some() { AUDIT_NAME } else { "" };
    let detail = "any audit records keep its name, its callers and their requests, for at least 30 days; so do the stores' log files";
    places.push(place(Kind::AuditLog, name, State::Metadata, detail));
    places
}

fn mismatch(request: &api::EraseRequest, name: &str, is_log: bool) -> Option<Status> {
    let noun = |is_log| if is_log { "log" } else { "keyspace" };
    (request.name != name || request.is_log != is_log).then(|| {
        Status::failed_precondition(format!(
            "the id {:016x} belongs to the {} {name:?}, not to the {} {:?}; nothing is erased",
            request.id,
            noun(is_log),
            noun(request.is_log),
            request.name
        ))
    })
}

impl AdminService {
    async fn has_backup(&self) -> Result<bool, Status> {
        let request = self.relay.own(api::HealthRequest { backups_only: true, ..Default::default() });
        Ok(self.health(request).await?.into_inner().reports.iter().any(|report| !report.backups.is_empty()))
    }

    /// Checks that the request's name and id belong together, and finds the shards.
    async fn identify(&self, request: &api::EraseRequest, has_backup: bool) -> Result<Erasure, Status> {
        let (registry, api::EraseRequest { name, id, is_log }) = (self.registry(), request.clone());
        let erasure = Erasure { group: id, name, is_log, is_identified: true, ..Erasure::default() };
        if let Some(known) = registry.erasures().get(&id).filter(|known| known.is_identified) {
            return mismatch(request, &known.name, known.is_log).map_or(Ok(erasure), Err);
        }
        if let Some(record) = registry.groups.get(&id) {
            mismatch(request, &record.name, record.kind() == GroupKind::Log).map_or(Ok(()), Err)?;
            let is_copy = registry
                .restore_source(id)
                .is_some_and(|source| source & RestoreCommand::STANDBY_SOURCE != 0);
            if is_copy
                && registry
                    .standby()
                    .is_some_and(|it| !it.is_complete && !it.promoted.contains_key(&record.name))
            {
                return Err(Status::failed_precondition(
                    "this is a standby's copy, which the standby would load again; erase it at the primary, which erases it here too",
                ));
            }
            let shards = Tenants(&registry).shards(record).into_iter().map(|it| (it.group, it.name.clone()));
            return Ok(Erasure { shards: shards.collect(), ..erasure });
        }
        let identified = match self.store.works().details::<CurrentHistory>() {
            Some(history) => history
                .identify(&request.name, id)
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?,
            None if has_backup => {
                return Err(Status::unavailable("this store cannot read the backup; see `pontoon status`"));
            }
            None => Identified::Namesakes([].into()),
        };
        match identified {
            Identified::Found(mut tenant) => {
                mismatch(request, &tenant.group.name, tenant.group.is_log).map_or(Ok(()), Err)?;
                // A shard that has outlived its parent has no tenant, or belongs to another one.
                tenant.shards.retain(|shard, _| !registry.groups.contains_key(shard));
                Ok(Erasure { shards: tenant.shards, ..erasure })
            }
            Identified::Namesakes(mut ids) => {
                ids.extend(registry.groups.values().filter(|it| it.name == request.name).map(|it| it.group));
                // The caller has more likely mistyped the id than named a group of which nothing is known any more.
                if !ids.is_empty() && !registry.erasures().contains_key(&id) {
                    let ids: Vec<_> = ids.iter().map(|id| format!("{id:016x}")).collect();
                    return Err(Status::failed_precondition(format!(
                        "{:?} is known only with the id {}, not with {id:016x}; nothing is erased",
                        request.name,
                        ids.join(" or ")
                    )));
                }
                Ok(Erasure { is_identified: false, ..erasure })
            }
        }
    }

    async fn receipt(&self, id: u64) -> Result<ErasureReceipt, Status> {
        let registry = self.registry();
        let erasure = registry.erasures().get(&id).ok_or_else(|| {
            Status::not_found(format!(
                "the cluster has no record of an erasure of {id:016x}; erase it again for a new receipt"
            ))
        })?;
        let mut places: Vec<_> =
            self.purges(erasure.groups().collect()).await.iter().map(store_place).collect();
        places.extend(
            erasure.backup.iter().cloned().chain(other_places(&registry, !erasure.backup.is_empty())),
        );
        places.sort_by_key(|place| place.kind);
        Ok(ErasureReceipt {
            cluster: self.store.header.cluster,
            name: erasure.name.clone(),
            id,
            is_log: erasure.is_log,
            shards: erasure.shards.clone(),
            is_identified: erasure.is_identified,
            requested_ms: erasure.requested_ms,
            checked_ms: self.time_ms(),
            complete: places.iter().all(is_settled),
            places,
        })
    }

    async fn require_current_registry(&self) -> Result<(), Status> {
        match self.catch_up().await {
            true => Ok(()),
            false => Err(Status::unavailable("this store reaches no quorum of the registry (group meta)")),
        }
    }
}

#[tonic::async_trait]
impl Erasures for AdminService {
    async fn erase(&self, request: Request<api::EraseRequest>) -> Result<Response<ErasureReceipt>, Status> {
        let request = request.into_inner();
        self.require_current_registry().await?;
        let finalized = self.store.node.require(&self.registry(), ClusterVersion::V0_5);
        finalized.map_err(|lacking| Status::failed_precondition(lacking.to_string()))?;
        let (has_backup, now_ms) = (self.has_backup().await?, self.time_ms());
        let waiting = place(
            Kind::Backup,
            "",
            State::Pending,
            "the registry's leader destroys the data keys; see `pontoon status`",
        );
        let erasure = Erasure {
            requested_ms: now_ms,
            repeated_ms: now_ms,
            backup: has_backup.then_some(waiting).into_iter().collect(),
            ..self.identify(&request, has_backup).await?
        };
        let reply = registry_result(change_control(&self.store.node, &ControlCommand::erase(erasure)).await)?;
        if !reply.is_done() {
            return Err(Status::failed_precondition(reply.error));
        }
        self.receipt(request.id).await.map(Response::new)
    }

    async fn get_receipt(
        &self,
        request: Request<api::GetReceiptRequest>,
    ) -> Result<Response<ErasureReceipt>, Status> {
        // An outdated registry may have the report on an earlier request.
        self.require_current_registry().await?;
        self.receipt(request.into_inner().id).await.map(Response::new)
    }
}
