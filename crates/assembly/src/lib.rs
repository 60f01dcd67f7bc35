//! Assembles a store's services around its [`Runtime`]: etcd's services, the gateway, the audit log, the admin API and the continuous
//! backup.
//!
//! The server and the simulation both call [`assemble`], and add their own listeners. The tasks that it starts use only the clocks
//! and threads of `pontoon_platform`, so a simulation is deterministic. [`Services::observe`] starts the others.

mod settings;

use std::sync::Arc;

use axum::Router;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_admin::{AdminService, HealthFacts};
use pontoon_archive::{Archivist, AskHealth};
use pontoon_cluster::runtime::Runtime;
use pontoon_cluster::{JoinRules, NodeConsensus, Schemes, upgrade};
use pontoon_gateway::health::{Measured, MetricsPage};
use pontoon_gateway::recent::RecentStats;
use pontoon_gateway::{
    AuditLog, ClientConnections, ClientServer, ClientServices, DefaultKeyspace, Exposure, FairQueue, Relay,
    RequestTimes, Stages, StartupStage, Tunnels, WithoutAdmin, health,
};
use pontoon_kv::{EtcdServices, MaintenanceStats};
use pontoon_proto::v1::HealthRequest;
use pontoon_proto::v1::admin_server::Admin as _;
use pontoon_registry::AUDIT_NAME;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::Routes;

pub use self::settings::{Backup, Process, Settings};

/// The result of [`assemble`].
pub struct Assembly {
    /// The services for clients and operators.
    pub services: Services,
    /// The services of the peer listener.
    pub peer_routes: Routes,
    /// The continuous backup. The caller chooses its thread, because it hashes, compresses and encrypts objects of many megabytes.
    pub backup: Option<BoxFuture<'static, ()>>,
}

impl std::fmt::Debug for Assembly {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Assembly").finish_non_exhaustive()
    }
}

/// The services of a running store. They hold its engine, so drop them before [`Runtime::stop`].
#[derive(Clone, Debug)]
pub struct Services {
    /// etcd's services.
    pub etcd: EtcdServices<NodeConsensus>,
    /// The admin API.
    pub admin: AdminService,
    /// The server of the client listeners.
    pub server: ClientServer,
    /// The metrics and the health probes.
    pub pages: Router,
    /// The store's startup stage.
    pub stages: Stages,
    /// Advances [`Self::stages`].
    pub progress: watch::Sender<StartupStage>,
    times: RequestTimes,
}

