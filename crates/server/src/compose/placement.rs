//! Connects the placement flags to `pontoon_cluster::placement`.

use anyhow::Context as _;
use pontoon_cluster::placement::rejoin;
use pontoon_cluster::restart::PlannedRestart;
use pontoon_common::UsageError;
use pontoon_registry::Site;
use pontoon_storage::LogStore;

use crate::config::Config;

/// Returns the constant part of what this store reports to the registry for replica placement, such as its
/// zone.
pub(super) fn site(config: &Config) -> Site {
    let listeners = config.listen_client.iter().filter_map(|listener| {
        let own = &listener.address;
        let address =
            if own.is_unspecified() { config.advertise_client.with_port(own.port()) } else { own.clone() };
        // Do not publish a loopback listener, which other machines cannot reach. The exception is a store that
        // advertises a loopback address, because its whole cluster then runs on this machine.
        let is_reachable = !address.is_loopback() || config.advertise_client.is_loopback();
        Some((listener.keyspace.clone().filter(|_| is_reachable)?, address.to_string()))
    });
    Site {
        zone: config.placement.zone.clone().unwrap_or_default(),
        listeners: listeners.collect(),
        ..Site::default()
    }
}

/// Called when the cluster has rejected this data directory. If the store is configured to rejoin as a new
/// member, records that and returns the error that makes the process restart. `member` is the peer address of the store
/// that has rejected the directory.
pub(super) fn begin_rejoin(config: &Config, log: &LogStore, member: Option<&str>) -> Option<anyhow::Error> {
    if config.rejoin.is_empty() || config.name.is_none() {
        return None;
    }
    match pontoon_cluster::begin_rejoin_through(&config.data_dir, log, member) {
        Ok(begun) => begun.then(|| {
            PlannedRestart("its data directory is empty, so it joins as a new store".to_owned()).into()
        }),
        Err(error) => Some(anyhow::Error::new(error).context("cannot prepare the data directory to join")),
    }
}

/// If the cluster rejected this data directory and the previous process asked to rejoin as a new member
/// ([`begin_rejoin`]), or if its log has lost data, prepares the directory to join.
pub(super) fn resume_rejoin(config: &Config) -> anyhow::Result<()> {
    let Some(name) = config.name.as_ref().filter(|_| !config.rejoin.is_empty()) else { return Ok(()) };
    let (dir, address) = (&config.data_dir, config.advertise_peer.to_string());
    rejoin::resume(dir, name, &address, &config.rejoin)
        .and_then(|()| pontoon_cluster::lost_log::resume(dir, name, &address, &config.rejoin))
        .with_context(|| format!("cannot prepare {} to join", config.data_dir.display()))
}

/// Refuses to bootstrap a cluster in a directory that has state but no log, if the store is configured to
/// clear its directory and rejoin when the cluster rejects it. The log may merely be on a disk that is not
/// mounted, and `kv/` may hold the only copy of a keyspace.
pub(super) fn check_empty(config: &Config) -> anyhow::Result<()> {
    let kv = config.data_dir.join("kv");
    if config.rejoin.is_empty() {
        return Ok(());
    }
    let mut entries = std::fs::read_dir(&kv).with_context(|| format!("cannot read {}", kv.display()))?;
    if entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != "lost+found")) {
        return Err(UsageError::new(format!(
            "{} holds state, but the log beside it is empty; mount the log's disk, or remove the whole data directory to join as a \
             new store",
            kv.display()
        ))
        .into());
    }
    Ok(())
}
