//! The services that a simulated store adds to `pontoon_cluster::runtime`, in place of the server's listeners.

use std::io;
use std::sync::Arc;

use pontoon_archive::{Archivist, KeyPolicy};
use pontoon_cluster::dormant::Positions;
use pontoon_cluster::placement::CatchUp;
use pontoon_cluster::runtime::Runtime;
use pontoon_cluster::{KeyspaceDirectory, NodeConsensus, Schemes};
use pontoon_gateway::Tunnels;
use pontoon_kv::{Engine, EtcdServices};
use pontoon_node::Node;
use pontoon_node::meta::Registry;
use pontoon_node::transport::server_builder;
use pontoon_node_sim::world::Life;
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

/// The parts of a running store that clients, the operator and the checks use.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) node: Node,
    pub(crate) engine: Engine,
    pub(crate) directory: Arc<KeyspaceDirectory>,
    pub(crate) etcd: EtcdServices<NodeConsensus>,
    /// The check behind `/readyz`.
    pub(crate) readiness: Arc<CatchUp>,
    /// The admin API, in the scenarios that use it.
    pub(crate) admin: Option<Routes>,
    /// The client listener, in the scenarios that use it.
    pub(crate) gateway: Option<Gateway>,
    registry: watch::Receiver<Arc<Registry>>,
}

impl Services {
    /// Starts the etcd services and the continuous backup.
    pub(crate) fn start(runtime: &Runtime, site: &Site, life: &Life, tunnels: Option<Tunnels>) -> Self {
        let Runtime { node, engine, registry, directory, header, .. } = runtime;
        let archivist = Archivist {
            node: node.clone(),
            engine: engine.clone(),
            directory: Arc::clone(directory),
            registry: registry.clone(),
            cluster: CLUSTER_ID,
            bucket: site.objects.bucket(life),
            keys: KeyPolicy { allows_unencrypted: true, abandoned: None },
            keep: site.profile.backup_keep,
        };
        if site.cluster == CLUSTER_ID && site.profile.has_backup {
            runtime.background(archivist.run_every(site.profile.backup_interval));
        }
        let schemes = Schemes { clients_encrypted: false, peers_encrypted: false };
        let consensus = NodeConsensus::new(node.clone(), registry.clone(), header, ELECTION_TIMEOUT, schemes);
        let positions = Positions::new(node.clone(), registry.clone(), site.cluster);
        let etcd = runtime.serve_keyspaces(consensus.with_standby(site.is_standby), Arc::default());
        Self {
            node: node.clone(),
            engine: engine.clone(),
            directory: Arc::clone(directory),
            admin: site.profile.has_admin_api.then(|| crate::admin::routes(runtime, site, &etcd)),
            gateway: site.profile.gateway.map(|settings| Gateway::start(runtime, &etcd, settings, tunnels)),
            etcd,
            readiness: Arc::new(CatchUp::new(node.clone(), registry.clone()).with_dormant(positions)),
            registry: registry.clone(),
        }
    }

    /// Returns this store's copy of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }

    pub(crate) fn watched_registry(&self) -> watch::Receiver<Arc<Registry>> {
        self.registry.clone()
    }
}

/// Serves the peer listener on the simulated network, until the handle is dropped. Also returns its tunnels, if the stores forward calls.
pub(crate) fn serve_peers(runtime: &Runtime, site: &Site) -> (AbortOnDropHandle<()>, Option<Tunnels>) {
    let routes = runtime.peer_routes(|membership| membership);
    // Without a fixed `date` header, hyper adds the real time, which would change the trace.
    let service = ServiceExt::<Request<Body>>::map_response(routes, |mut response: Response<Body>| {
        let date = HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT");
        response.headers_mut().insert(header::DATE, date);
        response
    });
    let accepted = site.network.listen(runtime.header.store);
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
    let (tunnels, others) = Tunnels::split(Box::pin(piped), runtime.node.transport().clone());
    let server = server_builder().serve_with_incoming(service, others);
    (AbortOnDropHandle::new(tokio::spawn(runtime.tasks.lasting(server))), Some(tunnels))
}
