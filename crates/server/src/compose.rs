//! Turns a validated `Config` into a running store: the listeners, the gateway and the admin API around
//! `pontoon_cluster::runtime`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use pontoon_admin::{AdminService, HealthFacts};
use pontoon_archive::{Archivist, StandbyTask};
use pontoon_cli::{outlet, telemetry};
use pontoon_cluster::data_dir::mark_gone;
use pontoon_cluster::internal::Starts;
use pontoon_cluster::runtime::{End, Opened, Pending, Runtime, Settings};
use pontoon_cluster::{NodeConsensus, Schemes, now_ms, random_u64, restart, shutdown};
use pontoon_console::{Console, ListenerExposure, Options, Parts, ReportService};
use pontoon_gateway::files::Files;
use pontoon_gateway::health::{Measured, MetricsPage};
use pontoon_gateway::recent::RecentStats;
use pontoon_gateway::{
    AuditLog, AuditLogWriter, ClientServer, ClientServices, DefaultKeyspace, Exposure, FairQueue,
    ListenerConfig, Relay, RequestTimes, Stages, StartupStage, Tls, Traces, Tunnels, WithoutAdmin, health,
};
use pontoon_kv::MaintenanceStats;
use pontoon_node::lineage::{Fenced, LineageError, awaits_introduction};
use pontoon_node::meta::{AUDIT_NAME, Registry, StoreRecord, StoreState};
use pontoon_node::{DriverStep, NodeConfig, StartError};
use pontoon_proto::v1::console_server::ConsoleServer;
use pontoon_storage::Header;
use pontoon_tls::ServerTls;
use pontoon_transport::TransportConfig;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use end::fenced;
use open::{Listeners, Prepared};
use peers::PeerServer;

mod end;
mod exposure;
mod key_file;
mod open;
mod peers;
mod placement;
mod side_runtime;
mod standby;

/// The longest time that a store delays its `ready` line while it cannot complete its peer handshakes or announce its addresses.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which the files of the metrics listener are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Runs a store until shutdown.
///
/// # Errors
/// A listener would serve strangers, the data directory is in the wrong state, an address cannot be bound, or a component fails at run time.
pub(crate) async fn serve(mut config: Config) -> anyhow::Result<()> {
    exposure::check(&config).await?;
    let stop = CancellationToken::new();
    // The signal comes before the stop: in between, the store sends its clients away.
    let signal = stop.child_token();
    shutdown::watch_signals(signal.clone())?;
    let files = Files::claim()?.with_clients_max(config.memory.connections);
    if let Some(archive) = &config.archive {
        archive.check_key(config.data_dir_is_new()).await?;
    }
    placement::resume_rejoin(&config)?;
    let Some(prepared) = signal.run_until_cancelled(Prepared::new(&config)).await else { return Ok(()) };
    let Prepared { listeners, tls, log } = prepared?;
    let (starts, _running) = Starts::record(&config.data_dir, now_ms());
    let Some((dir, note)) = open::join(&mut config, log, &tls, &signal).await? else { return Ok(()) };
    let opened = open::contents(&mut config, dir, note).await?;
    let (store, pending) =
        RunningStore::start(config, (opened, starts), listeners, tls, files, (signal, stop))?;
    let end = store.run(pending).await?;
    store.stop(end).await
}

/// A store whose components are running.
struct RunningStore {
    config: Config,
    runtime: Runtime,
    progress: watch::Sender<StartupStage>,
    stages: Stages,
    exposure: Exposure,
    default_keyspace: DefaultKeyspace,
    without_admin: Arc<WithoutAdmin>,
    starts: Starts,
    audit_log: Arc<AuditLog>,
    peers: PeerServer,
}