/// Creates a store's services, and starts their tasks on `runtime`.
pub fn assemble(runtime: &Runtime, settings: Settings) -> Assembly {
    let Settings { mut tls, files, ports, limits, process, .. } = settings;
    let store = &runtime.store;
    if settings.has_tunnels {
        tls.stores = tls.stores.through(store.node.transport().clone());
    }

    let schemes = Schemes { clients_encrypted: tls.clients.is_some(), peers_encrypted: tls.peers.is_some() };
    let consensus = NodeConsensus::new(
        store.clone(),
        settings.election_timeout,
        schemes,
        tls.clients.clone(),
        settings.is_standby,
    );
    let upkeep = Arc::<MaintenanceStats>::default();
    let etcd = runtime.serve_keyspaces(consensus, Arc::clone(&upkeep));

    let (audit_log, audit_writer) = AuditLog::begin(settings.audit_lines, process.stdout, store.clone());
    let default_keyspace = DefaultKeyspace::new(store.clone(), tls.stores.clone());
    let sees_certificates = ports.requires_certificates;
    let without_admin = Arc::new(WithoutAdmin::new(
        default_keyspace.clone(),
        settings.is_insecure,
        sees_certificates,
        settings.listed_peers,
    ));
    let exposure = Exposure::new(store.clone(), ports, tls.clone());
    let peer_routes = runtime.peer_routes(JoinRules {
        peer_tls: tls.peers.clone(),
        client_tls: tls.clients.clone(),
        audit: Arc::<AuditLog>::clone(&audit_log),
        unannounced: Arc::<WithoutAdmin>::clone(&without_admin),
    });

    let (progress, stages) = Stages::at_start();
    let times =
        RequestTimes::new(FairQueue::new(settings.has_fair_queue), Arc::clone(store.engine.accounts()));
    let lately = RecentStats::new(store.clone(), times.clone());
    let measured = Measured {
        store: store.clone(),
        requests: times.clone(),
        lately: Arc::clone(&lately),
        tls: tls.clone(),
    };
    let pages =
        health::routes(measured, upkeep, stages.clone(), files.clone(), exposure.clone(), process.lost_lines);

    let admin = AdminService {
        store: store.clone(),
        peer_address: runtime.own.peer_address.clone(),
        client_address: runtime.own.client_address.clone(),
        dialer: tls.stores.clone(),
        relay: Relay::new(store.registry.clone()),
        sees_certificates,
        exposure,
        default_keyspace,
        files,
        health: Arc::new(HealthFacts {
            started: Instant::now(),
            tls: tls.clone(),
            settings: process.settings,
            starts: process.starts,
            metrics: MetricsPage::of(pages.clone()),
            recent_log: process.recent_log,
            restorable: Default::default(),
        }),
        data_dir: settings.data_dir,
        limits,
        lately,
        trends: Arc::default(),
        audit_log: Arc::clone(&audit_log),
        connections: ClientConnections::new(store),
        saves: Default::default(),
        set_log_filter: process.set_log_filter,
    };
    let served = ClientServices {
        store: store.clone(),
        stages: stages.clone(),
        etcd: etcd.clone(),
        admin: pontoon_admin::routes(admin.clone()),
        pages: pages.clone(),
        tls,
        times: times.clone(),
        connections: admin.connections.clone(),
        without_admin,
        auditor: audit_log,
    };
    let server = ClientServer::new(served, settings.clients);

    runtime.background(audit_writer.run(server.inside(AUDIT_NAME)));
    if let Some(delay) = settings.finalize_after {
        runtime.background(upgrade::finalize_after(store.node.clone(), store.registry.clone(), delay));
    }
    let backup = settings.backup.map(|Backup { bucket, keys, keep, interval }| {
        let health = ask_health(settings.has_tunnels.then(|| admin.clone()));
        Archivist { store: store.clone(), bucket, keys, keep }.run(interval, health)
    });
    Assembly {
        services: Services { etcd, admin, server, pages, stages, progress, times },
        peer_routes,
        backup,
    }
}

/// Returns a function that collects the state of each store's continuous backup. Without `admin`, it finds none.
fn ask_health(admin: Option<AdminService>) -> AskHealth {
    Box::new(move || {
        let (admin, request) =
            (admin.clone(), HealthRequest { backups_only: true, ..HealthRequest::default() });
        async move { admin?.health(tonic::Request::new(request)).await.ok().map(tonic::Response::into_inner) }
            .boxed()
    })
}

impl Services {
    /// Serves the calls of the other stores, and moves calls and clients away from stores that cannot serve them.
    pub fn serve_stores(&self, runtime: &Runtime, tunnels: Tunnels) {
        runtime.background(self.server.follow_health());
        runtime
            .spawn(runtime.tasks.lasting(self.server.clone().serve_tunnels(tunnels, runtime.stop.clone())));
    }

    /// Starts the tasks that read the system's clocks, files or `/proc`, which a simulation cannot run: statistics, accounts, the
    /// timeline, distributed rate limits, and the reloading and expiry of certificates.
    pub fn observe(&self, runtime: &Runtime) {
        let admin = &self.admin;
        runtime.background(Arc::clone(&admin.lately).watch());
        runtime.background(admin.clone().observe(self.times.clone()));
        runtime.background(self.server.run_distributed_limits());
        runtime.background(admin.health.tls.clone().watch());
        runtime.background(admin.exposure.clone().log_token_expiry());
    }
}
