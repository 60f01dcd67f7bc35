//! Assembles a simulated store's services as the server does, and puts simulated listeners in front of them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_archive::KeyPolicy;
use pontoon_assembly::{Assembly, Backup, Process, Settings, assemble};
use pontoon_cluster::placement::CatchUp;
use pontoon_cluster::runtime::Runtime;
use pontoon_cluster::{NodeConsensus, StoreHandle};
use pontoon_common::UsageError;
use pontoon_gateway::files::Files;
use pontoon_gateway::{ClientSettings, ExposedPorts, StartupStage, Tls, Tunnels};
use pontoon_kv::EtcdServices;
use pontoon_node::transport::server_builder;
use pontoon_node_sim::world::Life;
use pontoon_registry::Registry;
use pontoon_tls::{ClientStream, ConnectionLimit};
use tokio::io::{copy_bidirectional, duplex};
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tonic::service::Routes;
use tower::ServiceExt;

use crate::gateway::{Gateway, PIPE_BYTES};
use crate::site::{CLUSTER_ID, Site};
use crate::startup::ELECTION_TIMEOUT;

const REQUESTS_MAX: usize = 50_000;
const POOL_BYTES: usize = 64 << 20;

/// The parts of a running store that clients, the operator and the checks use.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) store: StoreHandle,
    pub(crate) etcd: EtcdServices<NodeConsensus>,
    /// The check behind `/readyz`.
    pub(crate) readiness: Arc<CatchUp>,
    /// The admin API, without the checks of a listener.
    pub(crate) admin: Routes,
    /// The client listener, in the scenarios that use it.
    pub(crate) gateway: Option<Gateway>,
    progress: watch::Sender<StartupStage>,
}

fn settings(site: &Site, life: &Life) -> Settings {
    let (profile, unlimited) = (&site.profile, || ConnectionLimit::new(usize::MAX));
    let files = Files { limit: usize::MAX, clients: unlimited(), peers: unlimited(), metrics: unlimited() };
    Settings {
        data_dir: "/".into(),
        limits: profile.limits,
        election_timeout: ELECTION_TIMEOUT,
        is_standby: site.is_standby,
        // Moves, and the raise after `standby unfence`, need the latest cluster version.
        finalize_after: profile.finalizes.then_some(Duration::ZERO),
        tls: Tls::default(),
        has_tunnels: profile.gateway.is_some_and(|gateway| gateway.forwards),
        ports: ExposedPorts::default(),
        is_insecure: true,
        listed_peers: Vec::new(),
        audit_lines: None,
        has_fair_queue: profile.gateway.is_none_or(|gateway| gateway.has_fair_queue),
        clients: ClientSettings {
            places: Arc::clone(&files.clients),
            requests_max: profile.gateway.map_or(REQUESTS_MAX, |gateway| gateway.requests_max),
            pool_bytes: POOL_BYTES,
            first_admin: None,
            origins: Vec::new(),
            hosts: Vec::new(),
            keyspace_metrics: None,
            traces: None,
        },
        files,
        backup: (site.cluster == CLUSTER_ID && profile.has_backup).then(|| Backup {
            bucket: site.objects.bucket(life),
            keys: KeyPolicy { allows_unencrypted: true, abandoned: None },
            keep: profile.backup_keep,
            interval: profile.backup_interval,
        }),
        process: Process {
            settings: Vec::new(),
            starts: Default::default(),
            stdout: |_| {},
            lost_lines: || 0,
            recent_log: String::new,
            set_log_filter: |_| Err(UsageError::new("the simulation has one log filter")),
        },
    }
}

impl Services {
    /// Starts the services and the listeners. The peer listener runs until the returned handle is dropped.
    pub(crate) fn start(
        runtime: &Runtime,
        site: &Site,
        life: &Life,
    ) -> (Self, Option<AbortOnDropHandle<()>>) {
        let Assembly { services, peer_routes, backup } = assemble(runtime, settings(site, life));
        if let Some(backup) = backup {
            runtime.background(backup);
        }
        // A crashed process must not replace the listener of its successor.
        let (peer_server, tunnels) = life.is_alive().then(|| serve_peers(runtime, site, peer_routes)).unzip();
        if let Some(tunnels) = tunnels.flatten() {
            services.serve_stores(runtime, tunnels);
        }
        let this = Self {
            store: runtime.store.clone(),
            etcd: services.etcd,
            readiness: Arc::new(CatchUp::new(runtime.store.clone())),
            admin: services.server.unguarded(),
            gateway: site.profile.gateway.map(|settings| Gateway::start(runtime, services.server, settings)),
            progress: services.progress,
        };
        (this, peer_server)
    }

    /// Records that the store's replicas are open.
    pub(crate) fn begin_serving(&self) {
        self.progress.send_replace(StartupStage::Serving);
    }

    /// Returns this store's copy of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.store.registry()
    }
}

/// Serves the peer listener on the simulated network, until the handle is dropped. Also returns its tunnels, if the stores forward calls.
fn serve_peers(runtime: &Runtime, site: &Site, routes: Routes) -> (AbortOnDropHandle<()>, Option<Tunnels>) {
    // Without a fixed `date` header, hyper adds the real time, which would change the trace.
    let service = ServiceExt::<Request<Body>>::map_response(routes, |mut response: Response<Body>| {
        let date = HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT");
        response.headers_mut().insert(header::DATE, date);
        response
    });
    let accepted = site.network.listen(runtime.store.header.store);
    let accepted = UnboundedReceiverStream::new(accepted);
    if !site.profile.gateway.is_some_and(|settings| settings.forwards) {
        let server = server_builder().serve_with_incoming(service, accepted.map(Ok::<_, io::Error>));
        return (AbortOnDropHandle::new(tokio::spawn(runtime.tasks.lasting(server))), None);
    }
    let limit = ConnectionLimit::new(usize::MAX);
    let piped = accepted.map(move |mut socket| {
        let (mut near, far) = duplex(PIPE_BYTES);
        tokio::spawn(async move { _ = copy_bidirectional(&mut socket, &mut near).await });
        ClientStream::in_memory(far, &limit)
    });
    let (tunnels, others) = Tunnels::split(Box::pin(piped), runtime.store.node.transport().clone());
    let server = server_builder().serve_with_incoming(service, others);
    (AbortOnDropHandle::new(tokio::spawn(runtime.tasks.lasting(server))), Some(tunnels))
}
