//! Validates the flags (`ServeArgs`) and turns them into a `Config`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pontoon_cli::units::Retained;
use pontoon_common::{ClientListener, Endpoint, HostPort, NamedAddress, UsageError};
use pontoon_gateway::{AuditLines, TlsConfig};
use pontoon_kv::{Limits, Retention};
use pontoon_node::internal::Failures;
use pontoon_tls::TlsPolicy;

pub(crate) use self::args::ServeArgs;
use self::args::{CompactionMode, InitialClusterState};

mod access;
mod archive;
mod args;
pub(crate) mod etcd;
mod membership;
mod memory;
mod placement;
mod settings;
mod tls;

/// A store's complete, validated configuration.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// The directory that holds all of the store's durable state; it may not exist yet.
    pub(crate) data_dir: PathBuf,
    /// The value of `--name`. It must match the name recorded in an initialised data directory.
    pub(crate) name: Option<String>,
    /// The client listeners; at least one, with no duplicate addresses.
    pub(crate) listen_client: Vec<ClientListener>,
    /// The destination of audit log lines for calls that change the cluster.
    pub(crate) audit_log: Option<AuditLines>,
    /// The admin listeners, without duplicates. If empty, the client listeners serve the admin API.
    pub(crate) listen_admin: Vec<Endpoint>,
    /// The advertised client address.
    pub(crate) advertise_client: HostPort,
    /// The address of the peer listener.
    pub(crate) listen_peer: HostPort,
    /// The advertised peer address.
    pub(crate) advertise_peer: HostPort,
    /// `--initial-cluster`, possibly empty, with no duplicate names or addresses. [`Config::bootstrap`] uses it to initialise a
    /// new data directory.
    pub(crate) initial_cluster: Vec<NamedAddress>,
    /// The token from which, together with the store names, a new cluster's ids are derived.
    pub(crate) cluster_token: String,
    /// The peers through which a new data directory joins a running cluster. If empty, it bootstraps a new one.
    pub(crate) join: Vec<HostPort>,
    /// The peers through which to join as a new member, if this store is in `--initial-cluster` but the running
    /// cluster rejects its empty data directory. Without such peers, the rejected store exits.
    pub(crate) rejoin: Vec<String>,
    /// The peers that must ask to join before a new data directory bootstraps a cluster of one.
    pub(crate) peers: Vec<String>,
    /// The time for which a new data directory listens for an existing cluster before it bootstraps.
    pub(crate) founding_delay: Duration,
    /// The store's zone, and the delay after which a lost store's replicas are rebuilt.
    pub(crate) placement: placement::PlacementArgs,
    /// Overrides of the peers' advertised addresses, by store name.
    pub(crate) dial: BTreeMap<String, HostPort>,
    /// The election timeout of a new cluster: 100 ms to 10 min, whole milliseconds.
    pub(crate) election_timeout: Duration,
    /// The writes that are subject to flow control.
    pub(crate) flow_control: pontoon_flow::Mode,
    /// The failure injection state, if injection is enabled.
    pub(crate) failures: Arc<Failures>,
    /// The HTTP address for metrics and health probes; `None` disables them.
    pub(crate) metrics_listen: Option<HostPort>,
    /// The address of the web console's own listener; with `None` it shares the metrics listener.
    pub(crate) listen_console: Option<HostPort>,
    /// The cluster's display name in the web console.
    pub(crate) cluster_name: Option<String>,
    /// Whether the web console is disabled.
    pub(crate) no_console: bool,
    /// The access settings: the first admin, `--insecure`, and the allowed web origins and host names.
    pub(crate) access: access::AccessArgs,
    /// The limits on clients in each keyspace.
    pub(crate) limits: Limits,
    /// The history that each keyspace retains; `None` disables automatic compaction.
    pub(crate) retention: Option<Retention>,
    /// The capacities of the memory pools.
    pub(crate) memory: memory::MemoryPools,
    pub(crate) fair_queueing: bool,
    /// The rate limit of each outgoing snapshot in bytes per second; 0 means no limit.
    pub(crate) snapshot_rate: u64,
    pub(crate) keyspace_metrics: bool,
    /// With more replicas than this, idle keyspaces are not opened at start-up, but on demand.
    pub(crate) dormant_above: usize,
    /// Whether leaders may serve reads from a clock-based lease.
    pub(crate) lease_reads: bool,
    /// The URL of the OTLP collector for request traces.
    pub(crate) otlp: Option<String>,
    /// The continuous backup's settings; `None` disables it.
    pub(crate) archive: Option<archive::Archive>,
    /// The backup that the cluster follows as a standby.
    pub(crate) standby: Option<archive::Standby>,
    /// Certificates of clients and peers.
    pub(crate) tls: TlsConfig,
    /// The TLS versions and cipher suites of all listeners, and of the connections to other stores.
    pub(crate) tls_policy: TlsPolicy,
    /// The TLS settings of the metrics listener; `None` if it is plaintext.
    pub(crate) metrics_tls: Option<tls::MetricsTls>,
}

