//! Starts a store's components in order, and stops them. `pontoon-assembly` adds the gateway and the admin API to
//! this, for the server and for the simulation.
//!
//! The order is: [`DataDir::prepare_join`] and [`DataDir::join`], [`DataDir::open`], [`Runtime::start`],
//! [`Runtime::discover_peers`], the peer listener with [`Runtime::peer_routes`], [`Runtime::participate`], and
//! [`Runtime::stop`].

mod open;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_kv::{EtcdServices, Limits, MaintenanceStats, Retention};
use pontoon_node::internal::RegistryMachine;
use pontoon_node::lineage::{Fenced, awaits_introduction};
use pontoon_node::{Node, NodeConfig};
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_proto::peer::features;
use pontoon_proto::peer::v1::dormant_server::DormantServer;
use pontoon_proto::peer::v1::membership_server::MembershipServer;
use pontoon_proto::peer::v1::replicas_server::ReplicasServer;
use pontoon_proto::peer::v1::survivor_server::SurvivorServer;
use pontoon_raft_core::types::{ReplicaId, StoreId};
use pontoon_registry::{GroupRecord, META_GROUP, Registry, Site, StoreRecord, StoreState};
use pontoon_transport::TransportConfig;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

pub use self::open::{DataDir, Identity, Opened};
use crate::access::AccessEnforcer;
use crate::consensus::NodeConsensus;
use crate::handle::{Components, StoreHandle};
use crate::membership::driver::Members;
use crate::membership::join::{AwaitedPeers, Granted, JoinRules, MembershipService};
use crate::net::address_book::{AddressBook, alternate_addresses};
use crate::placement::{Downtime, SiteReporter};
use crate::recovery::survey::Surveyor;
use crate::replicas::compare::{self, ReplicasService};
use crate::replicas::directory::KeyspaceDirectory;
use crate::replicas::dormant::{self, Positions};
use crate::replicas::purges;
use crate::replicas::reconcile::{Followed, Reconciler};
use crate::replicas::reopen_backoff::ReopenBackoff;
use crate::replicas::repair::Repairer;
use crate::startup::data_dir::wrong_state;
use crate::startup::states;
use crate::supervision::fatal_errors::{self, Tasks};
use crate::supervision::shutdown;
use pontoon_common::{HostPort, NamedAddress, random_u64};

/// How long requests in flight may take to finish once the store stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a joining store checks whether it leads the meta group.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The message size limit of the peer listener's services that unknown peers can call.
const JOIN_BYTES_MAX: usize = 16 << 10;

/// The settings of a running store.
#[derive(Debug)]
pub struct Settings {
    /// The node's settings.
    pub node: NodeConfig,
    /// The transport's settings, which include the advertised peer address and the TLS settings for calls to peers.
    pub transport: TransportConfig,
    /// The advertised client address.
    pub client_address: String,
    /// The addresses at which other stores are dialled, by name. They override all other sources.
    pub dial: BTreeMap<String, HostPort>,
    /// The fallback addresses of unreachable stores.
    pub initial_cluster: Vec<NamedAddress>,
    /// The store's zone and listeners.
    pub site: Site,
    /// Whether leaders serve reads under a lease.
    pub lease_reads: bool,
    /// The number of keyspaces above which idle ones stay dormant after the start.
    pub dormant_above: usize,
    /// The default retention of the keyspaces' history.
    pub retention: Option<Retention>,
    /// The default limits of the keyspaces.
    pub limits: Limits,
    /// The downtime after which a store's replicas are rebuilt elsewhere.
    pub rebuild_after: Option<Duration>,
    /// The time from the start of one scrub to the next.
    pub scrub_interval: Option<Duration>,
}

/// The reason why a store stops.
#[derive(Debug)]
pub enum End {
    /// The store received a shutdown signal.
    Signal,
    /// The store is fenced: the cluster has permanently rejected its data directory.
    Fenced(Fenced),
    /// An essential component has failed.
    Failed(String),
}

/// A store whose node is running.
#[derive(Debug)]
pub struct Runtime {
    /// This store.
    pub store: StoreHandle,
    /// The record that the store announces to the registry.
    pub own: StoreRecord,
    /// The background tasks.
    pub tasks: Tasks,
    /// Cancelled when the store shuts down.
    pub stop: CancellationToken,
    data_dir: PathBuf,
    settings: Settings,
    downtime: Downtime,
    positions: Positions,
    surveyor: Surveyor,
    awaited: AwaitedPeers,
}

