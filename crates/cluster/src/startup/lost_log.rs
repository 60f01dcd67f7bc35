//! Lets a store whose log has lost acknowledged data join as a new store (`--initial-cluster-state auto`).
//!
//! Such a store may have forgotten votes, so it can never act under its old id again. It quarantines its files and
//! asks to join under its old name. The cluster replaces the old store only if every group has a quorum without it,
//! and until then nothing is deleted.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use pontoon_storage::OpenError;
use pontoon_storage::disk::make_directory;

use super::data_dir::is_gone;
use crate::membership::join::JoinNote;
use pontoon_common::random_id;

/// The file that marks a data directory whose quarantine is not complete.
const MARKER: &str = "LOG_LOST";
/// The subdirectories of a data directory. Each may be a mount point, so each has its own quarantine directory.
const PARTS: [&str; 3] = ["log", "meta", "kv"];
const QUARANTINE: &str = "damaged";

/// Returns whether the error proves a loss of data. An operator can fix the other errors without a loss, for example
/// by mounting the right disk.
#[must_use]
pub fn is_lost(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::Damaged { .. }
            | OpenError::MissingFile { .. }
            | OpenError::SequenceGap { .. }
            | OpenError::ShorterThanMarker { .. }
            | OpenError::ColdBehindMarker { .. }
            | OpenError::ColdIncomplete { .. }
            | OpenError::Cold { .. }
            | OpenError::Group { .. }
    )
}

/// Marks the data directory for [`resume`] if `error` shows that its log has lost data. Returns whether it did.
///
/// Declines if the store was removed from its cluster, or if `kv` has quarantined files, which may be the only copy of
/// some state.
///
/// # Errors
/// The directory cannot be changed.
pub fn begin(dir: &Path, error: &OpenError) -> io::Result<bool> {
    if !is_lost(error) || is_gone(dir) || fs::exists(dir.join("kv").join(QUARANTINE))? {
        return Ok(false);
    }
    // The store has joined since an earlier quarantine, so the cluster no longer accepts those files.
    for part in PARTS.map(|part| dir.join(part)) {
        if fs::exists(part.join(QUARANTINE))? {
            fs::remove_dir_all(part.join(QUARANTINE))?;
            File::open(part)?.sync_all()?;
        }
    }
    File::create(dir.join(MARKER))?.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(true)
}

/// Returns whether the data directory may have a quarantined log.
pub(crate) fn is_quarantined(dir: &Path) -> bool {
    pontoon_platform::fs::exists(dir.join("log").join(QUARANTINE)).unwrap_or(true)
}

/// Durably deletes the quarantined log.
pub(crate) fn delete_quarantined(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir.join("log").join(QUARANTINE))?;
    File::open(dir.join("log"))?.sync_all()
}

/// If [`begin`] has marked the data directory, quarantines its files and prepares it to join through `remotes`. Safe
/// to repeat after a crash at any point.
///
/// # Errors
/// The directory cannot be changed.
pub fn resume(dir: &Path, name: &str, peer_address: &str, remotes: &[String]) -> anyhow::Result<()> {
    if !fs::exists(dir.join(MARKER))? {
        return Ok(());
    }
    for part in PARTS.map(|part| dir.join(part)) {
        let quarantine = part.join(QUARANTINE);
        make_directory(&quarantine)?;
        for entry in fs::read_dir(&part)?.collect::<io::Result<Vec<_>>>()? {
            let name = entry.file_name();
            // `LOCK` stays, so that it keeps out a second process.
            if ![QUARANTINE, "lost+found", "LOCK"].iter().any(|stays| name == *stays) {
                fs::rename(entry.path(), quarantine.join(name))?;
            }
        }
        File::open(quarantine)?.sync_all()?;
        File::open(part)?.sync_all()?;
    }
    JoinNote::new(random_id()?, name.to_owned(), peer_address.to_owned(), None, remotes.to_vec())
        .save(dir)?;
    fs::remove_file(dir.join(MARKER))?;
    File::open(dir)?.sync_all()?;
    tracing::error!(
        "the log has lost acknowledged data: quarantined this store's files, and joining as a new store"
    );
    Ok(())
}
