//! The inputs of the assembly.

use std::path::PathBuf;
use std::time::Duration;

use pontoon_admin::SetLogFilter;
use pontoon_archive::KeyPolicy;
use pontoon_bucket::Bucket;
use pontoon_cluster::Starts;
use pontoon_gateway::files::Files;
use pontoon_gateway::{AuditLines, ClientSettings, ExposedPorts, Tls};
use pontoon_kv::Limits;
use pontoon_proto::v1::StoreSetting;

/// The settings of a store's services.
#[derive(Debug)]
pub struct Settings {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The default limits of the keyspaces.
    pub limits: Limits,
    /// The election timeout, from which the etcd services derive their waits.
    pub election_timeout: Duration,
    /// Whether the store was started as a standby.
    pub is_standby: bool,
    /// The delay after which an upgrade is finalized; `None` leaves that to an operator.
    pub finalize_after: Option<Duration>,
    /// The certificates of the listeners and dialers.
    pub tls: Tls,
    /// Whether the store calls the other stores through tunnels. They must then [serve them](crate::Services::serve_stores).
    pub has_tunnels: bool,
    /// The budget of file descriptors.
    pub files: Files,
    /// The listeners that other machines can reach.
    pub ports: ExposedPorts,
    /// Whether every caller may change a cluster that has no admin (`--insecure`).
    pub is_insecure: bool,
    /// The peer addresses of the stores that may join a cluster that has no admin.
    pub listed_peers: Vec<String>,
    /// The destination of audit lines for log collectors.
    pub audit_lines: Option<AuditLines>,
    /// Whether requests pass the fair queue.
    pub has_fair_queue: bool,
    /// The settings of the client listeners.
    pub clients: ClientSettings,
    /// The continuous backup.
    pub backup: Option<Backup>,
    /// The process that runs the store.
    pub process: Process,
}

/// The settings of the continuous backup.
#[derive(Debug)]
pub struct Backup {
    /// The bucket to which the backup is uploaded.
    pub bucket: Bucket,
    /// The exceptions from the rule that the store uploads only with the backup's current key.
    pub keys: KeyPolicy,
    /// The retention of restore points.
    pub keep: Duration,
    /// The interval between two uploads.
    pub interval: Duration,
}

/// The output of the process that runs a store, and what the store reports about it.
#[derive(Debug)]
pub struct Process {
    /// The settings, as health reports list them.
    pub settings: Vec<StoreSetting>,
    /// The recent starts.
    pub starts: Starts,
    /// Writes a line to standard output.
    pub stdout: fn(&str),
    /// Returns the number of lines that could not be written.
    pub lost_lines: fn() -> u64,
    /// Returns the latest log output.
    pub recent_log: fn() -> String,
    /// Sets the log filter.
    pub set_log_filter: SetLogFilter,
}
