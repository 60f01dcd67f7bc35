//! Turns a validated `Config` into a running store: opens it, joins its cluster, starts its components in order, and stops them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use futures_util::future::BoxFuture;
use pontoon_admin::{AdminService, HealthFacts};
use pontoon_archive::{Archivist, StandbyTask};
use pontoon_cli::{outlet, telemetry};
use pontoon_cluster::data_dir::{mark_gone, wrong_state};
use pontoon_cluster::dormant::{self, Positions};
use pontoon_cluster::fatal_errors::{self, Tasks};
use pontoon_cluster::placement::{Downtime, SiteReporter};
use pontoon_cluster::restart;
use pontoon_cluster::{
    AddressBook, Comparer, Followed, Granted, KeyspaceDirectory, Members, MembershipService, NodeConsensus,
    Reconciler, ReopenBackoff, Repairer, ReplicasService, Schemes, alternate_addresses, random_u64, shutdown,
    states,
};
use pontoon_console::{Console, ListenerExposure, Options, Parts, ReportService};
use pontoon_gateway::files::Files;
use pontoon_gateway::health::{Measured, MetricsPage};
use pontoon_gateway::recent::RecentStats;
use pontoon_gateway::{
    AuditLog, AuditLogWriter, ClientServer, ClientServices, Exposure, FairQueue, ListenerConfig, Relay,
    RequestTimes, Stages, StartupStage, Tls, Traces, health, keep_secret,
};
use pontoon_kv::{Engine, EtcdServices, MaintenanceStats};
use pontoon_node::lineage::{Fenced, LineageError};
use pontoon_node::meta::{
    AUDIT_NAME, GroupRecord, META_GROUP, Registry, RegistryMachine, StoreRecord, StoreState,
};
use pontoon_node::{DriverStep, Node, NodeConfig, StartError};
use pontoon_proto::v1::console_server::ConsoleServer;
use pontoon_raft_core::types::{ReplicaId, StoreId};
use pontoon_storage::{Header, LogStore};
use pontoon_tls::ClientTls;
use pontoon_transport::TransportConfig;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use end::{End, fenced};
use open::{Listeners, Opened, Prepared};
use peers::PeerServer;

mod end;
mod exposure;
mod open;
mod peers;
mod placement;
mod standby;

/// How long requests in flight may take to finish once the store stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest time that a store delays its `ready` line while it cannot complete its peer handshakes or announce its addresses.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which a joining store checks whether it leads the meta group, the Raft group that holds
/// the cluster's metadata.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a store until shutdown.
///
/// # Errors
/// The data directory is in the wrong state, an address cannot be bound, or a component fails at run time.
pub(crate) async fn serve(mut config: Config) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    shutdown::watch_signals(stop.clone())?;
    let files = Files::claim()?;
    placement::resume_rejoin(&config)?;
    let Some(prepared) = stop.run_until_cancelled(Prepared::new(&config)).await else { return Ok(()) };
    let Prepared { listeners, tls, log } = prepared?;
    let Some((log, note)) = open::join(&mut config, log, &tls, &stop).await? else { return Ok(()) };
    let opened = Opened::new(&mut config, log, note).await?;
    let (store, startup_steps) = Store::start(config, opened, listeners, tls, files, stop)?;
    let end = store.run(startup_steps).await?;
    store.stop(end).await
}

/// A store whose components are running.
struct Store {
    config: Config,
    header: Header,
    own: StoreRecord,
    node: Node,
    engine: Engine,
    registry: watch::Receiver<Arc<Registry>>,
    stages: Stages,
    links: Option<ClientTls>,
    exposure: Exposure,
    audit_log: Arc<AuditLog>,
    tasks: Tasks,
    stop: CancellationToken,
    peers: PeerServer,
    downtime: Downtime,
}

