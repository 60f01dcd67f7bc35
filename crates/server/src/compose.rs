//! Turns a validated `Config` into a running store: its sockets, threads and signals around the services of
//! `pontoon_assembly`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use pontoon_assembly::{Assembly, Backup, Process, Services, assemble};
use pontoon_cli::{outlet, telemetry};
use pontoon_cluster::data_dir::mark_gone;
use pontoon_cluster::runtime::{End, Opened, Pending, Runtime, Settings};
use pontoon_cluster::{Starts, restart, shutdown};
use pontoon_common::{now_ms, random_u64};
use pontoon_console::{Console, ListenerExposure, Options, Parts};
use pontoon_gateway::files::Files;
use pontoon_gateway::{ClientSettings, ListenerConfig, Relay, StartupStage, Tls, Traces, Tunnels};
use pontoon_node::internal::DriverStep;
use pontoon_node::lineage::{Fenced, LineageError, awaits_introduction};
use pontoon_node::{NodeConfig, StartError};
use pontoon_registry::{Registry, StoreRecord, StoreState};
use pontoon_storage::Header;
use pontoon_tls::ServerTls;
use pontoon_transport::TransportConfig;
use tokio::net::TcpListener;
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
    services: Services,
    peers: PeerServer,
}

impl RunningStore {
    /// Starts all of the store's components, but opens none of its Raft replicas.
    fn start(
        config: Config,
        (opened, starts): (Opened, Starts),
        listeners: Listeners,
        tls: Tls,
        files: Files,
        (signal, stop): (CancellationToken, CancellationToken),
    ) -> anyhow::Result<(Self, Pending)> {
        let (runtime, pending) = start_runtime(&config, opened, &tls, stop)?;
        let metrics_tls = listeners.metrics_tls;
        let settings =
            service_settings(&config, &runtime, (tls.clone(), metrics_tls.clone()), files.clone(), starts)?;
        let Assembly { services, peer_routes, backup } = assemble(&runtime, settings);
        services.observe(&runtime);
        if let Some((archive, backup)) = config.archive.as_ref().zip(backup) {
            runtime.background(key_file::watch(archive.key_file.clone(), archive.bucket.clone()));
            let backup = side_runtime::spawn("backup", backup, runtime.stop.clone());
            runtime.spawn(backup.context("cannot start the thread of the continuous backup")?);
        }
        standby::follow(&config, &runtime, &services);

        let accepted =
            pontoon_tls::accept_within(listeners.peer, tls.peers.clone(), Arc::clone(&files.peers));
        let (tunnels, accepted) = Tunnels::split(Box::pin(accepted), runtime.store.node.transport().clone());
        services.serve_stores(&runtime, tunnels);
        let (server, stop) = (services.server.clone(), runtime.stop.clone());
        runtime.background(async move {
            signal.cancelled().await;
            server.drain().await;
            stop.cancel();
        });
        let store = Self {
            peers: PeerServer::start(peer_routes, accepted, &runtime.tasks),
            config,
            runtime,
            services,
        };
        let metrics = listeners.metrics.map(|listener| (listener, metrics_tls));
        store.serve_clients(listeners.clients, metrics, listeners.console, &tls, &files);
        Ok((store, pending))
    }

