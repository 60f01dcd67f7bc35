//! One run of a store's process, from its start to its crash or shutdown. It composes the log, the node and the peer
//! listener as `pontoon_node::Store` does.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use pontoon_node::storage::Header;
use pontoon_node::storage::disk::Disk;
use pontoon_node::transport::server_builder;
use pontoon_node::{
    GroupId, LogStore, MachineError, Node, NodeConfig, ReplicaId, StateMachine, StoreId, TransportConfig,
    create_lineage,
};
use pontoon_platform::task::spawn_blocking;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::checker::Checker;
use crate::disk::{Drive, LOG};
use crate::network::{Network, with_fixed_date};
use crate::observed::{Observer, Replica};
use crate::profile::{GroupPlan, Profile, initial_stores};
use crate::world::{Life, World, lock};

const CLUSTER_ID: u64 = 1;
/// The interval at which a process checks its health and follows changes of the placement.
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(250);

type AnyError = Box<dyn Error + Send + Sync>;

/// Opens the application's state machine, wrapped for the checker.
pub(crate) type OpenMachine =
    dyn Fn(Arc<dyn Disk>, Observer) -> Result<Box<dyn StateMachine>, MachineError> + Send + Sync;

/// The simulation state that survives the crashes and restarts of the stores' processes.
pub(crate) struct Site {
    pub(crate) world: Arc<World>,
    pub(crate) profile: Profile,
    pub(crate) plan: GroupPlan,
    /// Whether the nodes skip the comparison of initial voters, as earlier releases did.
    pub(crate) trusts_initial_voters: bool,
    pub(crate) network: Arc<Network>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) drives: BTreeMap<StoreId, Arc<Drive>>,
    /// The replica that each store should host for each group. This map replaces the real server's metadata
    /// registry.
    pub(crate) placement: Mutex<BTreeMap<(GroupId, StoreId), ReplicaId>>,
    /// The initial voters of the replicas whose stores have another member list than the rest.
    pub(crate) stale_members: Mutex<BTreeMap<(GroupId, StoreId), Vec<StoreId>>>,
    /// The replica that is being added or removed.
    pub(crate) changing: Mutex<Option<(GroupId, ReplicaId)>>,
    pub(crate) open_machine: Box<OpenMachine>,
}

pub(crate) struct Process {
    site: Arc<Site>,
    pub(crate) store: StoreId,
    pub(crate) life: Life,
    node: OnceLock<Node>,
    replicas: Mutex<BTreeMap<GroupId, Arc<Replica>>>,
    /// Whether a fault has made the disk fail, so that the store is expected to fail too.
    may_fail: AtomicBool,
    stop: CancellationToken,
    stopped: CancellationToken,
}

impl Process {
    pub(crate) fn start(site: Arc<Site>, store: StoreId) -> Arc<Self> {
        let process = Arc::new(Self {
            site,
            store,
            life: Life::new(),
            node: OnceLock::new(),
            replicas: Mutex::default(),
            may_fail: AtomicBool::new(false),
            stop: CancellationToken::new(),
            stopped: CancellationToken::new(),
        });
        tokio::spawn(Arc::clone(&process).run());
        process
    }

    /// Returns the node, once it has started.
    pub(crate) fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    /// Returns the group's replica, if it is open and serves requests.
    pub(crate) fn replica(&self, group: GroupId) -> Option<Arc<Replica>> {
        lock(&self.replicas).get(&group).cloned()
    }

    pub(crate) fn expect_failure(&self) {
        self.may_fail.store(true, Ordering::Relaxed);
    }