/// The inputs of the start-up steps that bring a store into its cluster: the peer handshake and opening the
/// meta group.
struct StartupSteps {
    progress: watch::Sender<StartupStage>,
    reconciler: Reconciler,
    machine: RegistryMachine,
    registry_lost: bool,
    /// The cluster's metadata (the registry) as this store knew it at start-up.
    known: Arc<Registry>,
    /// The peers for the start-up handshake, which must complete before this store participates.
    others: BTreeMap<StoreId, String>,
    /// For a joining store, its assigned replica of the meta group, which holds the cluster's metadata.
    joins_as: Option<ReplicaId>,
}

impl Store {
    /// Starts all of the store's components, but opens none of its Raft replicas.
    fn start(
        config: Config,
        opened: Opened,
        listeners: Listeners,
        tls: Tls,
        files: Files,
        stop: CancellationToken,
    ) -> anyhow::Result<(Self, StartupSteps)> {
        let Opened { log, engine, registry, machine, header, mut own, granted, registry_lost } = opened;
        let known = Arc::clone(&registry.borrow());
        let node = start_node(&config, &header, &known, log, &tls)?;
        RegistryMachine::record_initial(node.log(), &known).context("cannot write to the log")?;
        node.trust_registry();
        if config.lease_reads {
            node.use_leases();
        }
        own.lineage = node.identity().lineage;
        own.start = node.identity().start;
        dormant::leave(&node, &engine, config.dormant_above, config.retention);
        let positions = Positions::new(node.clone(), registry.clone(), header.cluster, tls.links.clone());

        let tasks = Tasks::new(stop.clone());
        let (progress, stages) = Stages::at_start();
        let address_book = Arc::new(AddressBook::new(&config.dial, &config.initial_cluster));
        let directory = Arc::new(KeyspaceDirectory::default());
        let reconciler = Reconciler {
            node: node.clone(),
            engine: engine.clone(),
            directory: Arc::clone(&directory),
            registry: registry.clone(),
            own: own.clone(),
            whereabouts: Arc::clone(&address_book),
            advertised: node.advertised(),
            data_dir: config.data_dir.clone(),
            stopped: node.stopped_replicas(),
            revivals: ReopenBackoff::default(),
            followed: Followed::default(),
        };
        // Register the peers before the peer listener starts. Otherwise a store that dials early is refused as unknown, and backs
        // off.
        reconciler.dial(&known);
        let (audit_log, writer) = AuditLog::begin(
            config.audit_log.clone(),
            |line| outlet::stdout().line(line),
            header.name.clone(),
            node.clone(),
            registry.clone(),
        );
        let downtime = Downtime::new(config.placement.rebuild_after.0);
        let membership = MembershipService::new(node.clone(), registry.clone(), header.cluster)
            .replacing(downtime.clone())
            .with_tls(tls.peers.clone(), tls.clients.clone())
            .audited_by(Arc::<AuditLog>::clone(&audit_log));
        let store = Self {
            peers: PeerServer::start(
                &node,
                membership,
                ReplicasService::new(node.clone(), engine.clone(), header.cluster),
                positions.clone(),
                pontoon_tls::accept_within(listeners.peer, tls.peers.clone(), Arc::clone(&files.peers)),
                &tasks,
            ),
            links: tls.links.clone(),
            exposure: exposure::of(&config, &tls, registry.clone()),
            audit_log,
            downtime,
            config,
            header,
            own,
            node,
            engine,
            registry,
            stages,
            tasks,
            stop,
        };
        store.background(positions.send_to_all());
        store.background(alternate_addresses(
            store.node.clone(),
            store.registry.clone(),
            store.node.advertised(),
            address_book,
        ));
        let (others, joins_as) = store.handshake_peers(&known, granted.as_ref());
        let pages = (listeners.metrics, listeners.console);
        store.serve_clients(listeners.clients, pages, tls, files, directory, writer)?;
        let startup_steps =
            StartupSteps { progress, reconciler, machine, registry_lost, known, others, joins_as };
        Ok((store, startup_steps))
    }

