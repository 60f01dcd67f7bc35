//! An erasure removes the keys and values of deleted *owners* from all segment files. An owner is a key prefix.
//!
//! 1. A walk over the branch pages replaces each separator that was cut from a deleted owner's key. No page that is written
//!    afterwards holds anything of that owner.
//! 2. After a checkpoint, a search parses the files to find those with such a key, in a live page or in garbage. It remembers
//!    the owners in each file, so the next erasure reads only new files and those of many owners.
//! 3. The cleaner empties the files that were found, and they are deleted once no snapshot pins them.
//!
//! Nothing of this is stored. After a restart the caller begins another erasure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_platform::time::Instant;

use super::cleaner::{self, Pass, STEP_BYTES};
use super::label::{self, LABEL_BYTES};
use super::owners::Owners;
use super::scavenge::parse;
use super::segments::{Segments, Usage, read_around_damage};
use super::shared::{ErasureRequest, Shared};
use crate::directory::sync;
use crate::error::{ErasureError, StoreError};

/// The owners of a file are remembered only up to this number, which bounds the memory at 2 KiB for each file.
const REMEMBERED_OWNERS_MAX: usize = 256;

/// The longest time that an erasure waits for snapshots to release the emptied files.
const PINNED_WAIT_MAX: Duration = Duration::from_secs(5);

/// The owners in the segment files that a search has read.
pub(super) type KnownOwners = BTreeMap<u64, Box<[u64]>>;

/// The segment files, as the worker knows them.
pub(super) struct Files<'a> {
    /// Those that the last checkpoint needs.
    pub(super) listed: &'a BTreeMap<u64, Usage>,
    /// Those that wait for their deletion.
    pub(super) retired: BTreeSet<u64>,
}

impl Files<'_> {
    fn contains(&self, segment: u64) -> bool {
        self.listed.contains_key(&segment) || self.retired.contains(&segment)
    }
}

enum Phase {
    Separators(Pass),
    /// Waits until this commit is durable.
    Checkpoint(u64),
    /// The files that remain, and the one in progress.
    Search(Vec<u64>, Option<FileSearch>),
    /// The files that the cleaner has not been given yet.
    Cleaning(BTreeSet<u64>),
    /// Waits since this time for the deletion of the emptied files.
    Deletion(Instant),
}

pub(super) struct Erasure {
    pub(super) request: ErasureRequest,
    phase: Phase,
    /// The files that may hold a key of a deleted owner.
    found: BTreeSet<u64>,
}

impl Erasure {
    pub(super) fn new(request: ErasureRequest) -> Self {
        let phase = Phase::Separators(Pass::over_separators(Arc::clone(&request.owners)));
        Self { request, phase, found: BTreeSet::new() }
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.request.urgent_at <= Instant::now()
    }

    /// Whether the erasure has work to do, and does not only wait for snapshots.
    pub(super) fn is_working(&self) -> bool {
        !matches!(self.phase, Phase::Deletion(_))
    }

    pub(super) fn wants_checkpoint(&self) -> bool {
        matches!(self.phase, Phase::Checkpoint(_))
    }

    pub(super) fn wants_cleaning(&self) -> bool {
        matches!(self.phase, Phase::Cleaning(_))
    }

