//! The life cycle of a data directory: initialising it for a new cluster, opening it, and marking it after its store
//! was removed.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_kv::internal::{is_full, release_ballast};
use pontoon_node::internal::RegistryMachine;
use pontoon_node::state_machine::StateMachine as _;
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{META_GROUP, Registry, StoreRecord};
use pontoon_storage::disk::make_directory;
use pontoon_storage::internal::open_approved;
use pontoon_storage::{Header, LogStore, OpenError, Options};

use crate::startup::{privacy, stopped};
use pontoon_common::random_u64;
pub use pontoon_common::wrong_state;
use pontoon_common::{HostPort, UsageError};

/// The initial members of a new cluster, with their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// The cluster's id.
    pub cluster: u64,
    /// This store; also among `stores`.
    pub own: InitialStore,
    /// All initial stores, sorted by name.
    pub stores: Vec<InitialStore>,
}

/// One store of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialStore {
    /// The store's id.
    pub store: u64,
    /// The store's name.
    pub name: String,
    /// The store's peer address.
    pub address: HostPort,
}

/// The file that tells `pontoon inspect` that the directory's store was removed from its cluster. It is only
/// informational; a metadata record in the log is what prevents a restart.
const GONE: &str = "GONE";

/// Returns whether the directory belongs to a store that left its cluster or was kicked.
pub fn is_gone(dir: &Path) -> bool {
    dir.join(GONE).exists()
}

/// Writes the file that marks the directory of a store that was removed from its cluster (see `is_gone`),
/// with `reason` as its contents.
///
/// # Errors
/// The file cannot be written.
pub fn mark_gone(dir: &Path, reason: &str) -> io::Result<()> {
    std::fs::write(dir.join(GONE), reason)
}

/// Removes the file with which [`mark_gone`] marks the directory of a removed store, if there is one.
pub(crate) fn unmark_gone(dir: &Path) -> io::Result<()> {
    if is_gone(dir) { std::fs::remove_file(dir.join(GONE)) } else { Ok(()) }
}

/// Rejects an etcd member's data directory, in which a store would silently start empty.
///
/// # Errors
/// The directory holds etcd's database and no store.
pub fn check_not_etcd(dir: &Path) -> Result<(), UsageError> {
    if !dir.join("member/snap/db").exists() || dir.join("log").exists() {
        return Ok(());
    }
    Err(UsageError::new(format!(
        "{0} is the data directory of an etcd, which Pontoon does not open in place; start with an empty --data-dir, then run \
         `pontoon keyspace restore default --from {0}`",
        dir.display()
    )))
}

/// Creates the data directory's subdirectories, and opens its log.
///
/// # Errors
/// The directory cannot be used, or is damaged.
pub fn open_directory(dir: &Path) -> anyhow::Result<LogStore> {
    check_not_etcd(dir)?;
    open_parts(dir).map_err(wrong_state)
}

/// Like [`open_directory`], but returns the typed error, so that the caller can retry while a disk or lock is
/// unavailable.
///
/// # Errors
/// The directory cannot be used, or is damaged.
pub fn open_parts(dir: &Path) -> Result<LogStore, OpenError> {
    for part in ["log", "meta", "kv"] {
        let path = dir.join(part);
        make_directory(&path).map_err(|source| {
            let path = path.display().to_string();
            OpenError::Io { action: "create the data directory's subdirectory", path, source }
        })?;
    }
    privacy::narrow(dir);
    let approve = |run| stopped::approve_repair(dir, run);
    let open = || open_approved(&dir.join("log"), log_options(), &[META_GROUP], &approve);
    let (log, report) = with_ballast(&dir.join("kv"), open)?;
    if let Some(torn) = &report.torn_tail {
        tracing::warn!(
            ?torn,
            "truncated a torn record at the end of the journal. After a crash this is harmless, because the record was \
             never acknowledged; disk corruption looks the same"
        );
    }
    Ok(log)
}

