//! Composes a running store as `pontoon-server` does, without the gateway and the admin API.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_archive::Archivist;
use pontoon_cluster::dormant::{self, Positions};
use pontoon_cluster::fatal_errors::Tasks;
use pontoon_cluster::placement::{Downtime, SiteReporter};
use pontoon_cluster::{
    AddressBook, Comparer, Followed, Granted, KeyspaceDirectory, Members, MembershipService, NodeConsensus,
    Reconciler, ReopenBackoff, Repairer, ReplicasService, Schemes, states,
};
use pontoon_kv::{Engine, EtcdServices, expire_leases, run_maintenance};
use pontoon_node::meta::{GroupRecord, META_GROUP, Registry, RegistryMachine, StoreRecord, StoreState};
use pontoon_node::transport::{FEATURES, server_builder};
use pontoon_node::{LogStore, Node, NodeConfig, ReplicaId, StartError, StoreId, TransportConfig};
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::peer::v1::dormant_server::DormantServer;
use pontoon_proto::peer::v1::membership_server::MembershipServer;
use pontoon_proto::peer::v1::replicas_server::ReplicasServer;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tower::ServiceExt;

use crate::site::{CLUSTER_ID, client_address, peer_address, store_name};
use crate::startup::{ELECTION_TIMEOUT, Opened, Startup};

/// How long the store's tasks may take to end at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The parts of a running store that clients, the operator and the checks use.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) node: Node,
    pub(crate) engine: Engine,
    pub(crate) directory: Arc<KeyspaceDirectory>,
    pub(crate) etcd: EtcdServices<NodeConsensus>,
    registry: watch::Receiver<Arc<Registry>>,
}

impl Services {
    /// Returns this store's copy of the registry.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.registry.borrow())
    }
}

pub(crate) fn start_node(startup: &Startup, log: LogStore, seed: u64) -> Result<Node, StartError> {
    let (store, profile) = (startup.store, &startup.site.profile.runtime);
    let mut transport = TransportConfig::new(CLUSTER_ID, store, store_name(store));
    transport.advertise = peer_address(store);
    transport.limits = profile.transport.clone();
    let node = Node::start(NodeConfig { store, ..profile.node.clone() }, seed, log, transport)?;
    node.trust_registry();
    if profile.uses_leases {
        node.use_leases();
    }
    Ok(node)
}

/// A store whose node is running.
pub(crate) struct Store<'a> {
    startup: &'a Startup,
    services: Services,
    consensus: NodeConsensus,
    downtime: Downtime,
    pub(crate) tasks: Tasks,
    /// Ends the tasks.
    pub(crate) stop: CancellationToken,
}

impl<'a> Store<'a> {
    pub(crate) fn new(startup: &'a Startup, node: Node, opened: &Opened) -> Self {
        let (profile, stop) = (&startup.site.profile, CancellationToken::new());
        let (engine, registry) = (opened.engine.clone(), opened.registry.clone());
        dormant::leave(&node, &engine, profile.dormant_above, None);
        if node.dormant_count() > 0 {
            startup.site.world.event("dormant keyspaces", format_args!("store {}", startup.store));
        }
        let schemes = Schemes { clients_encrypted: false, peers_encrypted: false };
        let consensus =
            NodeConsensus::new(node.clone(), registry.clone(), &opened.header, ELECTION_TIMEOUT, schemes);
        let directory = Arc::<KeyspaceDirectory>::default();
        let etcd = EtcdServices::new(consensus.clone(), Arc::clone(&directory) as _, profile.limits);
        Self {
            startup,
            services: Services { node, engine, directory, etcd, registry },
            consensus,
            downtime: Downtime::new(Some(profile.rebuild_after)),
            tasks: Tasks::new(stop.clone()),
            stop,
        }
    }