    /// Starts to shut the node down and to close its log.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    pub(crate) async fn stopped(&self) {
        self.stopped.cancelled().await;
    }

    async fn run(self: Arc<Self>) {
        let this = Arc::clone(&self);
        match blocking(move || this.start_node()).await {
            Ok(node) => {
                let node = self.node.get_or_init(|| node);
                tokio::select! {
                    biased;
                    () = self.stop.cancelled() => {}
                    Err(error) = self.serve(node) => self.report(&error),
                }
                node.shutdown().await;
                let log = node.log().clone();
                let _ = spawn_blocking(move || log.close()).await;
            }
            Err(error) => self.report(&error),
        }
        self.stopped.cancel();
    }

    fn report(&self, error: &AnyError) {
        if self.life.is_alive() && !self.may_fail.load(Ordering::Relaxed) {
            let causes = std::iter::successors(Some(&**error as &dyn Error), |error| (*error).source());
            let causes: Vec<_> = causes.map(ToString::to_string).collect();
            self.site
                .world
                .violate("stores keep running", format!("store {}: {}", self.store, causes.join(": ")));
        }
    }

    fn start_node(&self) -> Result<Node, AnyError> {
        let Site { world, profile, drives, .. } = &*self.site;
        let store = self.store;
        drives[&store].apply_damage(&self.life, &profile.log);
        let (log, recovery) = LogStore::open_on(drives[&store].open(LOG, &self.life), profile.log.clone())?;
        if recovery.doubt {
            world.event("torn log", format_args!("store {store}"));
        }
        if log.header().is_none() {
            create_lineage(&log, world.random(|rng| rng.next_u64()))?;
        }
        let mut transport = TransportConfig::new(CLUSTER_ID, store, store.to_string());
        transport.limits = profile.transport.clone();
        log.initialize(Header {
            cluster: CLUSTER_ID,
            store,
            name: transport.name.clone(),
            peer_address: String::new(),
            client_address: String::new(),
        })?;
        let node = Node::start(NodeConfig { store, ..profile.node.clone() }, 0, log, transport)?;
        if profile.uses_leases {
            node.use_leases();
        }
        if self.site.trusts_initial_voters {
            node.trust_registry();
        }
        Ok(node)
    }

    /// Serves peers and hosts replicas until the store fails.
    async fn serve(self: &Arc<Self>, node: &Node) -> Result<Infallible, AnyError> {
        let Site { network, drives, .. } = &*self.site;
        let others = drives.keys().filter(|store| **store != self.store);
        let peers: BTreeMap<_, _> =
            others.map(|to| (*to, network.address(&self.life, self.store, *to))).collect();
        for (store, address) in &peers {
            node.transport().set_peer(*store, address.clone());
        }
        let service = node.transport().peer_service().map_response(with_fixed_date);
        let incoming = UnboundedReceiverStream::new(network.listen(self.store)).map(Ok::<_, io::Error>);
        let host_replicas = async {
            node.handshake(&peers).await?;
            loop {
                self.follow_placement(node).await?;
                tokio::time::sleep(SUPERVISION_INTERVAL).await;
                if let Some(group) = node.stopped_replicas().borrow().first() {
                    return Err(format!("the state machine of group {group} has failed").into());
                }
            }
        };
        tokio::select! {
            biased;
            ended = server_builder().serve_with_incoming(service, incoming) => {
                Err(format!("the peer listener has ended: {ended:?}").into())
            }
            fenced = node.fenced() => Err(format!("it was fenced: {}", fenced.reason).into()),
            reason = node.until_failed() => Err(reason.to_string().into()),
            failed = host_replicas => failed,
        }
    }

    /// Opens the replicas that are placed on this store, and destroys those that are not.
    async fn follow_placement(self: &Arc<Self>, node: &Node) -> Result<(), AnyError> {
        for &group in self.site.profile.groups.keys() {
            let placed = lock(&self.site.placement).get(&(group, self.store)).copied();
            if node.log().replica(group).is_some_and(|present| Some(present) != placed) {
                lock(&self.replicas).remove(&group);
                node.destroy_group(group).await?;
            }
            if let Some(id) = placed.filter(|_| self.replica(group).is_none()) {
                let (this, node) = (Arc::clone(self), node.clone());
                let replica = blocking(move || this.open(&node, group, id)).await?;
                lock(&self.replicas).insert(group, replica);
            }
        }
        Ok(())
    }

    fn open(&self, node: &Node, group: GroupId, id: ReplicaId) -> Result<Arc<Replica>, AnyError> {
        let Site { world, profile, checker, drives, open_machine, .. } = &*self.site;
        let replica = Replica::new(group, id);
        let observer = Observer {
            world: Arc::clone(world),
            checker: Arc::clone(checker),
            life: self.life.clone(),
            replica: Arc::clone(&replica),
            profile: profile.groups[&group],
        };
        let machine = open_machine(drives[&self.store].open(&format!("{group}-{id}"), &self.life), observer)?;
        let stale = lock(&self.site.stale_members).get(&(group, self.store)).cloned();
        let stores = stale.unwrap_or_else(|| initial_stores(group, self.site.plan.stores).collect());
        let voters: Vec<_> = stores.into_iter().map(|store| ReplicaId { store, number: 1 }).collect();
        if voters.contains(&id) {
            node.open_group(group, &voters, machine)?;
        } else {
            node.join_group(group, id, machine)?;
        }
        Ok(replica)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AnyError> + Send + 'static,
) -> Result<T, AnyError> {
    spawn_blocking(work).await?
}
