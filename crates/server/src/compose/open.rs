//! Prepares everything that a store needs before it contacts its peers: listeners, certificates and the data directory. A new
//! store either bootstraps a cluster or joins a running one here.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_cluster::data_dir::{Bootstrap, check_not_etcd, founding_registry, open_parts, wrong_state};
use pontoon_cluster::runtime::{DataDir, Identity, Opened};
use pontoon_cluster::{
    JoinNote, StartupRetry, advertised_address, identity, is_transient_bind_error, lost_log,
};
use pontoon_common::{Endpoint, HostPort, UsageError, random_id};
use pontoon_gateway::{ListenerConfig, Tls};
use pontoon_kv::EngineOptions;
use pontoon_registry::Registry;
use pontoon_storage::{Header, LogStore, OpenError};
use pontoon_tls::ServerTls;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;

use crate::config::Config;

/// The store's listeners. They are bound before anything is opened, so that a port conflict changes nothing on disk.
pub(super) struct Listeners {
    pub(super) clients: Vec<ListenerConfig>,
    pub(super) peer: TcpListener,
    pub(super) metrics: Option<TcpListener>,
    /// `None` if the metrics listener serves plain HTTP.
    pub(super) metrics_tls: Option<ServerTls>,
    pub(super) console: Option<TcpListener>,
}

impl Listeners {
    async fn bind(config: &Config, retry: StartupRetry) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for listener in &config.listen_client {
            let bound = bind("--listen-client", &listener.address.to_string(), retry).await?;
            let keyspace = listener.keyspace.clone();
            clients.push(ListenerConfig {
                listener: bound.into(),
                keyspace,
                has_admin: config.listen_admin.is_empty(),
            });
        }
        for listener in &config.listen_admin {
            let listener = match listener {
                Endpoint::Network(address) => {
                    bind("--listen-admin", &address.to_string(), retry).await?.into()
                }
                Endpoint::Unix(path) => bind_local(path, retry).await?.into(),
            };
            clients.push(ListenerConfig { listener, keyspace: None, has_admin: true });
        }
        let peer = bind("--listen-peer", &config.listen_peer.to_string(), retry).await?;
        let metrics = match &config.metrics_listen {
            Some(address) => Some(bind("--metrics-listen", &address.to_string(), retry).await?),
            None => None,
        };
        let console = match &config.listen_console {
            Some(address) => Some(bind("--listen-console", &address.to_string(), retry).await?),
            None => None,
        };
        Ok(Self { clients, peer, metrics, metrics_tls: None, console })
    }
}

/// Binds a Unix socket, first removing a stale socket file that a dead process left behind.
async fn bind_local(path: &Path, retry: StartupRetry) -> anyhow::Result<UnixListener> {
    let attempt = async || {
        let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && std::os::unix::net::UnixStream::connect(path).is_err() {
            let _ = std::fs::remove_file(path);
        }
        UnixListener::bind(path)
    };
    let bound = retry.wait(attempt, is_transient_bind_error).await;
    bound.map_err(|error| {
        let message = format!(
            "--listen-admin unix:{} cannot be bound: {error}; the path must not exist yet, be in an existing \
             directory, and have at most 107 bytes; give another",
            path.display()
        );
        not_bound(&error, message)
    })
}

/// Classifies a bind error: exit code 2 only if a restart would not help.
fn not_bound(error: &std::io::Error, message: String) -> anyhow::Error {
    if is_transient_bind_error(error) { anyhow::Error::msg(message) } else { UsageError::new(message).into() }
}

/// Listens with the longest accept queue that the kernel allows (`net.core.somaxconn`). With tokio's 128, the kernel drops most
/// dials after a restart, and their clients wait for seconds until they retransmit.
async fn listen(address: &str) -> std::io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    rustix::net::listen(&listener, i32::MAX)?;
    Ok(listener)
}

async fn bind(flag: &str, address: &str, retry: StartupRetry) -> anyhow::Result<TcpListener> {
    let bound = retry.wait(async || listen(address).await, is_transient_bind_error).await;
    bound.map_err(|error| {
        let message = format!(
            "{flag} {address} cannot be bound: {error}; each listener needs a free address of this machine; stop what \
             uses it or give another"
        );
        not_bound(&error, message)
    })
}