impl RunningStore {
    /// Starts all of the store's components, but opens none of its Raft replicas.
    fn start(
        config: Config,
        (opened, starts): (Opened, Starts),
        listeners: Listeners,
        mut tls: Tls,
        files: Files,
        (signal, stop): (CancellationToken, CancellationToken),
    ) -> anyhow::Result<(Self, Pending)> {
        let (runtime, pending) = start_runtime(&config, opened, &tls, stop)?;
        let (audit_log, writer) = AuditLog::begin(
            config.audit_log.clone(),
            |line| outlet::stdout().line(line),
            runtime.header.name.clone(),
            runtime.node.clone(),
            runtime.registry.clone(),
        );
        let transport = runtime.node.transport();
        tls.stores = tls.stores.through(transport.clone());
        let (registry, directory) = (runtime.registry.clone(), Arc::clone(&runtime.directory));
        let default_keyspace =
            DefaultKeyspace::new(runtime.node.clone(), registry, directory, tls.stores.clone());
        let without_admin = Arc::new(WithoutAdmin::new(
            default_keyspace.clone(),
            config.access.insecure,
            config.tls.client_auth,
            [&config.peers[..], &config.rejoin].concat(),
        ));
        let routes = runtime.peer_routes(|membership| {
            membership
                .with_tls(tls.peers.clone(), tls.clients.clone())
                .without_admin(Arc::<WithoutAdmin>::clone(&without_admin))
                .audited_by(Arc::<AuditLog>::clone(&audit_log))
        });
        let accepted =
            pontoon_tls::accept_within(listeners.peer, tls.peers.clone(), Arc::clone(&files.peers));
        let (tunnels, accepted) = Tunnels::split(Box::pin(accepted), transport.clone());
        let (progress, stages) = Stages::at_start();
        let store = Self {
            peers: PeerServer::start(routes, accepted, &runtime.tasks),
            exposure: exposure::of(&config, &tls, runtime.registry.clone())
                .with_metrics_tls(listeners.metrics_tls.clone()),
            default_keyspace,
            without_admin,
            starts,
            config,
            runtime,
            progress,
            stages,
            audit_log,
        };
        let pages = (listeners.metrics.map(|listener| (listener, listeners.metrics_tls)), listeners.console);
        let server = store.serve_clients((listeners.clients, tunnels), pages, tls, files, writer)?;
        let stop = store.runtime.stop.clone();
        store.runtime.background(async move {
            signal.cancelled().await;
            server.drain().await;
            stop.cancel();
        });
        Ok((store, pending))
    }