    /// Serves the client listeners, and the separate listeners of the metrics and the console.
    fn serve_clients(
        &self,
        clients: Vec<ListenerConfig>,
        metrics: Option<(TcpListener, Option<ServerTls>)>,
        console: Option<TcpListener>,
        tls: &Tls,
        files: &Files,
    ) {
        let Self { runtime, config, services: Services { server, pages, .. }, .. } = self;
        let page = self.console();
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
            let pages = if is_open { pages.clone() } else { server.checking_hosts(pages.clone()) };
            serve(listener, metrics_tls, pages.merge(console_routes));
        }
        if let Some(listener) = console {
            serve(listener, tls.clients.clone(), page.routes(ListenerExposure::AsClients));
        }
        let proxied = (!config.no_console).then(|| page.routes(ListenerExposure::AsClients));
        for listener in clients {
            let served = server.clone().run(listener, proxied.clone(), runtime.stop.clone());
            runtime.spawn(runtime.tasks.lasting(served));
        }
    }

    /// Builds the web console, which calls the API with its users' own permissions.
    fn console(&self) -> Console {
        let config = &self.config;
        let advertised = [&config.advertise_client, &config.advertise_peer];
        let parts = Parts {
            store: self.runtime.store.header.store.0,
            service: self.services.server.in_process(),
            dialer: self.services.admin.dialer.clone(),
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
        options.relay = Some(Relay::new(self.runtime.store.registry.clone()));
        options.ca_file = config.tls.clients.as_ref().map(|side| side.authority.clone());
        options.backup = config.archive.as_ref().map(|archive| archive.bucket.clone());
        Console::with_options(parts, options)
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
        } else if awaits_introduction(self.runtime.store.node.log()) {
            self.services.stages.reached(StartupStage::Opening, self.config.founding_delay).await;
        }
        let (_, met) = tokio::join!(
            self.announced(),
            self.services.stages.reached(StartupStage::Opening, ANNOUNCE_TIMEOUT)
        );
        if met {
            // Wait without a timeout for the replicas to open. That takes time in proportion to their number,
            // and does not depend on other stores.
            self.services.stages.reached(StartupStage::Serving, Duration::MAX).await;
        }
        if let Some(name) = &self.config.access.initial_admin {
            let admin = &self.services.admin;
            admin.audit_log.add_first_admin(name, &admin.default_keyspace).await;
        }
        for warning in self.services.admin.exposure.warnings() {
            tracing::warn!("{warning}");
        }
        announce_ready(&self.runtime.store.header, &self.config);
    }

    /// Completes the start-up handshake with the peers, and opens the replicas.
    async fn participate(&self, pending: Pending) -> anyhow::Result<()> {
        let progress = &self.services.progress;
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
        let mut registry = self.runtime.store.registry.clone();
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
        let Self { config, runtime, peers, services } = self;
        // They refer to the keyspaces, which must be released before the engine closes.
        drop(services);
        let header = runtime.store.header.clone();
        let leaving = runtime
            .store
            .registry
            .borrow()
            .stores
            .get(&header.store.0)
            .is_some_and(|s| s.state() == StoreState::Leaving);
        let rejoin = if let End::Fenced(why) = &end {
            let member = why.by.and_then(|store| runtime.store.node.transport().peer_address(store));
            placement::begin_rejoin(&config, runtime.store.node.log(), member.as_deref())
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
    runtime.store.node.transport().set_snapshot_rate(config.snapshot_rate);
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

/// Translates the flags for the assembly, and starts exporting request traces to the `--otlp` collector.
fn service_settings(
    config: &Config,
    runtime: &Runtime,
    (tls, metrics_tls): (Tls, Option<ServerTls>),
    files: Files,
    starts: Starts,
) -> anyhow::Result<pontoon_assembly::Settings> {
    let mut traces = None;
    if let Some(collector) = &config.otlp {
        let (started, exporter) =
            Traces::start(collector, &runtime.store.header.name, random_u64()?).context("--otlp")?;
        runtime.background(exporter);
        traces = Some(started);
    }
    Ok(pontoon_assembly::Settings {
        data_dir: config.data_dir.clone(),
        limits: config.limits,
        election_timeout: config.election_timeout,
        is_standby: config.standby.is_some(),
        finalize_after: config.placement.finalize_after.0,
        tls,
        has_tunnels: true,
        ports: exposure::ports(config, metrics_tls),
        is_insecure: config.access.insecure,
        listed_peers: [&config.peers[..], &config.rejoin].concat(),
        audit_lines: config.audit_log.clone(),
        has_fair_queue: config.fair_queueing,
        clients: ClientSettings {
            places: Arc::clone(&files.clients),
            requests_max: config.memory.requests,
            pool_bytes: config.memory.client_bytes,
            first_admin: config.access.initial_admin.clone(),
            origins: config.access.cors.clone(),
            hosts: config.access.host_whitelist.clone(),
            keyspace_metrics: config.keyspace_metrics.then_some(config.limits),
            traces,
        },
        files,
        backup: config.archive.as_ref().map(|archive| Backup {
            bucket: archive.bucket.clone(),
            keys: archive.keys.clone(),
            keep: archive.keep,
            interval: archive.interval,
        }),
        process: Process {
            settings: config.settings(),
            starts,
            stdout: |line| outlet::stdout().line(line),
            lost_lines: outlet::lost,
            recent_log: outlet::recent_log,
            set_log_filter: telemetry::set_filter,
        },
    })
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
