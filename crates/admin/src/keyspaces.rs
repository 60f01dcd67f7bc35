//! `pontoon.v1.Keyspaces`: creation, change, soft deletion and restoration of keyspaces. The bulk calls are in `bulk.rs`.

use std::time::Duration;

use pontoon_gateway::recent::millis;
use pontoon_proto::metadata::{ALLOW_FEWER_STORES, STRICT_SETTINGS, WITHOUT_SHARDS};
use pontoon_proto::v1::keyspaces_server::Keyspaces;
use pontoon_proto::v1::{self as api};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::Tenants;
use pontoon_registry::{GroupKind, GroupRecord, KeyspaceChange, Retirement};
use tonic::{Request, Response, Status, Streaming};

use self::definition::Leniency;
use super::AdminService;
use super::bulk::Answers;
use super::groups::noun;

pub(crate) mod definition;
pub(crate) mod save;

/// The default grace period of a deleted keyspace, which gives its users a day to notice a mistake.
const GRACE: Duration = Duration::from_secs(24 * 3600);
/// The longest time for which a deleted keyspace is kept for undeletion. `keyspace save` is the better tool
/// for archiving.
const GRACE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

impl AdminService {
    /// Returns how long a keyspace that is being deleted is kept for undeletion (its grace period), in
    /// milliseconds.
    pub(super) fn grace(asked_ms: Option<u64>) -> Result<u64, Status> {
        if asked_ms.is_some_and(|asked| asked > millis(GRACE_MAX)) {
            return Err(Status::invalid_argument(
                "a deleted keyspace is kept for a year at most; to keep it longer, save it to a file",
            ));
        }
        Ok(asked_ms.unwrap_or_else(|| millis(GRACE)))
    }

    /// Returns the soft-deleted groups of a kind with this name, or all of them if `name` is empty.
    fn retired(&self, kind: GroupKind, name: &str) -> Vec<(GroupRecord, Retirement)> {
        let registry = self.registry();
        let of_name = registry.retired_groups().filter(|(g, _)| name.is_empty() || g.name == name);
        let mut found: Vec<_> = of_name
            .filter(|(group, _)| group.kind() == kind)
            .map(|(group, retirement)| (group.clone(), retirement))
            .collect();
        found.sort_by(|(a, _), (b, _)| (&a.name, a.group).cmp(&(&b.name, b.group)));
        found
    }

    /// Resolves a name and an optional id (0 for any) to exactly one soft-deleted group.
    fn retired_one(&self, kind: GroupKind, name: &str, id: u64) -> Result<GroupId, Status> {
        let (mut found, noun) = (self.retired(kind, name), noun(kind));
        found.retain(|(group, _)| id == 0 || group.group == id);
        match &found[..] {
            [(one, _)] => Ok(one.id()),
            [] => Err(Status::not_found(format!(
                "there is no deleted {noun} {name:?} that can be undeleted; `pontoon {noun} list --deleted` shows \
                 the deleted {noun}s"
            ))),
            several => {
                let ids: Vec<_> = several.iter().map(|(group, _)| format!("{:016x}", group.group)).collect();
                Err(Status::failed_precondition(format!(
                    "several deleted {noun}s were called {name:?}: choose one by its id, {}; `pontoon {noun} list \
                     --deleted` shows when each was deleted",
                    ids.join(" or ")
                )))
            }
        }
    }

    pub(crate) async fn retire_group(
        &self,
        kind: GroupKind,
        request: Request<api::RetireRequest>,
    ) -> Result<Response<api::RetireResponse>, Status> {
        let with_shards = !request.metadata().contains_key(WITHOUT_SHARDS);
        let api::RetireRequest { name, id, grace_ms } = request.into_inner();
        self.catch_up().await;
        let grace_ms = Self::grace(grace_ms)?;
        let id = self.id_or_named(kind, &name, id)?;
        self.check_kind(kind, &name, id)?;
        let at_ms = self.store.node.time_not_passed_ms(&self.registry());
        let retirement =
            (grace_ms > 0).then(|| Retirement { at_ms, until_ms: at_ms.saturating_add(grace_ms) });
        let (reply, shards) = self.delete_tenant(&name, id, retirement, with_shards).await?;
        if !reply.is_done() {
            return Err(Status::failed_precondition(reply.error));
        }
        Ok(Response::new(api::RetireResponse { until_ms: retirement.map(|it| it.until_ms), shards }))
    }

