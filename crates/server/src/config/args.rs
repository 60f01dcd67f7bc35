//! The flags of `pontoon serve`, and the parsers of single values.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, ValueEnum};
use pontoon_cli::units::{self, Quota, Retained};
use pontoon_common::{ClientListener, Endpoint, HostPort, NamedAddress, store_name};
use pontoon_gateway::AuditLines;

use super::etcd::flags::EtcdArgs;
use super::{access, archive, memory, placement, tls};

/// The unit in which automatic compaction measures retained history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompactionMode {
    /// By time.
    #[default]
    Periodic,
    /// By number of revisions.
    Revision,
}

/// The action of a store with an empty data directory. The help of `--initial-cluster-state` describes the values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum InitialClusterState {
    #[default]
    New,
    Existing,
    Auto,
}

/// The flags of `pontoon serve`, validated individually but not yet against each other.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServeArgs {
    /// The store's data directory; under systemd the default is the unit's state directory
    #[arg(long, value_name = "DIR", default_value = state_directory(), required = state_directory().is_none())]
    pub(crate) data_dir: PathBuf,

    /// This store's name, unique in its cluster [default for a new cluster of one: default]
    #[arg(long, value_name = "NAME", value_parser = store_name)]
    pub(crate) name: Option<String>,

    /// Address to serve clients on; with =KEYSPACE, all calls on it go to that keyspace; repeatable
    #[arg(
        long,
        value_name = "HOST:PORT[=KEYSPACE]",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub(crate) listen_client: Vec<ClientListener>,

    /// Serve the admin API on this address instead of the client ports; repeatable. Only this user and root can use a Unix socket
    #[arg(long, value_name = "HOST:PORT|unix:PATH", value_delimiter = ',')]
    pub(crate) listen_admin: Vec<Endpoint>,

    /// Write a JSON line to this file for each call to this store that changes the cluster; `-`: standard output
    #[arg(long, value_name = "FILE|-")]
    pub(crate) audit_log: Option<AuditLines>,

    /// Client address to advertise [default: the first --listen-client, with 0.0.0.0 replaced by an address that can be dialled]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_client: Option<HostPort>,

    /// Address to listen on for peer traffic
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:2380")]
    pub(crate) listen_peer: HostPort,

    /// Peer address to advertise [default: --listen-peer; if that is 0.0.0.0, the address recorded in the data directory]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_peer: Option<HostPort>,

    /// Bootstrap a new cluster with these names and advertised peer addresses; use the same list on every store
    #[arg(long, value_name = "NAME=HOST:PORT,..", value_delimiter = ',')]
    pub(crate) initial_cluster: Vec<NamedAddress>,

    /// Token from which cluster and store ids are derived, together with the names in --initial-cluster
    #[arg(long, value_name = "TOKEN", default_value = "pontoon")]
    pub(crate) cluster_token: String,

    /// Join a running cluster through one or more of its peer addresses; applies only to a new data directory
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub(crate) join: Vec<HostPort>,

    /// With an empty data directory: `new` bootstraps the cluster; `existing` joins through the other addresses of
    /// --initial-cluster; `auto` bootstraps, but joins if this store is not listed or the cluster has run without this directory
    #[arg(long, value_name = "STATE", value_enum, default_value_t)]
    pub(crate) initial_cluster_state: InitialClusterState,

    /// Peer addresses of the stores that join a cluster with one founder. With an empty data directory, the founder
    /// bootstraps only after all of them have asked to join, and never if one of them is already a member
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub(crate) peers: Vec<HostPort>,

    /// With an empty data directory, listen for this long before bootstrapping, and stop if an existing cluster dials this store
    #[arg(long, value_name = "D", default_value = "2s", value_parser = units::duration)]
    pub(crate) founding_delay: Duration,

    /// Dial the named peer at this address instead of its advertised address; repeatable
    #[arg(long, value_name = "NAME=HOST:PORT", value_delimiter = ',')]
    pub(crate) dial: Vec<NamedAddress>,

    /// Time without a leader before an election starts, 100ms to 10m; applies only to a new cluster
    #[arg(long, value_name = "D", default_value = "1s", value_parser = units::election_timeout)]
    pub(crate) election_timeout: Duration,

    /// Which writes are subject to flow control: none, elastic (background) writes, or all
    #[arg(long, value_name = "off|elastic|all", default_value = pontoon_flow::Mode::default().name())]
    #[arg(value_parser = units::flow_mode)]
    pub(crate) flow_control: pontoon_flow::Mode,

    /// Queue the requests of busy keyspaces by weight, so that they do not delay other keyspaces
    #[arg(long, value_name = "on|off", default_value = "on", action = ArgAction::Set, hide_possible_values = true)]
    #[arg(value_parser = BoolishValueParser::new())]
    pub(crate) fair_queueing: bool,

    /// Bytes per second of each snapshot that this store sends to rebuild or move a replica, 8MiB or more; 0: unlimited
    #[arg(long, value_name = "SIZE", default_value = "40MiB", value_parser = snapshot_rate)]
    pub(crate) snapshot_rate: u64,

    /// Allow `pontoon failure-test` to make this store fail; for tests, never for production
    #[arg(long)]
    pub(crate) enable_failure_injection: bool,

    /// Storage quota of each keyspace, above which puts are rejected; 0: 2GiB, -1: unlimited
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = units::quota)]
    #[arg(allow_negative_numbers = true)]
    pub(crate) quota_backend_bytes: Quota,

    /// Export request traces to this OpenTelemetry collector (OTLP over gRPC)
    #[arg(long, value_name = "URL", value_parser = collector)]
    pub(crate) otlp: Option<String>,

    /// Memory for large responses in flight, and so the largest response; transaction responses have a second budget of this size
    /// [default: an eighth of the cgroup's limit or of the machine's memory, at most 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = units::answers_bytes)]
    pub(crate) answers_bytes_max: Option<u64>,

    #[command(flatten)]
    pub(crate) placement: placement::PlacementArgs,

    #[command(flatten)]
    pub(crate) etcd: EtcdArgs,

    #[command(flatten)]
    pub(crate) memory: memory::MemoryArgs,

    /// With more keyspaces than this, the store leaves idle ones on disk at start-up and opens each on demand
    #[arg(long, value_name = "N", default_value_t = 1024)]
    pub(crate) dormant_above: usize,

    /// Let leaders serve linearizable reads from a 50 ms lease, without contacting their followers. Takes effect only if all
    /// stores enable it. Not for machines that may be suspended or migrated: a paused clock can cause a stale read
    #[arg(long)]
    pub(crate) lease_reads: bool,

    /// Unit of --auto-compaction-retention: `periodic` for time, `revision` for a number of revisions
    #[arg(long, value_name = "MODE", value_enum, default_value_t, hide_possible_values = true)]
    pub(crate) auto_compaction_mode: CompactionMode,

    /// Compact history older than this in each keyspace: a duration (a bare number is hours) or a number of revisions; 0: keep
    /// all
    #[arg(long, value_name = "N|D", default_value = "0", value_parser = units::retention)]
    pub(crate) auto_compaction_retention: Retained,

    /// Interval of progress notifications for idle watchers that request them
    #[arg(long, value_name = "D", default_value = "5s", value_parser = units::progress_interval)]
    pub(crate) watch_progress_interval: Duration,

    /// Lifetime of a user's auth token; values of seconds or less are meant for testing clients
    #[arg(long, value_name = "D", default_value = "24h", value_parser = units::token_ttl)]
    pub(crate) auth_token_ttl: Duration,

    /// Serve /metrics, /livez, /readyz and /health over HTTP on this address
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) metrics_listen: Option<HostPort>,

    /// Serve the web console on this address, to all users of the admin API [default: the --metrics-listen address, where only
    /// this machine can see keys]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen_console: Option<HostPort>,

    /// Disable the web console
    #[arg(long, conflicts_with = "listen_console")]
    pub(crate) no_console: bool,

    /// The cluster's display name in the web console
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster_name: Option<String>,

    #[command(flatten)]
    pub(crate) access: access::AccessArgs,

    #[command(flatten)]
    pub(crate) archive: archive::ArchiveArgs,

    #[command(flatten)]
    pub(crate) tls: tls::TlsArgs,

    /// Exit when standard input ends or the parent dies; `pontoon dev` starts its children with it
    #[arg(long, hide = true)]
    pub(crate) exit_with_parent: bool,
}