    /// Spawns a task that is cancelled at shutdown.
    fn background<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.spawn(async { drop(task.await) });
    }

    /// Spawns a task that is not cancelled at shutdown, and so must detect the shutdown and exit by itself.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Box the task, so that the spawning code is compiled only once.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        self.tasks.spawn(task);
    }

    /// Returns the peers for the start-up handshake. For a joining store, also returns its assigned replica
    /// of the meta group, which holds the cluster's metadata.
    fn handshake_peers(
        &self,
        known: &Registry,
        granted: Option<&Granted>,
    ) -> (BTreeMap<StoreId, String>, Option<ReplicaId>) {
        let Some(granted) = granted else {
            let is_there = |s: &&StoreRecord| {
                s.store != self.own.store
                    && s.state() != StoreState::Reserved
                    && !self.node.is_removed(s.id())
            };
            let others = known.stores.values().filter(is_there);
            return (others.map(|s| (StoreId(s.store), s.name.clone())).collect(), None);
        };
        // A joining store's local registry has only the cluster's initial members, so take the current ones
        // from the join response.
        for peer in &granted.stores {
            let dialled = self.config.dial.get(&peer.name);
            let address = dialled.map_or_else(|| peer.peer_address.clone(), ToString::to_string);
            self.node.transport().set_peer(StoreId(peer.store), address);
        }
        let others = granted.stores.iter().map(|peer| (StoreId(peer.store), peer.name.clone()));
        let own = ReplicaId { store: self.header.store, number: granted.replica_number };
        (others.collect(), Some(own))
    }

    fn serve_clients(
        &self,
        clients: Vec<ListenerConfig>,
        (metrics, console): (Option<TcpListener>, Option<TcpListener>),
        tls: Tls,
        files: Files,
        directory: Arc<KeyspaceDirectory>,
        writer: AuditLogWriter,
    ) -> anyhow::Result<()> {
        let (node, engine, config) = (&self.node, &self.engine, &self.config);
        let upkeep = Arc::new(MaintenanceStats::default());
        let times = RequestTimes::with_fair_queue(FairQueue::new(config.fair_queueing));
        let lately = RecentStats::new(node.clone(), times.clone());
        self.background(Arc::clone(&lately).watch_with(Arc::clone(&directory)));
        let measured = Measured {
            node: node.clone(),
            engine: engine.clone(),
            registry: self.registry.clone(),
            requests: times.clone(),
            lately: Arc::clone(&lately),
            tls: tls.clone(),
        };
        let pages = health::routes(
            measured,
            Arc::clone(&upkeep),
            self.stages.clone(),
            files.clone(),
            self.exposure.clone(),
            outlet::lost,
        );
        let consensus = NodeConsensus::new(
            node.clone(),
            self.registry.clone(),
            &self.header,
            config.election_timeout,
            Schemes { clients_encrypted: tls.clients.is_some(), peers_encrypted: tls.peers.is_some() },
        )
        .with_client_tls(tls.clients.clone())
        .with_standby(config.standby.is_some());
        self.background(pontoon_kv::expire_leases(engine.clone(), Arc::new(consensus.clone())));
        self.background(pontoon_kv::run_maintenance(
            engine.clone(),
            Arc::new(consensus.clone()),
            config.limits,
            config.retention,
            upkeep,
        ));
        let facts = HealthFacts::new(config.data_dir.clone(), config.limits, tls.clone(), lately);
        let admin = AdminService {
            node: node.clone(),
            engine: engine.clone(),
            registry: self.registry.clone(),
            directory: Arc::clone(&directory),
            header: self.header.clone(),
            peer_address: config.advertise_peer.to_string(),
            client_address: config.advertise_client.to_string(),
            dialer: tls.stores.clone(),
            relay: Relay::new(self.registry.clone()),
            sees_certificates: config.tls.client_auth,
            exposure: self.exposure.clone(),
            files: files.clone(),
            health: Arc::new(facts.describing(
                config.settings(),
                MetricsPage::of(pages.clone()),
                outlet::recent_log,
            )),
            set_log_filter: telemetry::set_filter,
        };
        if let Some(archive) = &config.archive {
            let archivist = Archivist {
                node: node.clone(),
                engine: engine.clone(),
                directory: Arc::clone(&directory),
                registry: self.registry.clone(),
                cluster: self.header.cluster,
                bucket: archive.bucket.clone(),
                keep: archive.keep,
            };
            self.background(archivist.run_every(archive.interval));
        }
        let own = ReportService::new(node.clone(), engine.clone(), self.registry.clone(), config.limits);
        self.background(own.watch(times.clone(), config.data_dir.join("log")));
        let etcd = EtcdServices::new(consensus, Arc::<KeyspaceDirectory>::clone(&directory), config.limits);
        let served = ClientServices {
            node: node.clone(),
            registry: self.registry.clone(),
            directory,
            stages: self.stages.clone(),
            services: pontoon_admin::routes(admin, &etcd).add_service(ConsoleServer::new(own)),
            etcd,
            pages: pages.clone(),
            places: files.clients,
        };
        let server = ClientServer::new(served, &tls).timed_by(times);
        let server = server.admitting(config.memory.requests, config.memory.client_bytes);
        let server = server.awaiting_first_admin(config.access.initial_admin.as_deref());
        let server = server.allowing(config.access.cors.clone(), config.access.host_whitelist.clone());
        let server = server.with_keyspace_metrics(config.keyspace_metrics.then_some(config.limits));
        let server = server.traced_by(self.traces()?).audited_by(Arc::<AuditLog>::clone(&self.audit_log));
        self.background(writer.run(server.inside(AUDIT_NAME)));
        if let Some(of) = config.standby.clone() {
            let (registry, session) = (self.registry.clone(), standby::session(&server));
            let task =
                StandbyTask::new(node.clone(), engine.clone(), registry, session, of.bucket, of.history);
            self.spawn(task.run(self.stop.clone().cancelled_owned()));
        }
        let page = self.console(&server, &tls);
        let server = if config.no_console {
            server
        } else {
            server.with_console(page.routes(ListenerExposure::AsClients))
        };
        let serve = |listener, tls, pages| {
            let places = Arc::clone(&files.metrics);
            self.spawn(health::serve(listener, tls, places, pages, self.stop.clone()));
        };
        if let Some(listener) = metrics {
            let has_console = !config.no_console && console.is_none();
            let console_routes =
                if has_console { page.routes(ListenerExposure::Wider) } else { Router::new() };
            serve(listener, None, pages.merge(console_routes));
        }
        if let Some(listener) = console {
            serve(listener, tls.clients.clone(), page.routes(ListenerExposure::AsClients));
        }
        self.background(tls.watch());
        self.background(self.exposure.clone().log_token_expiry());
        self.background(server.run_distributed_limits());
        for listener in clients {
            self.spawn(self.tasks.lasting(server.clone().run(listener, self.stop.clone())));
        }
        Ok(())
    }

    /// Builds the web console, which calls the API with its users' own permissions.
    fn console(&self, server: &ClientServer, tls: &Tls) -> Console {
        let config = &self.config;
        let advertised = [&config.advertise_client, &config.advertise_peer];
        let parts = Parts {
            store: self.header.store.0,
            service: server.in_process(),
            dialer: tls.stores.clone(),
            names: advertised
                .into_iter()
                .chain(&config.listen_console)
                .map(|a| a.host().to_owned())
                .collect(),
            asks_for_certificates: config.tls.client_auth,
            admin_is_apart: !config.listen_admin.is_empty(),
        };
        let mut options = Options::default();
        options.cluster_name.clone_from(&config.cluster_name);
        options.relay = Some(Relay::new(self.registry.clone()));
        options.ca_file = config.tls.clients.as_ref().map(|side| side.authority.clone());
        options.backup = config.archive.as_ref().map(|archive| archive.bucket.clone());
        Console::with_options(parts, options)
    }

    /// Starts exporting request traces to the `--otlp` collector, if one is configured.
    fn traces(&self) -> anyhow::Result<Option<Traces>> {
        let Some(collector) = &self.config.otlp else { return Ok(None) };
        let (traces, exporter) =
            Traces::start(collector, &self.header.name, random_u64()?).context("--otlp")?;
        self.background(exporter);
        Ok(Some(traces))
    }

    /// Participates in the cluster until the store stops.
    async fn run(&self, startup_steps: StartupSteps) -> anyhow::Result<End> {
        let joins = startup_steps.joins_as.is_some();
        let run = async {
            let ready = async {
                self.report_ready(joins).await;
                anyhow::Ok(())
            };
            tokio::try_join!(ready, self.participate(startup_steps))?;
            std::future::pending::<anyhow::Result<Infallible>>().await
        };
        tokio::select! {
            biased;
            fenced = self.node.fenced() => Ok(End::Fenced(fenced)),
            () = self.stop.cancelled() => Ok(End::Signal),
            reason = fatal_errors::until_failed(&self.node, &self.engine, &self.tasks) => Ok(End::Failed(reason)),
            Err(failed) = run => Err(failed),
        }
    }

    /// Waits until the store is ready, and then prints the `ready` line.
    async fn report_ready(&self, joins: bool) {
        if joins {
            self.is_member().await;
        }
        let (_, met) =
            tokio::join!(self.announced(), self.stages.reached(StartupStage::Opening, ANNOUNCE_TIMEOUT));
        if met {
            // Wait without a timeout for the replicas to open. That takes time in proportion to their number,
            // and does not depend on other stores.
            self.stages.reached(StartupStage::Serving, Duration::MAX).await;
        }
        if let Some(name) = &self.config.access.initial_admin {
            self.audit_log.add_first_admin(name).await;
        }
        for warning in self.exposure.warnings() {
            tracing::warn!("{warning}");
        }
        announce_ready(&self.header, &self.config);
    }

    /// Completes the start-up handshake with the peers, and opens the replicas.
    async fn participate(&self, startup_steps: StartupSteps) -> anyhow::Result<()> {
        let StartupSteps { progress, mut reconciler, machine, registry_lost, known, others, joins_as } =
            startup_steps;
        let (node, engine, registry) = (&self.node, &self.engine, &self.registry);
        // The handshake lets the peers reject a wiped, rolled-back or cloned data directory
        // (`pontoon_node::lineage`), so no replica may vote or acknowledge entries before it.
        node.handshake(&others).await?;
        progress.send_replace(StartupStage::Opening);
        open_meta(node, &known, joins_as, machine).await?;
        if registry_lost {
            states::fetch_registry(node).await;
        }
        if joins_as.is_some() {
            // A joining store's copy of the cluster's metadata (the registry) starts in the cluster's initial
            // state. Wait until it has caught up, so that the store does not open or destroy replicas based on
            // stale metadata.
            tokio::select! {
                () = self.is_member() => {}
                () = leads_meta(node) => {}
            }
        } else {
            let known = Arc::clone(&registry.borrow());
            reconciler.open_groups(&known).await;
        }
        progress.send_replace(StartupStage::Serving);
        let members = Members { node: node.clone(), registry: registry.clone() };
        let repairer = Repairer {
            node: node.clone(),
            engine: engine.clone(),
            registry: registry.clone(),
            directory: Arc::clone(&reconciler.directory),
            cluster: self.header.cluster,
            links: self.links.clone(),
            scrub_interval: self.config.placement.scrub_interval.0,
        };
        self.background(repairer.run());
        let comparer = Comparer {
            node: node.clone(),
            engine: engine.clone(),
            registry: registry.clone(),
            cluster: self.header.cluster,
            links: self.links.clone(),
        };
        self.spawn(self.tasks.lasting(reconciler.run(self.stop.clone())));
        self.spawn(self.tasks.lasting(members.run_with(self.downtime.clone(), self.stop.clone())));
        let reporter = SiteReporter {
            node: node.clone(),
            engine: engine.clone(),
            registry: registry.clone(),
            data_dir: self.config.data_dir.clone(),
            site: placement::site(&self.config),
        };
        self.background(reporter.run());
        self.spawn(comparer.run(self.stop.clone()));
        self.background(states::monitor_engine(engine.clone(), node.clone()));
        // When a store forwards a request, it signs the client's identity with a cluster-wide secret. The
        // secret is needed only with client certificates, a separate admin listener, or logins.
        let forwards_identities = self.config.tls.client_auth || !self.config.listen_admin.is_empty();
        let (secret, mut operators) = (keep_secret(node.clone(), registry.clone()), registry.clone());
        self.background(async move {
            let is_needed =
                |registry: &Arc<Registry>| forwards_identities || registry.operators.ask_for_login();
            let is_needed = operators.wait_for(is_needed).await.is_ok();
            if is_needed {
                secret.await;
            }
        });
        Ok(())
    }

    /// Waits until the registry has this store's addresses, so that a script that sees the `ready` line gets a complete member
    /// list from any store. The wait has a timeout, because a store whose peers are down still serves what it can.
    async fn announced(&self) {
        let own = &self.own;
        let is_known = |known: &StoreRecord| {
            (&known.name, &known.peer_address, &known.client_address)
                == (&own.name, &own.peer_address, &own.client_address)
        };
        let mut registry = self.registry.clone();
        let known = registry.wait_for(|registry| {
            registry.stores.get(&own.store).is_some_and(is_known)
                && registry.sites.zone(own.store) == self.config.placement.zone.as_deref().unwrap_or_default()
        });
        if tokio::time::timeout(ANNOUNCE_TIMEOUT, known).await.is_err() {
            tracing::info!(
                "ready, but the cluster does not know this store's address yet: no quorum was reachable to record it"
            );
        }
    }

    /// Waits until the local registry lists this store as a member, which means that the registry has caught up.
    async fn is_member(&self) {
        let is_member = |registry: &Arc<Registry>| {
            registry.stores.get(&self.own.store).is_some_and(|s| s.state() != StoreState::Joining)
        };
        if self.registry.clone().wait_for(is_member).await.is_err() {
            // The channel of registry updates is closed, so the Raft group of the cluster's metadata has
            // stopped. The store is stopping too, so wait until this future is dropped.
            std::future::pending::<()>().await;
        }
    }

    /// Transfers leaderships, drains the requests in flight, and closes all components.
    async fn stop(self, end: End) -> anyhow::Result<()> {
        let Self { config, header, own, node, engine, registry, tasks, stop, peers, .. } = self;
        let leaving =
            registry.borrow().stores.get(&own.store).is_some_and(|s| s.state() == StoreState::Leaving);
        let rejoin =
            matches!(end, End::Fenced(_)).then(|| placement::begin_rejoin(&config, node.log())).flatten();
        if let End::Fenced(why) = &end
            && why.removed
        {
            let mark = || mark_gone(&config.data_dir, &why.reason);
            if let Err(error) = config.failures.around(DriverStep::NoteGone, mark) {
                tracing::warn!(%error, "cannot write the marker file for `pontoon inspect`; the log store has the record");
            }
        }
        match &end {
            End::Signal => shutdown::hand_over(&node).await,
            // The cluster has rejected (fenced) this store and its connections are already down, so it cannot
            // transfer leaderships.
            End::Fenced(_) => stop.cancel(),
            End::Failed(reason) => {
                fatal_errors::leave(&node, reason).await;
                stop.cancel();
            }
        }
        if tokio::time::timeout(DRAIN_TIMEOUT, tasks.end()).await.is_err() {
            tracing::info!("closing client streams that are still open");
        }
        let close = async {
            node.shutdown().await;
            peers.end();
            tokio::task::spawn_blocking(move || drop(engine)).await
        };
        if let End::Failed(_) = end {
            // Closing the node and the engine may hang on the failed component, so it has a timeout.
            // Abandoning it is safe: the next start recovers as after a crash.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, close).await;
        } else {
            close.await?;
        }
        rejoin.map_or_else(|| end.outcome(&config, &header, leaving), Err)
    }
}

