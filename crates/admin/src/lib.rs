//! The admin API, `pontoon.v1.Admin`, through which operators inspect and control a store. Each topic has its own file. The
//! assembly passes the store's components to [`AdminService`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pontoon_cluster::{StoreHandle, change_registry, observed};
use pontoon_common::{UsageError, is_id};
use pontoon_gateway::files::Files;
use pontoon_gateway::recent::RecentStats;
use pontoon_gateway::{AuditLog, Caller, ClientConnections, Exposure, Relay, RequestTimes, StoreDialer};
use pontoon_kv::Keyspace as KvKeyspace;
use pontoon_node::ProposeError;
use pontoon_node::internal::Injection;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::admin_server::{Admin, AdminServer};
use pontoon_proto::v1::credentials_server::CredentialsServer;
use pontoon_proto::v1::keyspaces_server::KeyspacesServer;
use pontoon_proto::v1::limits_server::LimitsServer;
use pontoon_proto::v1::operators_server::OperatorsServer;
use pontoon_proto::v1::placement_server::PlacementServer;
use pontoon_proto::v1::{self as api};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::internal::Tenants;
use pontoon_registry::{GroupKind, GroupRecord, META_GROUP, Registry, StoreRecord, StoreState, meta_command};
use tonic::service::Routes;
use tonic::{Extensions, Request, Response, Status};

mod bulk;
mod closing;
mod connections;
mod console;
mod credentials;
mod engine_read;
mod erasures;
mod flow;
mod groups;
mod health;
mod in_force;
mod keyspace_state;
mod keyspaces;
mod leadership;
mod limits;
mod logs;
mod maintenance;
mod members;
mod memory;
mod name_positions;
mod operators;
mod owners;
mod permits;
mod placement;
mod propagation;
mod purges;
mod quorum_recovery;
mod recovery;
mod reflection;
mod remote;
mod staleness;
mod status;
mod tenants;
mod timeline;

pub use console::Ring;
pub use health::HealthFacts;
use in_force::Effects;
pub use keyspaces::save::SavePermits;
use remote::{Position, Positions};

/// The timeout for a leadership change, or for a new keyspace to become ready.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The lowest value that an operator may set for the message limit of a peer's send queue. Normal operation
/// queues fewer messages, and dropping them would cost more than keeping them.
const BACKLOG_MESSAGES_MIN: u64 = 50;
/// The values that an operator may set for the byte limit of a peer's send queue. A lower limit would hold
/// little more than one message; a higher one would let one slow peer consume too much memory.
const BACKLOG_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=1 << 30;
/// The meta group's name in the admin API.
const META_NAME: &str = "meta";

/// Sets the process's log filter; returns the previous filter and the new one.
pub type SetLogFilter = fn(&str) -> Result<(String, String), UsageError>;

/// Serves the admin API of one store.
#[derive(Clone, Debug)]
pub struct AdminService {
    /// This store.
    pub store: StoreHandle,
    /// The address that this store advertises to other stores.
    pub peer_address: String,
    /// The address that this store advertises to clients.
    pub client_address: String,
    /// Connects to other stores' client listeners, to send admin requests to them.
    pub dialer: StoreDialer,
    /// Attaches the caller's identity to requests that this store forwards to another store.
    pub relay: Relay,
    /// Whether the client listener requests client certificates.
    pub sees_certificates: bool,
    /// The non-loopback addresses on which the admin API and the peer port listen, and how they authenticate
    /// callers.
    pub exposure: Exposure,
    /// The state of the keyspace `default`.
    pub default_keyspace: pontoon_gateway::DefaultKeyspace,
    /// This process's limit on open files.
    pub files: Files,
    /// The parts of the store that only the `Health` RPC needs, to build the store's health report.
    pub health: Arc<HealthFacts>,
    /// The store's data directory.
    pub data_dir: PathBuf,
    /// The limits of keyspaces and logs without their own.
    pub limits: pontoon_kv::Limits,
    /// The latencies and busiest groups of the last minute.
    pub lately: Arc<RecentStats>,
    /// The store's metrics of the last hour.
    pub trends: Arc<Ring>,
    /// The audit log, which also stores the timeline.
    pub audit_log: Arc<AuditLog>,
    /// The open connections of the client listeners.
    pub connections: ClientConnections,
    /// The permits for saves of keyspaces.
    pub saves: SavePermits,
    /// The callback that implements `SetLogFilter`.
    pub set_log_filter: SetLogFilter,
}