/// The resources that may be briefly unavailable at start-up, and are acquired with retries.
pub(super) struct Prepared {
    pub(super) listeners: Listeners,
    pub(super) tls: Tls,
    pub(super) log: LogStore,
}

impl Prepared {
    pub(super) async fn new(config: &Config) -> anyhow::Result<Self> {
        check_not_etcd(&config.data_dir)?;
        let retry = StartupRetry::new();
        let mut listeners = Listeners::bind(config, retry).await?;
        // Retry loading the TLS files: during a renewal, the certificate and the key briefly do not match.
        let tls = retry.wait(async || Tls::load(&config.tls, &config.tls_policy), |_| true).await;
        let tls = tls.map_err(|error| anyhow::Error::msg(error.to_string()))?;
        if let Some(metrics) = &config.metrics_tls {
            let load = async || {
                ServerTls::load_with(
                    metrics.certificate.clone(),
                    metrics.client_authority.clone(),
                    config.tls_policy.clone(),
                )
            };
            let loaded = retry.wait(load, |_| true).await;
            let loaded = loaded.map_err(|error| anyhow::anyhow!("TLS: {error}"))?;
            listeners.metrics_tls = Some(pontoon_tls::internal::with_plaintext(loaded.for_monitors()));
        }
        for (listener, address) in
            [(&tls.clients, &config.advertise_client), (&tls.peers, &config.advertise_peer)]
        {
            if let Some(listener) = listener.as_ref().filter(|_| !address.is_unspecified()) {
                listener.check_host(address.host());
            }
        }
        let open = async || {
            let dir = config.data_dir.clone();
            let opened = tokio::task::spawn_blocking(move || open_parts(&dir)).await;
            opened.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
        };
        let passes = |error: &OpenError| matches!(error, OpenError::Io { .. } | OpenError::Locked { .. });
        let mut log = retry.wait(&open, passes).await;
        if let Err(error) = &log
            && !config.rejoin.is_empty()
            && config.name.is_some()
            && lost_log::begin(&config.data_dir, error)
                .context("cannot prepare the data directory to join")?
        {
            tracing::error!(%error, "the log cannot be repaired");
            super::placement::resume_rejoin(config)?;
            log = open().await;
        }
        let log = log.map_err(|error| match error {
            error if passes(&error) => error.into(),
            error if lost_log::is_lost(&error) => anyhow::Error::new(UsageError::new(format!(
                "{error}; if no other store has the data, export it with `pontoon salvage {} --to DIR`",
                config.data_dir.display()
            ))),
            error => wrong_state(error),
        })?;
        Ok(Self { listeners, tls, log })
    }
}

/// If the store is joining a cluster, asks the cluster to admit it. Also determines the advertised client
/// address. Returns `None` if shutdown was requested.
pub(super) async fn join(
    config: &mut Config,
    log: LogStore,
    tls: &Tls,
    stop: &CancellationToken,
) -> anyhow::Result<Option<(DataDir, Option<JoinNote>)>> {
    let dir = DataDir { path: config.data_dir.clone(), log, failures: Arc::clone(&config.failures) };
    let mut note = {
        let (config, dir) = (config.clone(), dir.clone());
        tokio::task::spawn_blocking(move || dir.prepare_join(&config)).await??
    };
    // A data directory that was prepared for joining records the store's peer address. Use that one if
    // `--advertise-peer` is a wildcard.
    let prepared_at = note.as_ref().and_then(|note| note.peer_address.parse().ok());
    let advertised_peer =
        Some(&config.advertise_peer).filter(|told| !told.is_unspecified()).or(prepared_at.as_ref());
    config.advertise_client =
        advertised_address("--advertise-client", &config.advertise_client, advertised_peer);
    if let Some(note) = note.as_mut().filter(|note| note.granted.is_none()) {
        let client = config.advertise_client.to_string();
        let token = config.access.join_token()?;
        let asked = dir.join(note, &client, tls.links.as_ref(), token.as_ref());
        let Some(let_in) = stop.run_until_cancelled(asked).await else { return Ok(None) };
        let_in?;
    }
    Ok(Some((dir, note)))
}