    fn serve_clients(
        &self,
        (clients, tunnels): (Vec<ListenerConfig>, Tunnels),
        (metrics, console): (Option<(TcpListener, Option<ServerTls>)>, Option<TcpListener>),
        tls: Tls,
        files: Files,
        writer: AuditLogWriter,
    ) -> anyhow::Result<ClientServer> {
        let (runtime, config) = (&self.runtime, &self.config);
        let (node, engine, directory) = (&runtime.node, &runtime.engine, Arc::clone(&runtime.directory));
        let upkeep = Arc::new(MaintenanceStats::default());
        let times = RequestTimes::with_fair_queue(FairQueue::new(config.fair_queueing)).billed_to(engine);
        let lately = RecentStats::new(node.clone(), times.clone());
        runtime.background(Arc::clone(&lately).watch_with(Arc::clone(&directory)));
        let measured = Measured {
            node: node.clone(),
            engine: engine.clone(),
            registry: runtime.registry.clone(),
            requests: times.clone(),
            lately: Arc::clone(&lately),
            tls: tls.clone(),
        };
        let pages = health::routes(
            measured,
            Arc::clone(&directory),
            Arc::clone(&upkeep),
            self.stages.clone(),
            files.clone(),
            self.exposure.clone(),
            outlet::lost,
        );
        let consensus = NodeConsensus::new(
            node.clone(),
            runtime.registry.clone(),
            &runtime.header,
            config.election_timeout,
            Schemes { clients_encrypted: tls.clients.is_some(), peers_encrypted: tls.peers.is_some() },
        )
        .with_client_tls(tls.clients.clone())
        .with_standby(config.standby.is_some());
        let etcd = runtime.serve_keyspaces(consensus, upkeep);
        let facts = HealthFacts::new(config.data_dir.clone(), config.limits, tls.clone(), lately)
            .with_starts(self.starts.clone())
            .with_audit_log(Arc::clone(&self.audit_log));
        let admin = AdminService {
            node: node.clone(),
            engine: engine.clone(),
            registry: runtime.registry.clone(),
            directory: Arc::clone(&directory),
            header: runtime.header.clone(),
            peer_address: config.advertise_peer.to_string(),
            client_address: config.advertise_client.to_string(),
            dialer: tls.stores.clone(),
            relay: Relay::new(runtime.registry.clone()),
            sees_certificates: config.tls.client_auth,
            exposure: self.exposure.clone(),
            default_keyspace: self.default_keyspace.clone(),
            files: files.clone(),
            health: Arc::new(facts.describing(
                config.settings(),
                MetricsPage::of(pages.clone()),
                outlet::recent_log,
            )),
            set_log_filter: telemetry::set_filter,
        };
        runtime.background(pontoon_admin::observe(admin.clone()));
        if let Some(archive) = &config.archive {
            let archivist = Archivist {
                node: node.clone(),
                engine: engine.clone(),
                directory: Arc::clone(&directory),
                registry: runtime.registry.clone(),
                cluster: runtime.header.cluster,
                bucket: archive.bucket.clone(),
                keys: archive.keys.clone(),
                keep: archive.keep,
            };
            runtime.background(key_file::watch(archive.key_file.clone(), archive.bucket.clone()));
            // The backup hashes, compresses and encrypts objects of many megabytes.
            let backup = archivist.run_in_cluster(archive.interval, standby::ask_health(admin.clone()));
            let backup = side_runtime::spawn("backup", backup, runtime.stop.clone());
            runtime.spawn(backup.context("cannot start the thread of the continuous backup")?);
        }
        let own = ReportService::new(node.clone(), engine.clone(), runtime.registry.clone(), config.limits);
        runtime.background(own.watch(times.clone(), config.data_dir.join("log")));
        let served = ClientServices {
            node: node.clone(),
            registry: runtime.registry.clone(),
            directory,
            stages: self.stages.clone(),
            services: pontoon_admin::routes(admin.clone(), &etcd).add_service(ConsoleServer::new(own)),
            etcd,
            pages: pages.clone(),
            places: files.clients,
        };
        let server = ClientServer::new(served, &tls).timed_by(times);
        let server =
            server.with_services(|routes, open| pontoon_admin::with_connections(routes, admin, open));
        let server = server.admitting(config.memory.requests, config.memory.client_bytes);
        let server = server.awaiting_first_admin(config.access.initial_admin.as_deref());
        let server = server.without_admin(Arc::clone(&self.without_admin));
        let server = server.allowing(config.access.cors.clone(), config.access.host_whitelist.clone());
        let server = server.with_keyspace_metrics(config.keyspace_metrics.then_some(config.limits));
        let server = server.traced_by(self.traces()?).audited_by(Arc::<AuditLog>::clone(&self.audit_log));
        runtime.background(writer.run(server.inside(AUDIT_NAME)));
        if let Some(of) = config.standby.clone() {
            runtime.background(key_file::watch(of.key_file, of.bucket.clone()));
            let (registry, session) = (runtime.registry.clone(), standby::session(&server));
            let task =
                StandbyTask::new(node.clone(), engine.clone(), registry, session, of.bucket, of.history);
            let default = self.default_keyspace.clone();
            let (audit_log, admin, stop) =
                (Arc::clone(&self.audit_log), config.access.initial_admin.clone(), runtime.stop.clone());
            runtime.spawn(async move {
                // A cluster that has the primary's admins would never add its own first one.
                if let Some(name) = admin {
                    stop.run_until_cancelled(audit_log.add_first_admin(&name, &default)).await;
                }
                task.run(stop.cancelled_owned()).await;
            });
        }
        let page = self.console(&server, &tls);
        let server = if config.no_console {
            server
        } else {
            server.with_console(page.routes(ListenerExposure::AsClients))
        };
        let serve = |listener, tls, pages| {
            let places = Arc::clone(&files.metrics);
            runtime.spawn(server.serve_pages(listener, tls, places, pages, runtime.stop.clone()));
        };
        if let Some((listener, metrics_tls)) = metrics {
            let has_console = !config.no_console && console.is_none();
            let console_routes =
                if has_console { page.routes(ListenerExposure::Wider) } else { Router::new() };
            let reloaders = metrics_tls.iter().map(ServerTls::reloader).collect();
            runtime.background(pontoon_tls::watch(reloaders, RELOAD_INTERVAL));
            let is_open = config.access.insecure || config.access.open_metrics;
            let pages = if is_open { pages } else { server.checking_hosts(pages) };
            serve(listener, metrics_tls, pages.merge(console_routes));
        }
        if let Some(listener) = console {
            serve(listener, tls.clients.clone(), page.routes(ListenerExposure::AsClients));
        }
        if let Some(delay) = config.placement.finalize_after.0 {
            runtime.background(pontoon_cluster::upgrade::finalize_after(
                node.clone(),
                runtime.registry.clone(),
                delay,
            ));
        }
        runtime.background(tls.watch());
        runtime.background(self.exposure.clone().log_token_expiry());
        runtime.background(server.run_distributed_limits());
        runtime.background(server.follow_health());
        runtime.spawn(runtime.tasks.lasting(server.clone().serve_tunnels(tunnels, runtime.stop.clone())));
        for listener in clients {
            runtime.spawn(runtime.tasks.lasting(server.clone().run(listener, runtime.stop.clone())));
        }
        Ok(server)
    }