    /// Spawns a task that is cancelled at shutdown.
    fn background<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = task => {}
            }
        });
    }

    fn positions(&self) -> Positions {
        Positions::new(self.services.node.clone(), self.services.registry.clone(), CLUSTER_ID, None)
    }

    pub(crate) fn serve_peers(&self) -> Option<AbortOnDropHandle<()>> {
        // A crashed process must not replace the listener of its successor.
        if !self.startup.life.is_alive() {
            return None;
        }
        let Services { node, engine, registry, .. } = &self.services;
        let membership = MembershipService::new(node.clone(), registry.clone(), CLUSTER_ID);
        let routes = node
            .transport()
            .peer_routes()
            .add_service(MembershipServer::new(membership.replacing(self.downtime.clone())))
            .add_service(ReplicasServer::new(ReplicasService::new(node.clone(), engine.clone(), CLUSTER_ID)))
            .add_service(DormantServer::new(self.positions()));
        // Without a fixed `date` header, hyper adds the real time, which would change the trace.
        let service = ServiceExt::<Request<Body>>::map_response(routes, |mut response: Response<Body>| {
            let date = HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT");
            response.headers_mut().insert(header::DATE, date);
            response
        });
        let accepted = self.startup.site.network.listen(self.startup.store);
        let incoming = UnboundedReceiverStream::new(accepted).map(Ok::<_, io::Error>);
        let server = server_builder().serve_with_incoming(service, incoming);
        Some(AbortOnDropHandle::new(tokio::spawn(self.tasks.lasting(server))))
    }

    fn reconciler(&self) -> Reconciler {
        let Services { node, engine, directory, registry, .. } = self.services.clone();
        let store = self.startup.store;
        Reconciler {
            own: StoreRecord {
                store: store.0,
                name: store_name(store),
                peer_address: peer_address(store),
                client_address: client_address(store),
                features: FEATURES,
                lineage: node.identity().lineage,
                start: node.identity().start,
                ..StoreRecord::default()
            },
            whereabouts: Arc::new(AddressBook::new(&self.startup.dial, &[])),
            advertised: node.advertised(),
            data_dir: self.startup.dir.clone(),
            stopped: node.stopped_replicas(),
            revivals: ReopenBackoff::default(),
            followed: Followed::default(),
            node,
            engine,
            directory,
            registry,
        }
    }

    /// Completes the handshake with the peers, opens the replicas, and starts the store's tasks.
    pub(crate) async fn start(
        &self,
        machine: RegistryMachine,
        granted: Option<Granted>,
    ) -> anyhow::Result<Services> {
        let Services { node, engine, directory, registry, .. } = &self.services;
        let Startup { site, store, dir, .. } = self.startup;
        let (known, mut reconciler) = (self.services.registry(), self.reconciler());
        reconciler.dial(&known);
        self.background(self.positions().send_to_all());
        let (consensus, limits) = (Arc::new(self.consensus.clone()), site.profile.limits);
        self.background(expire_leases(engine.clone(), Arc::clone(&consensus)));
        self.background(run_maintenance(engine.clone(), consensus, limits, None, Arc::default()));
        let archivist = Archivist {
            node: node.clone(),
            engine: engine.clone(),
            directory: Arc::clone(directory),
            registry: registry.clone(),
            cluster: CLUSTER_ID,
            bucket: site.objects.bucket(&self.startup.life),
            keep: site.profile.backup_keep,
        };
        self.background(archivist.run_every(site.profile.backup_interval));

        node.handshake(&self.handshake_peers(&known, granted.as_ref())).await?;
        let joins_as = granted.map(|granted| ReplicaId { store: *store, number: granted.replica_number });
        let founders = known.meta.as_ref().map(GroupRecord::founder_ids).unwrap_or_default();
        let opener = node.clone();
        spawn_blocking(move || match joins_as {
            Some(own) => opener.join_group(META_GROUP, own, Box::new(machine)),
            None => opener.open_group(META_GROUP, &founders, Box::new(machine)),
        })
        .await??;
        if joins_as.is_some() {
            self.catch_up_with_registry().await;
        } else {
            reconciler.open_groups(&self.services.registry()).await;
        }

        let members = Members { node: node.clone(), registry: registry.clone() };
        let Services { node, engine, registry, .. } = self.services.clone();
        self.tasks.spawn(self.tasks.lasting(reconciler.run(self.stop.clone())));
        self.tasks.spawn(self.tasks.lasting(members.run_with(self.downtime.clone(), self.stop.clone())));
        let reporter = SiteReporter {
            node: node.clone(),
            engine: engine.clone(),
            registry: registry.clone(),
            data_dir: dir.clone(),
            site: pontoon_node::meta::Site::default(),
        };
        self.background(reporter.run());
        self.background(states::monitor_engine(engine.clone(), node.clone()));
        let repairer = Repairer {
            node: node.clone(),
            engine: engine.clone(),
            registry: registry.clone(),
            directory: Arc::clone(directory),
            cluster: CLUSTER_ID,
            links: None,
            scrub_interval: Some(SCRUB_INTERVAL),
        };
        self.background(repairer.run());
        let comparer = Comparer { node, engine, registry, cluster: CLUSTER_ID, links: None };
        self.tasks.spawn(comparer.run(self.stop.clone()));
        Ok(self.services.clone())
    }

    /// Waits briefly for the tasks to end.
    pub(crate) async fn drain(&self) {
        let _ = timeout(DRAIN_TIMEOUT, self.tasks.end()).await;
    }

    fn handshake_peers(&self, known: &Registry, granted: Option<&Granted>) -> BTreeMap<StoreId, String> {
        let node = &self.services.node;
        let Some(granted) = granted else {
            let others =
                known.stores.values().filter(|it| it.id() != node.store() && !node.is_removed(it.id()));
            return others.map(|other| (other.id(), other.name.clone())).collect();
        };
        for peer in &granted.stores {
            node.transport().set_peer(StoreId(peer.store), self.startup.dial[&peer.name].to_string());
        }
        granted.stores.iter().map(|peer| (StoreId(peer.store), peer.name.clone())).collect()
    }

    /// Waits until a joining store's registry lists it as a member, or until it leads the meta group.
    async fn catch_up_with_registry(&self) {
        let node = &self.services.node;
        loop {
            let state = self.services.registry().stores.get(&node.store().0).map(StoreRecord::state);
            if state.is_some_and(|state| state != StoreState::Joining)
                || (node.leads(META_GROUP) && node.read_barrier(META_GROUP).await.is_ok())
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