impl AdminService {
    /// Returns the task that samples the store's trends, settles the tenants' accounts and records the timeline, for ever. It reads the
    /// system's clocks and `/proc`.
    pub fn observe(self, requests: RequestTimes) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(timeline::observe(&self), console::take_points(&self, &requests));
        })
    }

    fn registry(&self) -> Arc<Registry> {
        self.store.registry()
    }

    /// Returns the time by which the registry drops expired tokens, in milliseconds since 1970.
    fn time_ms(&self) -> u64 {
        self.store.node.time_ms(&self.registry())
    }

    /// Returns the id and kind of the named group, if it is visible to the caller. Opens its local replica if
    /// that is dormant (on disk but not loaded).
    async fn group_named(&self, caller: &Extensions, name: &str) -> Result<(GroupId, GroupKind), Status> {
        if name == META_NAME && !Caller::is_owner(caller) {
            return Ok((META_GROUP, GroupKind::Meta));
        }
        let find = || {
            let registry = self.registry();
            registry.group_named(name).filter(|group| Caller::sees(caller, group)).map(|g| (g.id(), g.kind()))
        };
        // The group may have just been created through another store, so bring the local registry up to date.
        if find().is_none() && !self.catch_up().await {
            return Err(staleness::unconfirmed_absence("group", name));
        }
        let (group, kind) = find().ok_or_else(|| {
            let is_deleted = |group: &GroupRecord| group.name == name && Caller::sees(caller, group);
            let advice = match self.registry().groups.retired().any(is_deleted) {
                true => format!("it was deleted, and `pontoon keyspace undelete {name}` brings it back"),
                false => "`pontoon status --wide` shows all groups".to_owned(),
            };
            Status::not_found(format!("there is no group {name:?}; {advice}"))
        })?;
        self.awake(group).await;
        Ok((group, kind))
    }

    /// Resolves a store by name, peer address or unique id prefix.
    fn resolve_store(&self, text: &str) -> Result<StoreRecord, Status> {
        if text.is_empty() {
            return Err(Status::invalid_argument(
                "no store is named; give a name, a peer address or the first digits of an id",
            ));
        }
        let registry = self.registry();
        // If a name or address matches several stores, prefer one that is not being kicked (forcibly
        // removed): a kicked store may share both with its replacement.
        let kicked = |s: &&StoreRecord| s.state() == StoreState::Kicked;
        let exact = registry
            .stores
            .values()
            .filter(|s| s.name == text || s.peer_address == text)
            .min_by_key(|s| kicked(s));
        if let Some(store) = exact {
            return Ok(store.clone());
        }
        if let Some(store) = registry.stores.values().find(|s| is_id(text, s.store)) {
            return Ok(store.clone());
        }
        let prefix = text.to_ascii_lowercase();
        let mut by_id = registry.stores.values().filter(|s| format!("{:016x}", s.store).starts_with(&prefix));
        match (by_id.next(), by_id.next()) {
            (Some(store), None) => Ok(store.clone()),
            (Some(_), Some(_)) => Err(Status::invalid_argument(format!(
                "{text:?} is a prefix of the ids of several stores; give more digits"
            ))),
            (None, _) => Err(Status::not_found(format!(
                "there is no store {text:?}; give a name, a peer address or the first digits of an id from `pontoon \
                 store list`"
            ))),
        }
    }

    async fn keyspace(&self, record: &GroupRecord) -> api::Keyspace {
        let remote = self.remote_positions(vec![record]).await;
        self.keyspace_among(record, &observed(&self.store.node).alive, &remote)
    }

    async fn keyspaces(&self, records: &[GroupRecord]) -> Vec<api::Keyspace> {
        let remote = self.remote_positions(records.iter().collect()).await;
        let alive = observed(&self.store.node).alive;
        records.iter().map(|record| self.keyspace_among(record, &alive, &remote)).collect()
    }

    /// Describes a keyspace, given the stores that are up and the positions of the groups on other stores.
    fn keyspace_among(
        &self,
        record: &GroupRecord,
        alive: &BTreeSet<u64>,
        remote: &Positions,
    ) -> api::Keyspace {
        let Position { term, leader, .. } = self.position(record.id(), remote);
        let registry = self.registry();
        api::Keyspace {
            name: record.name.clone(),
            id: record.group,
            replicas_wanted: self.replicas_wanted(record),
            replicas: record.replicas.iter().map(|r| r.store).collect(),
            leader,
            term,
            closed: registry.is_closed(record.id()),
            settings: Tenants(&registry).with_parent(record, record.reported_settings()),
            shards: Tenants(&registry).shard_names(record),
            is_log: record.kind() == GroupKind::Log,
            replicas_live: u32::try_from(record.live_voters(alive)).ok(),
        }
    }

    async fn change(&self, change: meta_command::Change) -> Result<pontoon_registry::MetaReply, Status> {
        if let Some(refused) = operators::protect_audit_log(&self.registry(), &change) {
            return Ok(refused);
        }
        self.propose_closed(change).await
    }

    async fn propose(&self, change: meta_command::Change) -> Result<pontoon_registry::MetaReply, Status> {
        let effects = Effects::of([&change], &self.registry());
        let propose =
            async { registry_result(change_registry(&self.store.node, self.with_placement(change)).await) };
        self.put_in_force(effects, propose).await
    }
}