/// The inputs of [`Runtime::participate`].
#[derive(Debug)]
pub struct Pending {
    reconciler: Reconciler,
    machine: RegistryMachine,
    registry_lost: bool,
    /// The registry as this store knew it at start-up.
    known: Arc<Registry>,
    /// The peers for the start-up handshake.
    others: BTreeMap<StoreId, String>,
    /// For a joining store, its assigned replica of the meta group.
    joins_as: Option<ReplicaId>,
}

impl Pending {
    /// Returns whether the store is joining a running cluster.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.joins_as.is_some()
    }
}

impl Runtime {
    /// Starts the node and registers the peers, but opens no replica. Blocks.
    ///
    /// # Errors
    /// The log cannot be written, or the node does not start. The error is then a [`pontoon_node::StartError`].
    pub fn start(
        opened: Opened,
        settings: Settings,
        stop: CancellationToken,
    ) -> anyhow::Result<(Self, Pending)> {
        let Opened { dir, header, registry, engine, machine, granted, registry_lost } = opened;
        let known = Arc::clone(&registry.borrow());
        let node = Node::start(settings.node.clone(), random_u64()?, dir.log, settings.transport.clone())
            .context("cannot start the node")?;
        RegistryMachine::record_initial(node.log(), &known).context("cannot write to the log")?;
        node.trust_registry();
        let enforce_version = crate::upgrade::enforce_version(&node, registry.clone());
        if settings.lease_reads {
            node.use_leases();
        }
        dormant::leave(&node, &engine, settings.dormant_above, settings.retention);
        let own = StoreRecord {
            store: header.store.0,
            name: header.name.clone(),
            peer_address: settings.transport.advertise.clone(),
            client_address: settings.client_address.clone(),
            features: features::SUPPORTED,
            lineage: node.identity().lineage,
            start: node.identity().start,
            ..StoreRecord::default()
        };
        let address_book = Arc::new(AddressBook::new(&settings.dial, &settings.initial_cluster));
        let directory = Arc::default();
        let store = StoreHandle::new(Components { node, engine, registry, directory, header });
        let node = &store.node;
        let reconciler = Reconciler {
            store: store.clone(),
            own: own.clone(),
            whereabouts: Arc::clone(&address_book),
            advertised: node.advertised(),
            data_dir: dir.path.clone(),
            stopped: node.stopped_replicas(),
            revivals: ReopenBackoff::default(),
            followed: Followed::default(),
        };
        // Register the peers before the peer listener starts. Otherwise a store that dials early is refused as unknown,
        // and backs off.
        reconciler.dial(&known);
        let this = Self {
            positions: Positions::new(store.clone()),
            surveyor: Surveyor {
                node: node.clone(),
                cluster: store.header.cluster,
                followed: reconciler.followed.recovery.clone(),
            },
            downtime: Downtime::new(settings.rebuild_after),
            awaited: AwaitedPeers::default(),
            tasks: Tasks::new(stop.clone()),
            data_dir: dir.path,
            store,
            own,
            stop,
            settings,
        };
        this.background(enforce_version);
        this.background(this.positions.clone().send_to_all());
        let (node, registry) = (this.store.node.clone(), this.store.registry.clone());
        this.background(alternate_addresses(node, registry, this.store.node.advertised(), address_book));
        let others = this.handshake_peers(&known, granted.as_ref());
        let joins_as = granted
            .map(|granted| ReplicaId { store: this.store.header.store, number: granted.replica_number });
        Ok((this, Pending { reconciler, machine, registry_lost, known, others, joins_as }))
    }

    /// Starts looking for stores that the local registry does not list. A new directory founds its cluster only after
    /// each of `peers` has asked to join, and no store of an existing cluster has dialled it for `founding_delay`.
    pub fn discover_peers(&self, founding_delay: Duration, peers: &[String]) {
        self.store.node.set_founding_delay(founding_delay);
        if awaits_introduction(self.store.node.log()) {
            self.awaited.set(peers);
        }
        let dial = self.settings.dial.clone();
        self.background(self.store.node.clone().discover_peers(
            self.store.registry.clone(),
            move |name, advertised| {
                let address = dial.get(name).cloned().or_else(|| advertised.parse().ok())?;
                (!address.is_unspecified()).then(|| address.to_string())
            },
        ));
    }