    /// Builds the web console, which calls the API with its users' own permissions.
    fn console(&self, server: &ClientServer, tls: &Tls) -> Console {
        let config = &self.config;
        let advertised = [&config.advertise_client, &config.advertise_peer];
        let parts = Parts {
            store: self.runtime.header.store.0,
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
        options.relay = Some(Relay::new(self.runtime.registry.clone()));
        options.ca_file = config.tls.clients.as_ref().map(|side| side.authority.clone());
        options.backup = config.archive.as_ref().map(|archive| archive.bucket.clone());
        Console::with_options(parts, options)
    }

    /// Starts exporting request traces to the `--otlp` collector, if one is configured.
    fn traces(&self) -> anyhow::Result<Option<Traces>> {
        let Some(collector) = &self.config.otlp else { return Ok(None) };
        let (traces, exporter) =
            Traces::start(collector, &self.runtime.header.name, random_u64()?).context("--otlp")?;
        self.runtime.background(exporter);
        Ok(Some(traces))
    }

    /// Participates in the cluster until the store stops.
    async fn run(&self, pending: Pending) -> anyhow::Result<End> {
        let joins = pending.is_joining();
        let run = async {
            let ready = async {
                self.report_ready(joins).await;
                anyhow::Ok(())
            };
            tokio::try_join!(ready, self.participate(pending))?;
            std::future::pending::<anyhow::Result<Infallible>>().await
        };
        tokio::select! {
            biased;
            end = self.runtime.until_end() => Ok(end),
            Err(failed) = run => Err(failed),
        }
    }

    /// Waits until the store is ready, and then prints the `ready` line.
    async fn report_ready(&self, joins: bool) {
        if joins {
            self.runtime.until_member().await;
        } else if awaits_introduction(self.runtime.node.log()) {
            self.stages.reached(StartupStage::Opening, self.config.founding_delay).await;
        }
        let (_, met) =
            tokio::join!(self.announced(), self.stages.reached(StartupStage::Opening, ANNOUNCE_TIMEOUT));
        if met {
            // Wait without a timeout for the replicas to open. That takes time in proportion to their number,
            // and does not depend on other stores.
            self.stages.reached(StartupStage::Serving, Duration::MAX).await;
        }
        if let Some(name) = &self.config.access.initial_admin {
            self.audit_log.add_first_admin(name, &self.default_keyspace).await;
        }
        for warning in self.exposure.warnings() {
            tracing::warn!("{warning}");
        }
        announce_ready(&self.runtime.header, &self.config);
    }

    /// Completes the start-up handshake with the peers, and opens the replicas.
    async fn participate(&self, pending: Pending) -> anyhow::Result<()> {
        let progress = &self.progress;
        self.runtime.participate(pending, &|| _ = progress.send_replace(StartupStage::Opening)).await?;
        progress.send_replace(StartupStage::Serving);
        Ok(())
    }

    /// Waits until the registry has this store's addresses, so that a script that sees the `ready` line gets a complete member
    /// list from any store. The wait has a timeout, because a store whose peers are down still serves what it can.
    async fn announced(&self) {
        let own = &self.runtime.own;
        let is_known = |known: &StoreRecord| {
            (&known.name, &known.peer_address, &known.client_address)
                == (&own.name, &own.peer_address, &own.client_address)
        };
        let mut registry = self.runtime.registry.clone();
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

    /// Transfers leaderships, drains the requests in flight, and closes all components.
    async fn stop(self, end: End) -> anyhow::Result<()> {
        let Self { config, runtime, peers, default_keyspace, without_admin, .. } = self;
        // They refer to the keyspaces, which must be released before the engine closes.
        drop((default_keyspace, without_admin));
        let header = runtime.header.clone();
        let leaving = runtime
            .registry
            .borrow()
            .stores
            .get(&header.store.0)
            .is_some_and(|s| s.state() == StoreState::Leaving);
        let rejoin = if let End::Fenced(why) = &end {
            let member = why.by.and_then(|store| runtime.node.transport().peer_address(store));
            placement::begin_rejoin(&config, runtime.node.log(), member.as_deref())
        } else {
            None
        };
        if let End::Fenced(why) = &end
            && why.removed
        {
            let mark = || mark_gone(&config.data_dir, &why.reason);
            if let Err(error) = config.failures.around(DriverStep::NoteGone, mark) {
                tracing::warn!(%error, "cannot write the marker file for `pontoon inspect`; the log store has the record");
            }
        }
        runtime.stop(&end, peers).await?;
        rejoin.map_or_else(|| end::outcome(end, &config, &header, leaving), Err)
    }
}

fn start_runtime(
    config: &Config,
    opened: Opened,
    tls: &Tls,
    stop: CancellationToken,
) -> anyhow::Result<(Runtime, Pending)> {
    let (header, log) = (opened.header.clone(), opened.log().clone());
    let settings = settings(config, &header, &opened.registry.borrow(), tls);
    let (runtime, pending) = Runtime::start(opened, settings, stop).map_err(|error| {
        let Some(StartError::Lineage(LineageError::Fenced { reason, removed })) = error.downcast_ref() else {
            return error;
        };
        let why = Fenced { by: None, reason: reason.clone(), removed: *removed };
        placement::begin_rejoin(config, &log, None).unwrap_or_else(|| fenced(config, &header, &why))
    })?;
    runtime.node.transport().set_snapshot_rate(config.snapshot_rate);
    runtime.discover_peers(config.founding_delay, &config.peers);
    Ok((runtime, pending))
}

fn settings(config: &Config, header: &Header, registry: &Registry, tls: &Tls) -> Settings {
    let given_ms = u64::try_from(config.election_timeout.as_millis()).unwrap_or(u64::MAX);
    let timer_ms = match registry.election_timer_ms {
        0 => given_ms,
        founded_with => founded_with,
    };
    if timer_ms != given_ms {
        tracing::warn!(
            "--election-timeout is {given_ms} ms, but changes no election timer: the cluster was founded with {timer_ms} ms, \
             which new groups get too; change a group's timer with `pontoon change-election-timer`"
        );
    }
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
    Settings {
        node: node_config,
        transport: links,
        client_address: config.advertise_client.to_string(),
        dial: config.dial.clone(),
        initial_cluster: config.initial_cluster.clone(),
        site: placement::site(config),
        lease_reads: config.lease_reads,
        dormant_above: config.dormant_above,
        retention: config.retention,
        limits: config.limits,
        rebuild_after: config.placement.rebuild_after.0,
        scrub_interval: config.placement.scrub_interval.0,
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
