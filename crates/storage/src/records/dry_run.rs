//! Runs the store's recovery, with its repairs, on an overlay of a directory. The directory is not changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use bytes::Bytes;
use pontoon_raft_core::types::GroupId;

use super::{HistoryBuilder, StoreRecords};
use crate::cold::tier::ColdLocation;
use crate::config::Options;
use crate::disk::memory::MemoryDisk;
use crate::disk::overlay::Overlay;
use crate::disk::{Disk, RealDisk};
use crate::error::OpenError;
use crate::metadata::lock::Lock;
use crate::recovery::repair;

/// The result that opening a directory would have.
#[derive(Debug)]
pub struct DryRun {
    /// The records after the repairs.
    pub records: StoreRecords,
    /// The notes; empty if [`StoreRecords::refused`] is set.
    pub notes: BTreeMap<String, Bytes>,
    /// A description of each repair.
    pub repairs: Vec<String>,
    /// Whether the journal has lost its end, and no outline shows how many records it had.
    pub is_end_unknown: bool,
}

/// Like [`StoreRecords::read`], for a store that is opened with [`Options::repair`].
///
/// # Errors
/// As `StoreRecords::read`, for damage that the store cannot repair.
pub fn dry_run(dir: &Path, whole: &[GroupId]) -> Result<DryRun, OpenError> {
    in_directory(dir, &Options { repair: true, ..Options::default() }, whole)
}

pub(super) fn in_directory(dir: &Path, options: &Options, whole: &[GroupId]) -> Result<DryRun, OpenError> {
    let _lock = Lock::acquire_existing(dir)?;
    let disk =
        RealDisk::read_only(dir).map_err(OpenError::io("open directory", dir.display().to_string()))?;
    on_disk(Arc::new(disk), None, options, whole)
}

/// Runs on any disk. One that has a directory needs another directory for the repaired files and a copy of sled, which
/// modifies any database that it opens. That is `scratch`, or else a new temporary directory.
pub(crate) fn on_disk(
    disk: Arc<dyn Disk>,
    scratch: Option<PathBuf>,
    options: &Options,
    whole: &[GroupId],
) -> Result<DryRun, OpenError> {
    let scratch = disk.directory().map(|_| Scratch::new(scratch)).transpose()?;
    let upper: Arc<dyn Disk> = match &scratch {
        Some(Scratch(dir)) => {
            let copied =
                ColdLocation::new(Arc::clone(&disk), 0).copy_to(dir).and_then(|()| RealDisk::new(dir));
            Arc::new(copied.map_err(OpenError::io("copy the cold tier to", dir.display().to_string()))?)
        }
        None => Arc::new(MemoryDisk::new()),
    };
    let overlay: Arc<dyn Disk> = Arc::new(Overlay::new(disk, upper));
    let mut history = HistoryBuilder { whole, ..HistoryBuilder::default() };
    let (loaded, repairs) = repair::run(&overlay, options, &mut history)?;
    let notes = loaded.replayed.iter().flat_map(|outcome| &outcome.notes);
    Ok(DryRun {
        notes: notes.map(|(key, note)| (key.clone(), note.value.clone())).collect(),
        records: StoreRecords::of(loaded, history),
        repairs: repairs.files.iter().map(|(file, how)| format!("{file}: {how}")).collect(),
        is_end_unknown: repairs.is_end_unknown,
    })
}

/// A directory that is deleted on drop.
struct Scratch(PathBuf);

impl Scratch {
    fn new(dir: Option<PathBuf>) -> Result<Self, OpenError> {
        let Some(dir) = dir else {
            let place = std::env::temp_dir().display().to_string();
            return Ok(Self(
                tempfile::tempdir().map_err(OpenError::io("make a directory in", place))?.keep(),
            ));
        };
        let made = remove(&dir).and_then(|()| fs::create_dir(&dir));
        made.map_err(OpenError::io("create", dir.display().to_string()))?;
        Ok(Self(dir))
    }
}

impl Drop for Scratch {
    /// Retries, because sled's threads may hold its files briefly after its handle is dropped.
    fn drop(&mut self) {
        const ATTEMPTS_MAX: u32 = 100;
        for _ in 0..ATTEMPTS_MAX {
            if remove(&self.0).is_ok() {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
        tracing::warn!(path = %self.0.display(), "cannot remove a temporary directory");
    }
}

/// Removes a scratch directory, if it exists.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