impl Config {
    /// Validates the flags against each other.
    ///
    /// # Errors
    /// Returns one line that names the conflicting flags, or the invalid one. For a new data directory it also returns the errors
    /// of [`Config::bootstrap`], so that they are reported before anything is created.
    pub(crate) fn from_args(mut args: ServeArgs) -> Result<Self, UsageError> {
        let client_addresses: Vec<_> = args.listen_client.iter().map(|l| &l.address).collect();
        if let Some(twice) = first_duplicate(client_addresses.iter().copied()) {
            return Err(UsageError::new(format!(
                "--listen-client {twice} is given twice; each address has one listener; leave one of them out"
            )));
        }
        for (flag, address) in
            [("--listen-peer", Some(&args.listen_peer)), ("--metrics-listen", args.metrics_listen.as_ref())]
        {
            if let Some(address) = address.filter(|address| client_addresses.contains(address)) {
                return Err(UsageError::new(format!(
                    "--listen-client and {flag} are both {address}; each needs its own port; change one of them"
                )));
            }
        }
        check_admin_listeners(&args)?;
        etcd::check(&mut args)?;
        if args.metrics_listen.as_ref() == Some(&args.listen_peer) {
            return Err(UsageError::new(format!(
                "--listen-peer and --metrics-listen are both {}; each needs its own port; change one of them",
                args.listen_peer
            )));
        }
        if let Some(name) = first_duplicate(args.initial_cluster.iter().map(|entry| &entry.name)) {
            return Err(UsageError::new(format!(
                "--initial-cluster names {name} twice; names are unique; rename or remove one of them"
            )));
        }
        if let Some(address) = first_duplicate(args.initial_cluster.iter().map(|entry| &entry.address)) {
            return Err(UsageError::new(format!(
                "--initial-cluster has the address {address} twice; each store has its own; correct one of them"
            )));
        }
        if let Some(name) = first_duplicate(args.dial.iter().map(|entry| &entry.name)) {
            return Err(UsageError::new(format!(
                "--dial names {name} twice; a peer is dialled at one address; leave one of them out"
            )));
        }
        if args.cluster_token.is_empty() || args.cluster_token.contains('\0') {
            return Err(UsageError::new(
                "--cluster-token is empty or holds a zero byte; it is text; give another, or none for the default",
            ));
        }
        if args.data_dir.exists() && !args.data_dir.is_dir() {
            return Err(UsageError::new(format!(
                "--data-dir {} is not a directory; a store keeps many files; give a directory",
                args.data_dir.display()
            )));
        }
        let advertise_client =
            args.advertise_client.clone().unwrap_or_else(|| args.listen_client[0].address.clone());
        let advertise_peer = args.advertise_peer.clone().unwrap_or_else(|| args.listen_peer.clone());
        let join = membership::joined(&args, &advertise_peer)?;
        let others = |address: &HostPort| (*address != advertise_peer).then(|| address.to_string());
        let peers = args.peers.iter().filter_map(others).collect();
        let known = args.initial_cluster.iter().map(|entry| &entry.address).chain(&args.peers);
        let may_rejoin = args.initial_cluster_state == InitialClusterState::Auto;
        let rejoin = known.filter(|_| may_rejoin).filter_map(others).collect();
        let memory = args.memory.pools(args.answers_bytes_max, args.etcd.max_request_bytes);
        let config = Self {
            tls_policy: args.tls.policy()?,
            metrics_tls: args.tls.metrics(args.metrics_listen.is_some())?,
            rejoin,
            peers,
            founding_delay: args.founding_delay,
            placement: args.placement,
            data_dir: args.data_dir,
            name: args.name,
            listen_client: args.listen_client,
            listen_admin: args.listen_admin,
            audit_log: args.audit_log,
            advertise_client,
            advertise_peer,
            join,
            listen_peer: args.listen_peer,
            initial_cluster: args.initial_cluster,
            cluster_token: args.cluster_token,
            dial: args.dial.into_iter().map(|entry| (entry.name, entry.address)).collect(),
            election_timeout: args.election_timeout,
            flow_control: args.flow_control,
            failures: Failures::new(args.enable_failure_injection),
            metrics_listen: args.metrics_listen,
            listen_console: args.listen_console,
            no_console: args.no_console,
            cluster_name: args.cluster_name,
            access: args.access.checked(args.tls.tls_client_auth)?,
            limits: Limits {
                quota_bytes: args.quota_backend_bytes.0,
                watch_progress_interval: args.watch_progress_interval,
                auth_token_ttl: args.auth_token_ttl,
                request_bytes_max: args.etcd.max_request_bytes,
                txn_ops_max: args.etcd.max_txn_ops,
                watchers_max: memory.watchers,
                ..Limits::default()
            },
            fair_queueing: args.fair_queueing,
            snapshot_rate: args.snapshot_rate,
            keyspace_metrics: args.etcd.keyspace_metrics,
            memory,
            dormant_above: args.dormant_above,
            lease_reads: args.lease_reads,
            otlp: args.otlp,
            retention: retention(args.auto_compaction_mode, args.auto_compaction_retention)?,
            archive: archive::archive(&args.archive)?,
            standby: archive::standby(&args.archive)?,
            tls: tls::tls_config(args.tls)?,
        };
        if config.data_dir_is_new() {
            if config.join.is_empty() {
                config.bootstrap()?;
            } else {
                config.joining_name()?;
            }
        }
        Ok(config)
    }