/// Opens the log, and gives it the space of the engine's ballast if the disk is full. The engine does that by itself only once it
/// runs. A quota, or a file system that is out of metadata space, shows only in the error.
fn with_ballast<T>(engine: &Path, mut open: impl FnMut() -> Result<T, OpenError>) -> Result<T, OpenError> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    let _ = is_full(engine) && release_ballast(engine);
    match open() {
        Err(OpenError::Io { source, .. })
            if matches!(source.kind(), StorageFull | QuotaExceeded) && release_ballast(engine) =>
        {
            open()
        }
        opened => opened,
    }
}

/// Returns the options of a store's log.
fn log_options() -> Options {
    let mut options = Options::default();
    options.repair = true;
    options
}

/// Returns the initial registry of a new cluster.
pub fn founding_registry(bootstrap: &Bootstrap, election_timeout: Duration) -> Registry {
    let mut registry = Registry::bootstrap(bootstrap.stores.iter().map(|store| StoreRecord {
        store: store.store,
        name: store.name.clone(),
        peer_address: store.address.to_string(),
        ..StoreRecord::default()
    }));
    registry.election_timer_ms = u64::try_from(election_timeout.as_millis()).unwrap_or(u64::MAX);
    registry
}

/// Initialises an empty directory as a store of a new cluster, and returns the initial registry.
///
/// # Errors
/// The directory cannot be written.
pub fn found(
    dir: &Path,
    log: &LogStore,
    bootstrap: &Bootstrap,
    client: &str,
    election_timeout: Duration,
) -> anyhow::Result<Registry> {
    let registry = founding_registry(bootstrap, election_timeout);
    let (mut machine, _) = RegistryMachine::open(&dir.join("meta"), registry.clone())?;
    machine.sync()?;
    let header = Header {
        cluster: bootstrap.cluster,
        store: StoreId(bootstrap.own.store),
        name: bootstrap.own.name.clone(),
        peer_address: bootstrap.own.address.to_string(),
        client_address: client.to_owned(),
    };
    // Write the data directory's random id (its lineage) before the log's header. After a crash in between, a
    // header without an id would look like the directory of an older version that had no such ids.
    pontoon_node::create_lineage(log, random_u64()?).context("cannot initialise the data directory")?;
    log.initialize(header).context("cannot initialise the data directory")?;
    Ok(registry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_common::exit_code;

    #[test]
    fn only_a_lack_of_space_releases_the_ballast_although_the_disk_reports_enough() {
        use io::ErrorKind::{PermissionDenied, QuotaExceeded, StorageFull};
        for (kind, is_released) in [(StorageFull, true), (QuotaExceeded, true), (PermissionDenied, false)] {
            let dir = tempfile::tempdir().expect("a directory");
            let ballast = dir.path().join("BALLAST");
            std::fs::write(&ballast, "").expect("written");
            let failure = || OpenError::Io { action: "write", path: String::new(), source: kind.into() };
            let opened = with_ballast(dir.path(), || if ballast.exists() { Err(failure()) } else { Ok(()) });
            assert_eq!((opened.is_ok(), ballast.exists()), (is_released, !is_released), "{kind}");
        }
    }

    /// A transient I/O error on the registry must not stop the store permanently.
    #[test]
    fn a_transient_error_is_not_a_usage_error() {
        let dir = tempfile::tempdir().expect("a directory");
        let code = || {
            let opened = RegistryMachine::open(dir.path(), Registry::default());
            opened.map_or_else(|error| exit_code(&wrong_state(error)), |_| 0)
        };
        assert_eq!(code(), 0);
        let file = dir.path().join("registry");
        std::fs::create_dir(&file).expect("a directory where a file should be");
        assert_eq!(code(), 1, "it cannot be read");
        std::fs::remove_dir(&file).expect("removed");
        std::fs::write(&file, "no registry").expect("written");
        assert_eq!(code(), 2, "it is damaged");
        let newer = [&b"PNTNREG\xff"[..], &[0; 64]].concat();
        std::fs::write(&file, newer).expect("written");
        assert_eq!(code(), 2, "it is of a newer version");
    }
}