    pub(crate) async fn undelete_group(
        &self,
        kind: GroupKind,
        request: Request<api::UndeleteRequest>,
    ) -> Result<Response<api::UndeleteResponse>, Status> {
        let api::UndeleteRequest { name, id, new_name } = request.into_inner();
        let new_name = if new_name.is_empty() { name.clone() } else { new_name };
        self.catch_up().await;
        // The keyspace may already be undeleted, if this request is a retry after a lost response.
        let is_back = self.registry().group_named(&new_name).is_some_and(|group| group.group == id);
        let group = if is_back { GroupId(id) } else { self.retired_one(kind, &name, id)? };
        let registry = self.registry();
        let record = registry.groups.get(&group.0);
        let record = record.ok_or_else(|| Status::not_found("it is permanently deleted"))?;
        let batch = Tenants(&registry).undeletion(record, &new_name).map_err(Status::already_exists)?;
        let reply = self.change_all(batch).await?;
        match reply {
            reply if reply.is_done() => {}
            reply if reply.exists => return Err(Status::already_exists(reply.error)),
            reply if reply.missing => return Err(Status::not_found(reply.error)),
            reply => return Err(Status::invalid_argument(reply.error)),
        }
        self.wait_until_it_serves(&new_name, group).await?;
        let registry = self.registry();
        let record = registry.groups.get(&group.0);
        let record = record.ok_or_else(|| Status::aborted("it was deleted by a concurrent request"))?;
        for shard in Tenants(&registry).shards(record) {
            self.wait_until_it_serves(&shard.name, shard.id()).await?;
        }
        Ok(Response::new(api::UndeleteResponse { keyspace: Some(self.keyspace(record).await) }))
    }

    pub(crate) async fn list_retired_groups(&self, kind: GroupKind) -> api::ListRetiredResponse {
        self.catch_up().await;
        let keyspaces = self.retired(kind, "").into_iter().map(|(group, retirement)| api::RetiredKeyspace {
            name: group.name,
            id: group.group,
            at_ms: retirement.at_ms,
            until_ms: retirement.until_ms,
        });
        api::ListRetiredResponse { keyspaces: keyspaces.collect() }
    }
}

#[tonic::async_trait]
impl Keyspaces for AdminService {
    async fn create_keyspace(
        &self,
        request: Request<api::NewKeyspace>,
    ) -> Result<Response<api::KeyspaceDescription>, Status> {
        let record = self.create(request.into_inner()).await?;
        Ok(Response::new(self.description(&record).await))
    }

    async fn update_keyspace(
        &self,
        request: Request<api::UpdateKeyspaceRequest>,
    ) -> Result<Response<api::KeyspaceDescription>, Status> {
        let deadline = pontoon_kv::pending::deadline(&request);
        let (_, caller, update) = request.into_parts();
        let Some(api::NewKeyspace { name, .. }) = &update.definition else {
            return Err(Status::invalid_argument(
                "the request has no definition; it needs at least the keyspace's name",
            ));
        };
        let change = |record: &GroupRecord| {
            let change = KeyspaceChange::new(&update, record.aliases())?;
            let nothing = || "the request changes nothing; list the fields to change in `fields`".to_owned();
            Some(change).filter(|change| *change != KeyspaceChange::default()).ok_or_else(nothing)
        };
        let mut record = self.update(&caller, name, change).await?;
        if !update.detach {
            let change = KeyspaceChange::new(&update, record.aliases()).map_err(Status::invalid_argument)?;
            record = self.until_updated(record.id(), &change, deadline).await?;
        }
        Ok(Response::new(self.description(&record).await))
    }

    async fn retire(
        &self,
        request: Request<api::RetireRequest>,
    ) -> Result<Response<api::RetireResponse>, Status> {
        self.retire_group(GroupKind::Kv, request).await
    }

    async fn undelete(
        &self,
        request: Request<api::UndeleteRequest>,
    ) -> Result<Response<api::UndeleteResponse>, Status> {
        self.undelete_group(GroupKind::Kv, request).await
    }

    async fn list_retired(
        &self,
        _: Request<api::ListRetiredRequest>,
    ) -> Result<Response<api::ListRetiredResponse>, Status> {
        Ok(Response::new(self.list_retired_groups(GroupKind::Kv).await))
    }

    type CreateManyStream = Answers<api::CreateManyResponse>;

    async fn create_many(
        &self,
        request: Request<Streaming<api::CreateManyRequest>>,
    ) -> Result<Response<Self::CreateManyStream>, Status> {
        let has = |key| request.metadata().contains_key(key);
        let leniency = Leniency { replicas: has(ALLOW_FEWER_STORES), settings: !has(STRICT_SETTINGS) };
        Ok(self.respond_to_each(request, move |service, batch| service.create_each(batch, leniency)))
    }

    type RetireManyStream = Answers<api::RetireManyResponse>;

    async fn retire_many(
        &self,
        request: Request<Streaming<api::RetireManyRequest>>,
    ) -> Result<Response<Self::RetireManyStream>, Status> {
        Ok(self.respond_to_each(request, Self::retire_each))
    }

    type DescribeManyStream = Answers<api::DescribeManyResponse>;

    async fn describe_many(
        &self,
        request: Request<api::DescribeManyRequest>,
    ) -> Result<Response<Self::DescribeManyStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        Ok(Response::new(self.describe_each(&extensions, request).await?))
    }

    type SaveStream = Answers<api::SaveResponse>;

    async fn save(&self, request: Request<api::SaveRequest>) -> Result<Response<Self::SaveStream>, Status> {
        self.save_stream(request).await.map(Response::new)
    }

    type ChangesStream = Answers<api::ChangesResponse>;

    async fn changes(
        &self,
        request: Request<api::ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        self.changes_stream(request).await.map(Response::new)
    }

    async fn r#move(
        &self,
        request: Request<api::MoveRequest>,
    ) -> Result<Response<api::MoveResponse>, Status> {
        Ok(Response::new(self.move_replica(request).await?))
    }
}