    /// Spawns a task that is cancelled at shutdown.
    pub fn background<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.spawn(async { drop(task.await) });
    }

    /// Spawns a task that is not cancelled at shutdown, and so must detect the shutdown and exit by itself.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the task, so that the spawning code is compiled only once.
        self.tasks.spawn(task.boxed());
    }

    /// Returns the peers for the start-up handshake.
    fn handshake_peers(&self, known: &Registry, granted: Option<&Granted>) -> BTreeMap<StoreId, String> {
        let Some(granted) = granted else {
            let is_there = |s: &&StoreRecord| {
                s.store != self.own.store
                    && s.state() != StoreState::Reserved
                    && !self.store.node.is_removed(s.id())
            };
            return known.stores.values().filter(is_there).map(|s| (s.id(), s.name.clone())).collect();
        };
        // A joining store's local registry has only the cluster's initial members, so take the current ones
        // from the join response.
        for peer in &granted.stores {
            let dialled = self.settings.dial.get(&peer.name);
            let address = dialled.map_or_else(|| peer.peer_address.clone(), ToString::to_string);
            self.store.node.transport().set_peer(StoreId(peer.store), address);
        }
        granted.stores.iter().map(|peer| (StoreId(peer.store), peer.name.clone())).collect()
    }

    /// Returns the services of the peer listener.
    pub fn peer_routes(&self, joins: JoinRules) -> Routes {
        let membership =
            MembershipService::new(self.store.clone(), joins, self.downtime.clone(), self.awaited.clone());
        let replicas = ReplicasService::new(self.store.clone());
        self.store
            .node
            .transport()
            .peer_routes()
            .add_service(MembershipServer::new(membership).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(ReplicasServer::new(replicas).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(SurvivorServer::new(self.surveyor.clone()).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(DormantServer::new(self.positions.clone()).max_decoding_message_size(JOIN_BYTES_MAX))
    }

    /// Starts the expiry of leases and the keyspaces' maintenance, and returns the etcd services.
    pub fn serve_keyspaces(
        &self,
        consensus: NodeConsensus,
        stats: Arc<MaintenanceStats>,
    ) -> EtcdServices<NodeConsensus> {
        let (shared, Settings { limits, retention, .. }) = (Arc::new(consensus.clone()), &self.settings);
        let engine = self.store.engine.clone();
        self.background(async move { engine.fence_gate().detect_pauses().await });
        self.background(pontoon_kv::expire_leases(self.store.engine.clone(), Arc::clone(&shared)));
        self.background(pontoon_kv::run_maintenance(
            self.store.engine.clone(),
            shared,
            *limits,
            *retention,
            stats,
        ));
        EtcdServices::new(consensus, Arc::<KeyspaceDirectory>::clone(&self.store.directory), *limits)
    }

    /// Completes the handshake with the peers and calls `on_handshake`. Then opens the replicas, and starts the tasks
    /// that move and repair them.
    ///
    /// # Errors
    /// The handshake fails, or the meta group cannot be opened.
    pub fn participate<'a>(
        &'a self,
        pending: Pending,
        on_handshake: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        let Pending { mut reconciler, machine, registry_lost, known, others, joins_as } = pending;
        async move {
            self.awaited.wait(&self.store.node, self.settings.transport.tls.as_ref()).await;
            // The handshake lets the peers reject a wiped, rolled-back or cloned data directory
            // (`pontoon_node::lineage`), so no replica may vote or acknowledge entries before it.
            self.store.node.handshake(&others).await?;
            on_handshake();
            open_meta(&self.store.node, &known, joins_as, machine).await?;
            if registry_lost {
                states::fetch_registry(&self.store.node).await;
            }
            if joins_as.is_some() {
                // A joining store's registry starts in the cluster's initial state. Wait until it has caught up, so
                // that the store does not open or destroy replicas based on stale metadata.
                pontoon_platform::select! {
                    () = self.until_member() => {}
                    () = until_leading_meta(&self.store.node) => {}
                }
            } else {
                let known = self.store.registry();
                reconciler.open_groups(&known).await;
            }
            self.start_replica_tasks(reconciler);
            Ok(())
        }
        .boxed()
    }

    fn start_replica_tasks(&self, reconciler: Reconciler) {
        let Self { store, settings, stop, .. } = self;
        let Components { node, engine, registry, .. } = &**store;
        self.background(Repairer { store: store.clone(), scrub_interval: settings.scrub_interval }.run());
        let enforcer = AccessEnforcer { store: store.clone() };
        self.background(enforcer.clone().confirm_revisions());
        self.background(enforcer.order_changes());
        self.background(self.surveyor.clone().complete_recoveries(registry.clone()));
        let members = Members { store: store.clone() };
        self.spawn(self.tasks.lasting(reconciler.run(stop.clone())));
        self.spawn(self.tasks.lasting(members.run(self.downtime.clone(), stop.clone())));
        let reporter = SiteReporter {
            store: store.clone(),
            data_dir: self.data_dir.clone(),
            site: settings.site.clone(),
        };
        self.background(reporter.run());
        self.background(pontoon_node::internal::finalize_oldest_version(node.clone(), registry.clone()));
        self.background(crate::maintenance::expire_permits(node.clone(), registry.clone()));
        self.spawn(compare::run(store.clone(), stop.clone()));
        self.background(purges::erase_deleted(store.clone()));
        self.background(purges::delete_lost_log(self.data_dir.clone(), registry.clone()));
        self.background(states::monitor_engine(engine.clone(), node.clone()));
    }

    /// Waits until the local registry lists this store as a member, which means that the registry has caught up.
    pub async fn until_member(&self) {
        let is_member = |registry: &Arc<Registry>| {
            registry.stores.get(&self.own.store).is_some_and(|s| s.state() != StoreState::Joining)
        };
        let mut registry = self.store.registry.clone();
        while !is_member(&registry.borrow_and_update()) {
            if in_order(registry.changed()).await.is_err() {
                // The meta group has stopped. The store is stopping too, so wait until this future is dropped.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the store has to stop.
    pub async fn until_end(&self) -> End {
        tokio::select! {
            biased;
            fenced = self.store.node.fenced() => End::Fenced(fenced),
            () = self.stop.cancelled() => End::Signal,
            reason = fatal_errors::until_failed(&self.store.node, &self.store.engine, &self.tasks) => End::Failed(reason),
        }
    }

    /// Transfers leaderships, drains the requests in flight, and closes all components. It drops `peer_server` after
    /// the node has stopped, because the transfers need the peer listener.
    ///
    /// # Errors
    /// The engine panics while it closes.
    pub async fn stop(self, end: &End, peer_server: impl Send) -> anyhow::Result<()> {
        let Self { store, tasks, stop, positions, .. } = self;
        let node = store.node.clone();
        match end {
            End::Signal => shutdown::hand_over(&node).await,
            // The connections of a fenced store are already down, so it cannot transfer leaderships.
            End::Fenced(_) => {}
            End::Failed(reason) => fatal_errors::leave(&node, reason).await,
        }
        stop.cancel();
        if tokio::time::timeout(DRAIN_TIMEOUT, tasks.end()).await.is_err() {
            tracing::info!("closing client streams that are still open");
        }
        let close = async {
            node.shutdown().await;
            drop(peer_server);
            spawn_blocking(move || {
                // A task that has outlasted the drain may hold the engine until the process exits. It is then never closed.
                if let Err(error) = store.engine.checkpoint() {
                    tracing::warn!(%error, "cannot write a last checkpoint; the next start replays the log");
                }
                drop((positions, store));
            })
            .await
        };
        if let End::Failed(_) = end {
            // Closing the node and the engine may hang on the failed component, so it has a timeout.
            // Abandoning it is safe: the next start recovers as after a crash.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, close).await;
        } else {
            close.await?;
        }
        Ok(())
    }
}

/// Waits until this store leads the meta group, and has applied all committed changes. A joining store can become
/// that leader before the registry records it as a member, and then only this store can record that.
async fn until_leading_meta(node: &Node) {
    while !node.leads(META_GROUP) || node.read_barrier(META_GROUP).await.is_err() {
        tokio::time::sleep(LEADERSHIP_POLL_INTERVAL).await;
    }
}

/// Opens this store's replica of the meta group: as an initial voter or, with `joining`, as the replica that the
/// cluster assigned when it admitted the store.
async fn open_meta(
    node: &Node,
    registry: &Registry,
    joining: Option<ReplicaId>,
    machine: RegistryMachine,
) -> anyhow::Result<()> {
    let founders = registry.meta.as_ref().map(GroupRecord::founder_ids).unwrap_or_default();
    let node = node.clone();
    let opened = spawn_blocking(move || match joining {
        Some(own) => node.join_group(META_GROUP, own, Box::new(machine)),
        // If the replica's Raft log already exists, its membership takes precedence over the initial voters
        // in `founders`.
        None => node.open_group(META_GROUP, &founders, Box::new(machine)),
    });
    opened.await?.map_err(wrong_state)
}