/// Returns the first `StateDirectory=` of the systemd unit, as the default data directory. A `--data-dir`
/// flag in the unit would override the configuration file; a default does not.
fn state_directory() -> Option<&'static str> {
    static FIRST: LazyLock<Option<String>> = LazyLock::new(|| {
        let all = std::env::var("STATE_DIRECTORY").ok()?;
        all.split(':').find(|path| !path.is_empty()).map(str::to_owned)
    });
    FIRST.as_deref()
}

/// Parses `--snapshot-rate`. The rate has a minimum because a group lacks a replica until its transfer ends, and the leader
/// keeps the log for that long.
fn snapshot_rate(text: &str) -> Result<u64, String> {
    match units::size(text.strip_suffix("/s").unwrap_or(text))? {
        1..0x80_0000 => Err("it must be 8MiB or more, or 0 for no limit".into()),
        bytes => Ok(bytes),
    }
}

/// Parses the URL of an OpenTelemetry collector.
fn collector(text: &str) -> Result<String, String> {
    let text = text.trim();
    let bare = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    match bare.parse::<HostPort>() {
        Ok(address) => Ok(format!("http://{address}")),
        Err(_) => {
            Err("the collector's URL must be http://HOST:PORT; to reach any other, run a local collector that forwards the traces"
                .into())
        }
    }
}
