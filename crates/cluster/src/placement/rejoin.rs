//! Lets an initial member that returns with an empty volume join as a new store (`--initial-cluster-state auto`).
//!
//! An empty directory cannot know whether its cluster exists, so the store bootstraps it. If the cluster does exist, the other
//! stores refuse the directory before it has voted or stored anything. The store then leaves a marker and restarts, and the next
//! process clears the directory and joins.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use pontoon_node::lineage::awaits_introduction;
use pontoon_storage::LogStore;

use crate::membership::join::JoinNote;
use pontoon_common::random_id;

/// The name of the file that marks a data directory to be cleared at the next start, so that its store joins
/// as a new one. It holds the peer address of the member that refused the directory, if that is known.
const MARKER: &str = "REJOIN";

/// Marks a data directory that the cluster has refused, so that [`resume`] clears it at the next start. Does
/// so only if the directory has never taken part in a group. Returns whether it wrote the marker.
///
/// # Errors
/// The marker cannot be written.
pub fn begin(dir: &Path, log: &LogStore) -> io::Result<bool> {
    begin_through(dir, log, None)
}

/// Like [`begin`], and makes the store also ask the member at the peer address `member`. The stores in its flags may all have
/// been removed.
///
/// # Errors
/// The marker cannot be written.
pub fn begin_through(dir: &Path, log: &LogStore, member: Option<&str>) -> io::Result<bool> {
    if !awaits_introduction(log) || !log.groups().is_empty() {
        return Ok(false);
    }
    let mut marker = File::create(dir.join(MARKER))?;
    marker.write_all(member.unwrap_or_default().as_bytes())?;
    marker.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(true)
}

/// If the data directory has the `REJOIN` marker, clears it and prepares it to join the cluster as a new
/// store through `remotes`. Safe to repeat after a crash at any point.
///
/// # Errors
/// The directory cannot be changed.
pub fn resume(dir: &Path, name: &str, peer_address: &str, remotes: &[String]) -> anyhow::Result<()> {
    let marker = dir.join(MARKER);
    if !marker.exists() {
        return Ok(());
    }
    // Delete the contents of the data directory's subdirectories, but keep the subdirectories, because they
    // may be mount points.
    for part in ["log", "meta", "kv"].map(|part| dir.join(part)).iter().filter(|part| part.exists()) {
        for entry in fs::read_dir(part)? {
            let entry = entry?;
            if entry.file_name() == "lost+found" {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            }?;
        }
        File::open(part)?.sync_all()?;
    }
    crate::startup::data_dir::unmark_gone(dir)?;
    let member = fs::read_to_string(&marker).ok().filter(|it| !it.is_empty() && !remotes.contains(it));
    let remotes = member.into_iter().chain(remotes.iter().cloned()).collect();
    JoinNote::new(random_id()?, name.to_owned(), peer_address.to_owned(), None, remotes).save(dir)?;
    fs::remove_file(marker)?;
    File::open(dir)?.sync_all()?;
    tracing::info!(
        "the cluster knows a store of this name with another data directory: joining as a new store"
    );
    Ok(())
}
