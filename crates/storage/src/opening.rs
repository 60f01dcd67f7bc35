//! Opens a store. A damaged directory is repaired only after a dry run has shown that the repair succeeds, and the caller
//! has approved its result. A refusal therefore keeps the evidence of a loss, and any block that may become readable again.

use std::sync::Arc;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;

use crate::codec;
use crate::config::Options;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::reader;
use crate::records::dry_run::{self, DryRun};
use crate::recovery::repair::{self, Repairs};
use crate::recovery::{self, Recovered};

/// The subdirectory for the files of the dry run. A store may have no writable temporary directory.
const SCRATCH: &str = "dry-run";

/// The caller's check of a repair.
#[derive(Clone, Copy)]
pub(crate) struct Approval<'a> {
    /// The groups whose entries `check` needs.
    pub(crate) whole: &'a [GroupId],
    pub(crate) check: &'a dyn Fn(DryRun) -> Result<(), OpenError>,
}

impl Approval<'_> {
    pub(crate) const ALWAYS: Approval<'static> = Approval { whole: &[], check: &|_| Ok(()) };
}

pub(crate) fn open(
    disk: &Arc<dyn Disk>,
    options: Options,
    approval: Approval<'_>,
) -> Result<Recovered, OpenError> {
    let opened = Instant::now();
    let (loaded, repairs) = match recovery::load_or_create(disk, &options) {
        Ok(loaded) => (loaded, Repairs::default()),
        Err(error) if options.repair && error.is_damage() => {
            recovery::read_from_disk(disk)?;
            let scratch = disk.directory().map(|dir| dir.join(SCRATCH));
            let run = match dry_run::on_disk(Arc::clone(disk), scratch, &options, approval.whole) {
                Err(OpenError::NoStore { .. }) => return Err(error),
                run => run?,
            };
            if let Some(refused) = run.records.refused {
                return Err(refused);
            }
            (approval.check)(run)?;
            repair::run(disk, &options, &mut ())?
        }
        Err(error) => return Err(error),
    };
    // An interrupted dry run has left a copy of the cold tier, which no erasure would reach.
    if let Some(scratch) = disk.directory().map(|dir| dir.join(SCRATCH)) {
        dry_run::remove(&scratch).map_err(OpenError::io("remove", scratch.display().to_string()))?;
    }
    let recovered = recovery::finish(Arc::clone(disk), options, loaded, opened)?;
    for (file, how) in &repairs.files {
        tracing::warn!(file, how, "repaired a damaged file of the log");
    }
    let shared = &recovered.shared;
    for (group, index) in repairs.entries {
        // A later batch may have replaced the entry.
        if reader::read_with_retries(shared, group, index..index.next(), 0).is_err() {
            shared.entry_damaged(&mut shared.lock(), group, index, codec::PLACEHOLDER.0, true);
        }
    }
    let mut state = shared.lock();
    state.damage.found = state.damage.found.max(repairs.files.len() as u64);
    drop(state);
    Ok(recovered)
}