fn start_node(
    config: &Config,
    header: &Header,
    registry: &Registry,
    log: LogStore,
    tls: &Tls,
) -> anyhow::Result<Node> {
    let timer_ms = match registry.election_timer_ms {
        0 => u64::try_from(config.election_timeout.as_millis()).unwrap_or(u64::MAX),
        founded_with => founded_with,
    };
    let mut node_config = NodeConfig::new(header.store);
    node_config.election_timer_ms = timer_ms;
    node_config.propose_timeout = Duration::from_secs(5) + 2 * config.election_timeout;
    node_config.read_timeout = node_config.propose_timeout;
    node_config.proposal_bytes_max = config.memory.proposal_bytes;
    node_config.flow = config.flow_control;
    node_config.failures = Arc::clone(&config.failures);
    if config.failures.allowed() {
        tracing::warn!(
            "failure injection is enabled: any client can crash this process (--enable-failure-injection)"
        );
    }
    let mut links = TransportConfig::new(header.cluster, header.store, header.name.clone());
    links.advertise = config.advertise_peer.to_string();
    links.election_timer_ms = timer_ms;
    links.limits.receive_bytes_max = config.memory.peer_bytes;
    links.tls = tls.links.clone();
    match Node::start(node_config, random_u64()?, log.clone(), links) {
        Err(StartError::Lineage(LineageError::Fenced { reason, removed })) => {
            let refused = || fenced(config, header, &Fenced { by: None, reason, removed });
            Err(placement::begin_rejoin(config, &log).unwrap_or_else(refused))
        }
        started => started
            .inspect(|node| node.transport().set_snapshot_rate(config.snapshot_rate))
            .context("cannot start the node"),
    }
}