/// Converts the failure of a proposal to the registry into the call's error.
fn registry_result<T>(reply: Result<T, ProposeError>) -> Result<T, Status> {
    // Applying its own change has brought this store's registry up to date.
    reply.inspect(|_| staleness::record(false)).map_err(|error| match error {
        ProposeError::Overloaded { .. } | ProposeError::NoSpace { .. } => {
            Status::resource_exhausted(error.to_string())
        }
        ProposeError::TimedOut => Status::unavailable(format!(
            "the registry (group meta) did not answer in time: {error}; retry; `keyspace list` shows \
             the outcome"
        )),
        _ => Status::unavailable(format!("the registry (group meta) cannot be changed now: {error}")),
    })
}

/// Returns the routes of the services of `pontoon.v1` that address no keyspace, and of gRPC reflection.
pub fn routes(admin: AdminService) -> Routes {
    let routes = Routes::new(AdminServer::new(admin.clone()))
        .add_service(KeyspacesServer::new(admin.clone()))
        .add_service(CredentialsServer::new(admin.clone()))
        .add_service(api::erasures_server::ErasuresServer::new(admin.clone()))
        .add_service(api::logs_server::LogsServer::new(admin.clone()))
        .add_service(OperatorsServer::new(admin.clone()))
        .add_service(PlacementServer::new(admin.clone()))
        .add_service(api::disaster_recovery_server::DisasterRecoveryServer::new(admin.clone()))
        .add_service(api::timeline_server::TimelineServer::new(admin.clone()))
        .add_service(api::purges_server::PurgesServer::new(admin.clone()))
        .add_service(api::quorum_recovery_server::QuorumRecoveryServer::new(admin.clone()))
        .add_service(api::store_maintenance_server::StoreMaintenanceServer::new(admin.clone()))
        .add_service(LimitsServer::new(admin.clone()));
    let routes = routes.into_axum_router().layer(axum::middleware::from_fn(in_force::limit_waits));
    let routes = Routes::from(routes.layer(axum::middleware::from_fn(staleness::mark)))
        .add_service(api::connections_server::ConnectionsServer::new(admin.clone()))
        .add_service(api::console_server::ConsoleServer::new(admin));
    reflection::add_to(routes.into_axum_router()).into()
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn identity(
        &self,
        request: Request<api::IdentityRequest>,
    ) -> Result<Response<api::IdentityResponse>, Status> {
        let mut response = Response::new(api::IdentityResponse {
            cluster: self.store.header.cluster,
            store: self.store.header.store.0,
            name: self.store.header.name.clone(),
            peer_address: self.peer_address.clone(),
            client_address: self.client_address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        });
        // Attach the caller and the registry as response extensions, which are never sent over the network.
        // The console calls in-process, and reads its user's name and role from them. It uses the registry to
        // find this cluster's directory in a backup.
        response.extensions_mut().insert(self.registry());
        if let Some(caller) = request.extensions().get::<Caller>() {
            response.extensions_mut().insert(caller.clone());
        }
        Ok(response)
    }

    async fn status(
        &self,
        request: Request<api::StatusRequest>,
    ) -> Result<Response<api::StatusResponse>, Status> {
        self.status_of(request).await
    }

    async fn list_stores(
        &self,
        request: Request<api::ListStoresRequest>,
    ) -> Result<Response<api::ListStoresResponse>, Status> {
        let (cluster, mut stores) = (self.store.header.cluster, self.list_of_stores());
        if Caller::is_owner(request.extensions()) {
            stores = stores.into_iter().map(owners::store).collect();
        }
        Ok(Response::new(api::ListStoresResponse { cluster, stores }))
    }

    async fn leave(
        &self,
        request: Request<api::LeaveRequest>,
    ) -> Result<Response<api::LeaveResponse>, Status> {
        Ok(Response::new(self.leave_cluster(request).await?))
    }

    async fn kick_store(
        &self,
        request: Request<api::KickStoreRequest>,
    ) -> Result<Response<api::KickStoreResponse>, Status> {
        Ok(Response::new(self.kick(request).await?))
    }

    async fn list_moves(
        &self,
        request: Request<api::ListMovesRequest>,
    ) -> Result<Response<api::ListMovesResponse>, Status> {
        Ok(Response::new(self.moves(request).await?))
    }

    async fn create_keyspace(
        &self,
        request: Request<api::CreateKeyspaceRequest>,
    ) -> Result<Response<api::CreateKeyspaceResponse>, Status> {
        let api::CreateKeyspaceRequest { name, replicas } = request.into_inner();
        let record = self.create(api::NewKeyspace { name, replicas, ..Default::default() }).await?;
        Ok(Response::new(api::CreateKeyspaceResponse { keyspace: Some(self.keyspace(&record).await) }))
    }

    async fn list_keyspaces(
        &self,
        request: Request<api::ListKeyspacesRequest>,
    ) -> Result<Response<api::ListKeyspacesResponse>, Status> {
        let keyspaces = self.groups_of(request.extensions(), GroupKind::Kv).await;
        let (unserving, keyspaces) = (self.unserving(&keyspaces), self.keyspaces(&keyspaces).await);
        Ok(Response::new(api::ListKeyspacesResponse { keyspaces, unserving }))
    }

    async fn describe_keyspace(
        &self,
        mut request: Request<api::DescribeKeyspaceRequest>,
    ) -> Result<Response<api::DescribeKeyspaceResponse>, Status> {
        let record = self.group_of(request.extensions(), GroupKind::Kv, &request.get_ref().name).await?;
        self.awake(record.id()).await;
        let local = self.store.directory.keyspace(record.id()).filter(|keyspace| !keyspace.is_withheld());
        // If no store with the keyspace's state responds, its definition is described without figures.
        if (self.is_remote(&record) || local.is_none())
            && let Ok(channel) = self.forward_to_voter(&record, &mut request).await
            && let Some(answer) = remote::optional(AdminClient::new(channel).describe_keyspace(request)).await
        {
            return Ok(Response::new(answer));
        }
        let keyspace = self.keyspace_among(&record, &observed(&self.store.node).alive, &Positions::new());
        let mut answer = api::DescribeKeyspaceResponse { keyspace: Some(keyspace), ..Default::default() };
        if let Some(keyspace) = local {
            answer = engine_read::blocking(move || with_figures(answer, &keyspace)).await?;
        }
        Ok(Response::new(answer))
    }

    async fn delete_keyspace(
        &self,
        request: Request<api::DeleteKeyspaceRequest>,
    ) -> Result<Response<api::DeleteKeyspaceResponse>, Status> {
        let api::DeleteKeyspaceRequest { name, id } = request.into_inner();
        self.delete_group(GroupKind::Kv, name, id).await?;
        Ok(Response::new(api::DeleteKeyspaceResponse {}))
    }

    async fn create_log(
        &self,
        request: Request<api::CreateLogRequest>,
    ) -> Result<Response<api::CreateLogResponse>, Status> {
        let api::CreateLogRequest { name, replicas } = request.into_inner();
        let definition = api::NewKeyspace { name, replicas, ..Default::default() };
        let record = self.create_group(GroupKind::Log, definition, Default::default()).await?;
        Ok(Response::new(api::CreateLogResponse { log: Some(logs::log(self.keyspace(&record).await)) }))
    }

    async fn list_logs(
        &self,
        request: Request<api::ListLogsRequest>,
    ) -> Result<Response<api::ListLogsResponse>, Status> {
        let logs = self.groups_of(request.extensions(), GroupKind::Log).await;
        let logs = self.keyspaces(&logs).await.into_iter().map(logs::log).collect();
        Ok(Response::new(api::ListLogsResponse { logs }))
    }

    async fn describe_log(
        &self,
        request: Request<api::DescribeLogRequest>,
    ) -> Result<Response<api::DescribeLogResponse>, Status> {
        self.log_described(request).await
    }

    async fn delete_log(
        &self,
        request: Request<api::DeleteLogRequest>,
    ) -> Result<Response<api::DeleteLogResponse>, Status> {
        let api::DeleteLogRequest { name, id } = request.into_inner();
        self.delete_group(GroupKind::Log, name, id).await?;
        Ok(Response::new(api::DeleteLogResponse {}))
    }

    async fn append_log(
        &self,
        request: Request<api::AppendLogRequest>,
    ) -> Result<Response<api::AppendLogResponse>, Status> {
        self.log_appended(request).await
    }

    async fn read_log(
        &self,
        request: Request<api::ReadLogRequest>,
    ) -> Result<Response<api::ReadLogResponse>, Status> {
        self.log_page(request).await
    }

    type TailLogStream = logs::Tail;

    async fn tail_log(
        &self,
        request: Request<api::TailLogRequest>,
    ) -> Result<Response<Self::TailLogStream>, Status> {
        self.resumed_log_tail(request).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<api::TransferLeadershipRequest>,
    ) -> Result<Response<api::TransferLeadershipResponse>, Status> {
        self.leadership_transferred(request).await
    }

    async fn take_leadership(
        &self,
        request: Request<api::TakeLeadershipRequest>,
    ) -> Result<Response<api::TakeLeadershipResponse>, Status> {
        self.leadership_taken(request).await
    }

    async fn change_election_timer(
        &self,
        request: Request<api::ChangeElectionTimerRequest>,
    ) -> Result<Response<api::ChangeElectionTimerResponse>, Status> {
        self.election_timer_changed(request).await
    }

    async fn set_backlog_threshold(
        &self,
        request: Request<api::SetBacklogThresholdRequest>,
    ) -> Result<Response<api::SetBacklogThresholdResponse>, Status> {
        let api::SetBacklogThresholdRequest { messages, bytes } = request.into_inner();
        if messages < BACKLOG_MESSAGES_MIN {
            return Err(Status::invalid_argument(format!(
                "a backlog of {messages} messages is too small; give at least {BACKLOG_MESSAGES_MIN}"
            )));
        }
        let (least, most) = (BACKLOG_BYTES.start(), BACKLOG_BYTES.end());
        if !BACKLOG_BYTES.contains(&bytes) {
            return Err(Status::invalid_argument(format!(
                "a backlog of {bytes} bytes is out of range; give {least} to {most}"
            )));
        }
        let size = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
        let transport = self.store.node.transport();
        let (messages_before, bytes_before) = transport.backlog_threshold();
        transport.set_backlog_threshold(size(messages), size(bytes));
        tracing::info!(messages, bytes, messages_before, bytes_before, "the bounds of the send queues");
        Ok(Response::new(api::SetBacklogThresholdResponse {
            messages_before: messages_before as u64,
            bytes_before: bytes_before as u64,
        }))
    }

    async fn set_flow_control(
        &self,
        request: Request<api::SetFlowControlRequest>,
    ) -> Result<Response<api::SetFlowControlResponse>, Status> {
        self.set_flow(&request.into_inner()).map(Response::new)
    }

    async fn list_recoveries(
        &self,
        _: Request<api::ListRecoveriesRequest>,
    ) -> Result<Response<api::ListRecoveriesResponse>, Status> {
        self.catch_up().await;
        let recoveries = self.registry().recoveries.iter().map(quorum_recovery::described).collect();
        Ok(Response::new(api::ListRecoveriesResponse { recoveries }))
    }

    async fn set_log_filter(
        &self,
        request: Request<api::SetLogFilterRequest>,
    ) -> Result<Response<api::SetLogFilterResponse>, Status> {
        let (before, filter) = (self.set_log_filter)(&request.get_ref().filter)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        Ok(Response::new(api::SetLogFilterResponse { filter, before }))
    }

    async fn failure_test(
        &self,
        request: Request<api::FailureTestRequest>,
    ) -> Result<Response<api::FailureTestResponse>, Status> {
        let test = match request.into_inner().test.as_str() {
            "clear" => None,
            name => Some(name.parse::<Injection>().map_err(|e| Status::invalid_argument(e.to_string()))?),
        };
        self.store.node.failure_test(test).map_err(|e| Status::failed_precondition(e.to_string()))?;
        Ok(Response::new(api::FailureTestResponse {}))
    }

    async fn memory(&self, _: Request<api::MemoryRequest>) -> Result<Response<api::MemoryResponse>, Status> {
        Ok(Response::new(api::MemoryResponse {
            figures: memory::figures(&self.store.node, &self.store.engine),
        }))
    }

    async fn health(
        &self,
        request: Request<api::HealthRequest>,
    ) -> Result<Response<api::HealthResponse>, Status> {
        self.all_health(request.extensions(), request.get_ref()).await.map(Response::new)
    }
}

/// Adds the key count and sizes of this store's replica to a keyspace's description.
fn with_figures(
    described: api::DescribeKeyspaceResponse,
    keyspace: &KvKeyspace,
) -> Result<api::DescribeKeyspaceResponse, pontoon_kv::StoreError> {
    let pontoon_kv::KeyspaceUsage { keys, logical_bytes, physical_bytes, reclaimable_bytes, .. } =
        keyspace.usage()?;
    Ok(api::DescribeKeyspaceResponse {
        revision: keyspace.revision(),
        compact_revision: keyspace.compact_revision()?,
        keys: Some(keys),
        db_size_bytes: physical_bytes,
        applied: keyspace.applied().0,
        restore: keyspace.unfinished_restore(),
        size: Some(api::StateSize { logical_bytes, physical_bytes, reclaimable_bytes }),
        ..described
    })
}