    /// Does one step. Returns whether the erasure is complete.
    pub(super) fn step(
        &mut self,
        shared: &Shared,
        files: &Files<'_>,
        known: &mut KnownOwners,
    ) -> Result<bool, ErasureError> {
        let owners = &self.request.owners;
        match &mut self.phase {
            Phase::Separators(pass) => {
                let batch = pass.step(&shared.latest())?;
                if !batch.is_empty() {
                    shared.apply(&batch)?;
                }
                if pass.is_done() {
                    self.phase = Phase::Checkpoint(shared.latest().commit);
                }
            }
            Phase::Checkpoint(commit) if shared.is_durable(*commit) => {
                known.retain(|segment, _| files.contains(*segment));
                let mut unknown = Vec::new();
                for segment in files.listed.keys().chain(&files.retired) {
                    match known.get(segment) {
                        Some(in_file) if in_file.iter().all(|owner| owners.kept.contains(owner)) => {}
                        Some(_) => _ = self.found.insert(*segment),
                        None => unknown.push(*segment),
                    }
                }
                self.phase = Phase::Search(unknown, None);
            }
            Phase::Search(_, current @ Some(_)) => {
                let Some(search) = current.take_if(|search| search.step(owners)) else { return Ok(false) };
                if search.is_found {
                    self.found.insert(search.segment);
                } else if search.owners.len() <= REMEMBERED_OWNERS_MAX {
                    known.insert(search.segment, search.owners.into_iter().collect());
                }
            }
            Phase::Search(left, current) => match left.pop() {
                Some(segment) if files.contains(segment) => {
                    *current = Some(FileSearch::new(&shared.latest().segments, segment));
                }
                Some(_) => {}
                None => self.phase = Phase::Cleaning(self.found.clone()),
            },
            Phase::Checkpoint(_) | Phase::Cleaning(_) => {}
            Phase::Deletion(since) => {
                let latest = shared.latest();
                self.found.retain(|segment| files.contains(*segment));
                if self.found.is_empty() {
                    sync(latest.segments.dir()).map_err(StoreError::from)?;
                    return Ok(true);
                } else if self.found.iter().any(|segment| latest.holes.pins(*segment)) {
                    return Err(ErasureError::Damaged);
                } else if since.elapsed() >= PINNED_WAIT_MAX {
                    let is_pinned = self.found.iter().any(|segment| files.retired.contains(segment));
                    return Err(if is_pinned { ErasureError::Pinned } else { ErasureError::NotMoved });
                }
            }
        }
        Ok(false)
    }

    /// Picks the files for the next cleaning pass. Call it only after the checkpoint that follows the previous pass.
    pub(super) fn take_victims(
        &mut self,
        segments: &BTreeMap<u64, Usage>,
        is_eligible: impl Fn(u64) -> bool,
        copy_bytes_max: u64,
    ) -> BTreeSet<u64> {
        let Phase::Cleaning(left) = &mut self.phase else { return BTreeSet::new() };
        let is_candidate = |segment, _| left.contains(&segment) && is_eligible(segment);
        let victims = cleaner::emptiest(segments, is_candidate, copy_bytes_max, u64::MAX);
        left.retain(|segment| !victims.contains(segment));
        if victims.is_empty() {
            self.phase = Phase::Deletion(Instant::now());
        }
        victims
    }
}

/// The search of one segment file.
struct FileSearch {
    segment: u64,
    bytes: Bytes,
    at: usize,
    owners: BTreeSet<u64>,
    /// Whether the file has a key of a deleted owner, or bytes that are no intact page and so may be anything.
    is_found: bool,
}

impl FileSearch {
    fn new(files: &Segments, segment: u64) -> Self {
        let bytes = read_around_damage(&files.path(segment));
        Self {
            segment,
            is_found: bytes.is_err(),
            bytes: bytes.unwrap_or_default(),
            at: 0,
            owners: BTreeSet::new(),
        }
    }

    /// Parses some pages. Returns whether the search has ended.
    fn step(&mut self, owners: &Owners) -> bool {
        let mut parsed = 0;
        while !self.is_found && self.at < self.bytes.len() {
            if parsed >= STEP_BYTES {
                return false;
            }
            let table = label::table_in(&self.bytes[self.at..]);
            let start = self.at + if table.is_some() { LABEL_BYTES } else { 0 };
            let is_intact = |end| {
                table.is_none_or(|it| label::label(it, &self.bytes[start..end]) == self.bytes[self.at..start])
            };
            let Some((page, end)) = parse(&self.bytes, start).filter(|(_, end)| is_intact(*end)) else {
                self.is_found = true;
                break;
            };
            for owner in (0..page.entries.len()).filter_map(|at| (owners.of_key)(page.entries.key(at))) {
                self.is_found |= self.owners.insert(owner) && !owners.kept.contains(&owner);
            }
            parsed += (page.entries.bytes() + end - start) as u64;
            self.at = end;
        }
        true
    }
}
