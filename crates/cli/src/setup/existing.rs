//! Recovers the arguments of earlier runs of `pontoon init` from the files that they wrote, so that a renewal drops no name.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use pontoon_common::HostPort;
use pontoon_tls::Summary;
use pontoon_tls::issue::BACKDATE;

use crate::setup::key_files::read;

/// Reads the first certificate of a file; `None` if the file does not exist.
pub(super) fn certificate(path: &Path) -> anyhow::Result<Option<Summary>> {
    if !path.exists() {
        return Ok(None);
    }
    let first = Summary::read_pem(read(path)?.as_bytes()).and_then(|all| all.into_iter().next());
    let (summary, _) = first.with_context(|| {
        format!(
            "{} is not a PEM certificate; restore it, or delete it and give --domain and --san again",
            path.display()
        )
    })?;
    Ok(Some(summary))
}

/// Returns the host names and IP addresses of the certificate in a file; none if the file does not exist.
pub(super) fn hosts(path: &Path) -> anyhow::Result<Vec<String>> {
    Ok(certificate(path)?.map(|summary| summary.hosts).unwrap_or_default())
}

/// Returns the `--valid-for` with which the certificate in a file was issued.
pub(super) fn lifetime(path: &Path) -> Option<Duration> {
    let summary = certificate(path).ok()??;
    Duration::from_millis(summary.ends_ms.saturating_sub(summary.begins_ms)).checked_sub(BACKDATE)
}

/// Returns the names of the directories in `stores`, sorted.
pub(super) fn store_names(stores: &Path) -> anyhow::Result<BTreeSet<String>> {
    let entries = fs::read_dir(stores).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("cannot read {}", stores.display()))?;
    let names = entries.iter().filter(|entry| entry.path().is_dir());
    Ok(names
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|it| !it.starts_with('.'))
        .collect())
}

/// Reads one setting of a configuration file.
pub(super) fn setting(config: &Path, key: &str) -> Option<toml::Value> {
    let mut table: toml::Table = read(config).ok()?.parse().ok()?;
    table.remove(key).or_else(|| table.remove(&key.replace('_', "-")))
}

/// Reads a setting that takes several values: a list, or a text with commas.
pub(super) fn list(config: &Path, key: &str) -> Option<Vec<toml::Value>> {
    match setting(config, key)? {
        toml::Value::Array(all) => Some(all),
        text => Some(text.as_str()?.split(',').map(|item| item.trim().into()).collect()),
    }
}

/// Reads an address from a configuration file.
pub(super) fn address(config: &Path, key: &str) -> Option<HostPort> {
    setting(config, key)?.as_str()?.parse().ok()
}

/// Returns the names that `--domain` and `--san` gave the store in `dir`, as they read for the store `new`.
pub(super) fn shared_hosts(dir: &Path, name: &str, new: &str) -> anyhow::Result<Vec<String>> {
    let (all, own) = (hosts(&dir.join("store.pem"))?, hosts(&dir.join("peer.pem"))?);
    // The peer certificate has only the store's own hosts.
    let shared = all.iter().filter(|host| !own.contains(host));
    let rename = |host: &String| match host.strip_prefix(&format!("*.{name}.")) {
        Some(domain) if all.contains(&format!("*.{domain}")) => format!("*.{new}.{domain}"),
        _ => host.clone(),
    };
    Ok(shared.map(rename).collect())
}