/// Prints the `ready` line on standard output, for scripts.
fn announce_ready(header: &Header, config: &Config) {
    pontoon_cluster::systemd::notify_ready();
    if !restart::is_first_announcement() {
        tracing::info!("ready again");
        return;
    }
    outlet::stdout().line(&format!(
        "ready name={} store={} cluster={:016x} client={} peer={}",
        header.name, header.store, header.cluster, config.advertise_client, config.advertise_peer
    ));
}

/// Waits until this store leads the meta group, which replicates the cluster's metadata (the registry), and
/// has applied all committed changes. A joining store can become that leader before the registry records it
/// as a member, and then only this store can record that.
async fn leads_meta(node: &Node) {
    let leads = || node.leads(META_GROUP);
    while !leads() || node.read_barrier(META_GROUP).await.is_err() {
        tokio::time::sleep(LEADERSHIP_POLL_INTERVAL).await;
    }
}

/// Opens this store's replica of the group that holds the cluster's metadata: as an initial voter or, with
/// `joining`, as the replica that the cluster assigned when it admitted the store.
async fn open_meta(
    node: &Node,
    registry: &Registry,
    joining: Option<ReplicaId>,
    machine: RegistryMachine,
) -> anyhow::Result<()> {
    let founders = registry.meta.as_ref().map(GroupRecord::founder_ids).unwrap_or_default();
    let node = node.clone();
    let opened = tokio::task::spawn_blocking(move || match joining {
        Some(own) => node.join_group(META_GROUP, own, Box::new(machine)),
        // If the replica's Raft log already exists, its membership takes precedence over the initial voters
        // in `founders`.
        None => node.open_group(META_GROUP, &founders, Box::new(machine)),
    });
    opened.await?.map_err(wrong_state)
}
