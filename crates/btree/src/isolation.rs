//! The handler of damaged pages. Every page that fails its checksum ends here, whichever reader found it.
//!
//! A page that is still in memory, or has one flipped bit, is written again. Any other becomes a hole (`holes.rs`), and is put
//! back into its tree if the disk returns it intact later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::batch::Operation;
use super::database::Database;
use super::edit::Editor;
use super::holes::Hole;
use super::manifest::Manifest;
use super::page::{Address, Page};
use super::segments::failed_page;
use super::shared::{Shared, lock};
use super::snapshot::State;
use super::survey::{BadPage, Survey};
use crate::error::StoreError;

/// The bytes of pages that are checked between two changes of the trees. It bounds the copies held in memory.
const STEP_BYTES: u64 = 4 << 20;

/// A commit gives up after one page has failed it this often, although the page was intact whenever it was checked.
const READ_ATTEMPTS_MAX: u32 = 3;

impl Shared {
    /// Calls `attempt` until no damaged page makes it fail, and isolates each such page. An attempt that needs the records
    /// of such a page then fails on its hole.
    pub(super) fn past_damage<T>(
        &self,
        attempt: impl Fn() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let (mut last, mut attempts) = (None, 0);
        loop {
            let result = attempt();
            let Some(address) = result.as_ref().err().and_then(failed_page) else { return result };
            attempts = if last.replace(address) == Some(address) { attempts + 1 } else { 1 };
            if attempts == READ_ATTEMPTS_MAX {
                return result;
            }
            self.isolate_suspects()?;
        }
    }

    /// Checks all pages of the segments in which a read has failed, because damage rarely hits one page alone.
    pub(super) fn isolate_suspects(&self) -> Result<(), StoreError> {
        // A caller that finds no suspects waits until the thread that took them has isolated their pages.
        let _one_at_a_time = lock(&self.isolating);
        let files = Arc::clone(&self.latest().segments);
        let suspects = files.take_suspects();
        if suspects.is_empty() {
            return Ok(());
        }
        let mut survey = Survey::of_segments(suspects.clone());
        while !survey.is_done() {
            self.survey(&mut survey, STEP_BYTES).inspect_err(|_| files.keep_suspects(&suspects))?;
        }
        Ok(())
    }

    fn report_damage(&self) {
        self.health.count_damage();
        self.latest().segments.damage_found.notify_one();
    }

    fn survey(&self, survey: &mut Survey, bytes_max: u64) -> Result<u64, StoreError> {
        let (bytes, bad) = survey.step(&self.latest(), bytes_max)?;
        let mut logged = BTreeSet::new();
        for page in bad {
            // The page may have left the tree since the survey read it.
            if !self.change(|state, released| isolate(state, &page, released))? {
                continue;
            }
            if page.copy.is_some() {
                // Until the next checkpoint, the only intact copy is in memory.
                self.when_durable(self.latest().commit, true, Box::new(drop));
            }
            self.report_damage();
            if logged.insert(page.address.segment) {
                let action = if page.copy.is_some() { "writing it again" } else { "isolating it" };
                tracing::error!(
                    table = page.table.name(),
                    cause = page.cause,
                    "found a damaged page: {action}"
                );
            }
        }
        Ok(bytes)
    }
}