/// Opens the parts of the data directory other than the Raft log, and determines the advertised peer address.
pub(super) async fn contents(
    config: &mut Config,
    dir: DataDir,
    note: Option<JoinNote>,
) -> anyhow::Result<Opened> {
    let options =
        EngineOptions { answers_bytes_max: config.memory.answers_bytes, ..EngineOptions::default() }
            .with_memory_budget(config.memory.budget);
    let opened = {
        let (config, client) = (config.clone(), config.advertise_client.to_string());
        tokio::task::spawn_blocking(move || dir.open(&config, note, &client, &options)).await??
    };
    if config.advertise_peer.is_unspecified() {
        // If the peer address is a wildcard, fall back to the address that the directory was initialised
        // with, which peers can dial.
        let made_with = opened.header.peer_address.parse::<HostPort>().ok().filter(|a| !a.is_unspecified());
        config.advertise_peer = made_with.unwrap_or_else(|| {
            advertised_address("--advertise-peer", &config.advertise_peer, Some(&config.advertise_client))
        });
    }
    Ok(opened)
}

impl Identity for Config {
    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn remotes(&self) -> Vec<String> {
        self.join.iter().map(ToString::to_string).collect()
    }

    fn joiner(&self) -> anyhow::Result<(u64, String, String)> {
        Ok((random_id()?, self.joining_name()?, self.advertise_peer.to_string()))
    }

    fn founding(&self) -> anyhow::Result<(Bootstrap, Duration)> {
        super::placement::check_empty(self)?;
        Ok((self.bootstrap()?, self.election_timeout))
    }

    fn initial_registry(&self, header: &Header) -> anyhow::Result<Option<Registry>> {
        if self.initial_cluster.is_empty() {
            return Ok(None);
        }
        let named = Self { name: Some(header.name.clone()), ..self.clone() };
        Ok(Some(founding_registry(&named.bootstrap()?, self.election_timeout)))
    }

    /// The directory's settings take precedence over the flags, but it must not belong to another store.
    fn check(&self, header: &Header, registry: &Registry) -> anyhow::Result<()> {
        if let Some(name) = self.name.as_ref().filter(|name| **name != header.name) {
            return Err(UsageError::new(format!(
                "--name is {name}, but {} belongs to the store {}; a data directory always belongs to one \
                 store; give its name or another directory",
                self.data_dir.display(),
                header.name
            ))
            .into());
        }
        if !self.join.is_empty() {
            tracing::info!("the data directory is initialised already: --join is ignored");
        } else if !self.initial_cluster.is_empty() {
            let named = Self { name: Some(header.name.clone()), ..self.clone() };
            let bootstrap = named.bootstrap()?;
            if bootstrap.cluster != header.cluster && !names_a_grown_cluster(self, header, registry) {
                return Err(UsageError::new(format!(
                    "--initial-cluster and --cluster-token mean the cluster {:016x}, but {} belongs to the cluster \
                     {:016x}; a store never changes its cluster; correct the flags or give another directory",
                    bootstrap.cluster,
                    self.data_dir.display(),
                    header.cluster
                ))
                .into());
            }
            tracing::info!(
                "the data directory is initialised already: --initial-cluster only supplies fallback addresses \
                 for unreachable stores"
            );
        }
        Ok(())
    }
}

/// Returns whether `--initial-cluster` describes this cluster after its membership has changed: the cluster
/// token matches the one that it was bootstrapped with, and every listed name is a current member.
fn names_a_grown_cluster(config: &Config, header: &Header, registry: &Registry) -> bool {
    let mut founders: Vec<_> = registry.founders.iter().map(|store| store.name.as_str()).collect();
    founders.sort_unstable();
    let is_ours = identity::cluster_id(&config.cluster_token, founders) == header.cluster;
    let is_known = |name: &str| registry.stores.values().any(|store| store.name == name);
    is_ours && config.initial_cluster.iter().all(|store| is_known(&store.name))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    #[tokio::test]
    async fn hundreds_of_dials_wait_in_the_accept_queue() {
        let listener = super::listen("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("readable");
        for dial in 0..allowed.trim().parse::<usize>().expect("a number").min(500) {
            // A closed connection stays in the queue.
            let queued = TcpStream::connect_timeout(&address, Duration::from_secs(10));
            assert!(queued.is_ok(), "dial {dial}: {queued:?}");
        }
    }
}