    /// Returns whether the data directory is missing or empty. A non-empty one may still be uninitialised after an interrupted
    /// start; only its header shows that.
    pub(crate) fn data_dir_is_new(&self) -> bool {
        match std::fs::read_dir(&self.data_dir) {
            Ok(mut entries) => entries.next().is_none(),
            Err(_) => !self.data_dir.exists(),
        }
    }
}

/// Checks that no admin listener shares its address with another listener.
fn check_admin_listeners(args: &ServeArgs) -> Result<(), UsageError> {
    let clients = args.listen_client.iter().map(|listener| ("--listen-client", &listener.address));
    let others =
        [("--listen-peer", Some(&args.listen_peer)), ("--metrics-listen", args.metrics_listen.as_ref())];
    let others = others.into_iter().filter_map(|(flag, address)| Some((flag, address?)));
    let taken: Vec<_> = clients.chain(others).collect();
    for (at, listener) in args.listen_admin.iter().enumerate() {
        if args.listen_admin[..at].contains(listener) {
            return Err(UsageError::new(format!(
                "--listen-admin {listener} is given twice; each address has one listener; leave one of them out"
            )));
        }
        let Endpoint::Network(own) = listener else { continue };
        if let Some((flag, _)) = taken.iter().find(|(_, address)| *address == own) {
            return Err(UsageError::new(format!(
                "{flag} and --listen-admin are both {own}; each needs its own port; change one of them"
            )));
        }
    }
    Ok(())
}

/// Combines the two auto-compaction flags into a retention policy.
fn retention(mode: CompactionMode, keep: Retained) -> Result<Option<Retention>, UsageError> {
    match (mode, keep) {
        (_, Retained::Number(0)) => Ok(None),
        (CompactionMode::Periodic, Retained::Number(hours)) => {
            Ok(Some(Retention::Period(Duration::from_secs(3600 * u64::from(hours)))))
        }
        (CompactionMode::Periodic, Retained::Period(period)) => Ok(Some(Retention::Period(period))),
        (CompactionMode::Revision, Retained::Number(n)) => Ok(Some(Retention::Revisions(i64::from(n)))),
        (CompactionMode::Revision, Retained::Period(_)) => Err(UsageError::new(
            "--auto-compaction-retention is a duration, but --auto-compaction-mode is revision, which counts \
             revisions; give a number, or the mode periodic",
        )),
    }
}

fn first_duplicate<'a, T: Ord>(items: impl IntoIterator<Item = &'a T>) -> Option<&'a T> {
    let mut seen = BTreeSet::new();
    items.into_iter().find(|item| !seen.insert(*item))
}

#[cfg(test)]
mod tests;