/// Rewrites or detaches a damaged page. Returns `false` if the tree no longer has it.
pub(super) fn isolate(
    state: &mut State,
    bad: &BadPage,
    released: &mut Vec<Address>,
) -> Result<bool, StoreError> {
    let (mut changed, mut dropped) = (state.clone(), Vec::new());
    match changed.take_out(bad.table, &bad.key, bad.address, bad.copy.clone(), &mut dropped) {
        Ok(found) => {
            *state = changed;
            released.extend(dropped);
            Ok(found)
        }
        // A branch above the page is damaged too. The failed read has made its segment a suspect.
        Err(error) if failed_page(&error).is_some() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Puts the records of a hole's leaf back into the tree, or replaces a branch's hole by one for each child. No commit has
/// changed a key in the hole, so the records are still current.
fn reattach(
    state: &mut State,
    address: Address,
    page: &Page,
    released: &mut Vec<Address>,
) -> Result<(), StoreError> {
    let holes = &mut Arc::make_mut(&mut state.holes).0;
    let Some(at) = holes.iter().position(|hole| hole.address() == address) else { return Ok(()) };
    let hole = holes.swap_remove(at);
    released.push(address);
    for (at, child) in page.children.iter().enumerate() {
        let bound = |at: usize| match at {
            0 => Vec::new(),
            at if at == page.children.len() => super::holes::END_OF_KEYS.to_vec(),
            at => page.entries.key(at).to_vec(),
        };
        let ranges = hole.within(&(bound(at)..bound(at + 1))).collect();
        holes.push(Hole { table: hole.table, page: child.clone(), ranges });
    }
    let mut editor = Editor { segments: &state.segments, table: hole.table, released };
    for at in (0..page.entries.len()).filter(|_| page.is_leaf()) {
        let (key, value) = (page.entries.key(at), page.entries.value(at));
        if hole.within(&(key.to_vec()..super::holes::key_after(key))).next().is_some() {
            editor.apply(
                &mut state.roots[hole.table as usize],
                Operation::Insert { key, value, record: None },
            )?;
        }
    }
    Ok(())
}

impl Database {
    /// Isolates the damaged pages of the segments in which a read has failed since the last call.
    pub fn isolate_suspects(&self) -> Result<(), StoreError> {
        self.shared.isolate_suspects().inspect(|()| self.wake())
    }

    /// Whether a read has failed on a page that is not isolated yet.
    pub fn has_suspects(&self) -> bool {
        self.shared.latest().segments.has_suspects()
    }

    /// Waits until a read fails, or a damaged page is isolated.
    pub async fn until_damage(&self) {
        let files = Arc::clone(&self.shared.latest().segments);
        files.damage_found.notified().await;
    }

    /// Counts damage that the caller has found in the contents of a record.
    pub fn report_damage(&self) {
        self.shared.report_damage();
    }

    /// Does one step of a survey, and isolates the damaged pages that it finds. Returns the bytes checked.
    pub fn survey(&self, survey: &mut Survey, bytes_max: u64) -> Result<u64, StoreError> {
        let commit = self.last_commit();
        let bytes = self.shared.survey(survey, bytes_max.min(STEP_BYTES))?;
        if self.last_commit() > commit {
            self.wake();
        }
        Ok(bytes)
    }

    /// Runs a survey to its end.
    pub fn survey_all(&self, mut survey: Survey) -> Result<(), StoreError> {
        while !survey.is_done() {
            self.survey(&mut survey, STEP_BYTES)?;
        }
        Ok(())
    }

    /// Whether `dir` has an intact copy of a manifest.
    pub fn is_in(dir: &std::path::Path) -> bool {
        Manifest::read_any_copy(dir).is_ok()
    }

    /// Checks the manifest, and that all segment files exist. A damaged manifest is written again. The pages of a missing
    /// file are moved while they can be read through its open descriptor.
    pub fn check_files(&self) -> Result<(), StoreError> {
        let state = self.shared.latest();
        state
            .pins
            .keys()
            .filter(|segment| !state.holes.pins(**segment))
            .for_each(|n| state.segments.check_link(*n));
        match Manifest::read(&self.shared.dir) {
            Err(error) if error.is_damage() => self.rewrite_manifest(&error),
            read => read.map(drop),
        }
    }

    /// Replaces a damaged manifest by writing a checkpoint.
    pub(super) fn rewrite_manifest(&self, error: &StoreError) -> Result<(), StoreError> {
        self.shared.health.count_damage();
        tracing::error!(%error, "the manifest is damaged: writing it again");
        self.persist_through(self.commit(&super::batch::Batch::default())?)
    }

    /// Ends the holes whose pages are readable again, and shrinks the others to the ranges that are still needed.
    pub fn review_holes(&self) -> Result<(), StoreError> {
        let mut left = self.shared.latest().holes.0.clone();
        while let Some(hole) = left.pop() {
            let (state, address) = (self.shared.latest(), hole.address());
            // A commit may have shrunk or ended the hole meanwhile.
            let Some(hole) = state.holes.0.iter().find(|hole| hole.address() == address) else { continue };
            if !state.segments.is_unlinked(address.segment) {
                state.segments.reopen(address.segment);
            }
            if let Ok(page) = state.segments.read(address) {
                if self.shared.is_out_of_space.load(Ordering::Acquire) {
                    break;
                }
                self.shared.past_damage(|| {
                    self.shared.change(|state, released| reattach(state, address, &page, released))
                })?;
                left.extend(page.children.iter().map(|child| Hole { page: child.clone(), ..hole.clone() }));
                self.wake();
                self.shared.wait_for_write_buffer();
                continue;
            }
            let mut narrowed = hole.clone();
            state.narrow(&mut narrowed);
            if narrowed.ranges != hole.ranges {
                self.shared.change(|state, _| {
                    let holes = Arc::make_mut(&mut state.holes).0.iter_mut();
                    holes
                        .filter(|hole| hole.address() == address)
                        .for_each(|hole| hole.retain(&narrowed.ranges));
                    Ok(())
                })?;
                self.wake();
            }
        }
        Ok(())
    }
}
