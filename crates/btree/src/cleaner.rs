//! Segment cleaning, as in a log-structured file system: the live pages of segments with much garbage are marked dirty,
//! the next checkpoint writes them elsewhere, and the emptied segments are deleted.
//!
//! History expires roughly in the order in which it was written, so most segments empty without any cleaning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::batch::Batch;
use super::owners::Owners;
use super::page::{Child, Link};
use super::segments::{Caching, Usage};
use super::snapshot::State;
use super::table::Table;
use crate::error::StoreError;

/// Routine cleaning of segment files starts when their garbage exceeds half of the live bytes plus this much.
const SLACK_BYTES: u64 = 16 << 20;

/// Routine cleaning rewrites segment files that are at least a quarter garbage, and so copies at most three
/// bytes for each that it frees.
const ROUTINE_GARBAGE_DIVISOR: u64 = 4;

/// Replaces [`ROUTINE_GARBAGE_DIVISOR`] while obsolete records take a part of the allowed garbage.
const STRICT_GARBAGE_DIVISOR: u64 = 5;

/// A full cleaning, as `Defragment` requests, rewrites all segment files that are at least a sixteenth
/// garbage.
const THOROUGH_GARBAGE_DIVISOR: u64 = 16;

/// Segments below this size are merged when there are more than [`SMALL_SEGMENTS_MAX`], to bound the number of files.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;
const SMALL_SEGMENTS_MAX: usize = 32;

/// A segment whose pages took at least an eighth of the write buffer is *full*, and is not merged however small it is. A merge
/// passes through the write buffer, so it would turn data that compresses well into small segments again, and never end.
const FULL_SEGMENT_DIVISOR: u64 = 8;

/// The number of bytes of pages that one step of segment cleaning reads.
pub(super) const STEP_BYTES: u64 = 512 << 10;

/// Returns the total live bytes and the total garbage bytes of the segment files.
pub(super) fn sums(segments: &BTreeMap<u64, Usage>) -> (u64, u64) {
    segments.values().fold((0, 0), |(live, garbage), usage| (live + usage.live, garbage + usage.garbage()))
}

/// Whether garbage has accumulated faster than rate-limited cleaning removes it.
pub(super) fn is_behind(segments: &BTreeMap<u64, Usage>) -> bool {
    let (live, garbage) = sums(segments);
    garbage > live / 4 * 3 + 4 * SLACK_BYTES
}

/// Whether a segment is full, given the memory that its pages took before the checkpoint wrote them.
pub(super) fn is_full(memory_bytes: u64, write_buffer_bytes: u64) -> bool {
    memory_bytes >= write_buffer_bytes / FULL_SEGMENT_DIVISOR
}

/// Picks the segments for the next pass of routine background cleaning; none if there is little garbage.
/// `obsolete_bytes` of the live pages count as garbage.
pub(super) fn routine_victims(
    segments: &BTreeMap<u64, Usage>,
    full: &BTreeSet<u64>,
    obsolete_bytes: u64,
    is_eligible: impl Fn(u64) -> bool,
    copy_bytes_max: u64,
) -> BTreeSet<u64> {
    let (live, garbage) = sums(segments);
    let (live, garbage) = (live.saturating_sub(obsolete_bytes), garbage + obsolete_bytes);
    if garbage > live / 2 + SLACK_BYTES {
        let divisor = if obsolete_bytes > 0 { STRICT_GARBAGE_DIVISOR } else { ROUTINE_GARBAGE_DIVISOR };
        let has_garbage = |usage: Usage| usage.garbage() >= usage.len / divisor;
        return emptiest(
            segments,
            |id, usage| is_eligible(id) && has_garbage(usage),
            copy_bytes_max,
            garbage - live / 3,
        );
    }
    let is_small =
        |id, usage: Usage| usage.len < SMALL_SEGMENT_BYTES && !full.contains(&id) && is_eligible(id);
    if segments.iter().filter(|(id, usage)| is_small(**id, **usage)).count() > SMALL_SEGMENTS_MAX {
        return emptiest(segments, is_small, copy_bytes_max, u64::MAX);
    }
    BTreeSet::new()
}

/// Picks the segments for the next pass of a full cleaning, as `Defragment` requests; none if it is complete.
pub(super) fn thorough_victims(
    segments: &BTreeMap<u64, Usage>,
    is_eligible: impl Fn(u64) -> bool,
    copy_bytes_max: u64,
) -> BTreeSet<u64> {
    victims_to_free(u64::MAX, segments, is_eligible, copy_bytes_max)
}

/// Like [`thorough_victims`], but stops once the picked segments hold `bytes` of garbage.
pub(super) fn victims_to_free(
    bytes: u64,
    segments: &BTreeMap<u64, Usage>,
    is_eligible: impl Fn(u64) -> bool,
    copy_bytes_max: u64,
) -> BTreeSet<u64> {
    let has_garbage = |usage: Usage| usage.garbage() > usage.len / THOROUGH_GARBAGE_DIVISOR;
    emptiest(segments, |id, usage| is_eligible(id) && has_garbage(usage), copy_bytes_max, bytes)
}

/// Picks segments to clean, highest share of garbage first. Stops once the picked segments hold
/// `copy_bytes_max` live bytes, or `enough` bytes of garbage.
pub(super) fn emptiest(
    segments: &BTreeMap<u64, Usage>,
    is_candidate: impl Fn(u64, Usage) -> bool,
    copy_bytes_max: u64,
    enough: u64,
) -> BTreeSet<u64> {
    let fits = |(id, usage): &(&u64, &Usage)| usage.live <= copy_bytes_max && is_candidate(**id, **usage);
    let mut candidates: Vec<_> = segments.iter().filter(fits).collect();
    candidates.sort_by_key(|(_, usage)| usage.live * 1024 / usage.len.max(1));
    let (mut victims, mut copied, mut freed) = (BTreeSet::new(), 0, 0);
    for (id, usage) in candidates {
        if copied >= copy_bytes_max || freed >= enough {
            break;
        }
        victims.insert(*id);
        copied += usage.live;
        freed += usage.garbage();
    }
    victims
}

/// One cleaning pass: a walk over the branch pages of all tables that finds the live pages in the segments
/// being cleaned (`victims`). Branch pages are less than a hundredth of the data, and subtrees that are older
/// than all those segments are skipped.
pub(super) struct Pass {
    pub(super) victims: BTreeSet<u64>,
    /// If set, the pass replaces the separators of deleted owners.
    owners: Option<Arc<Owners>>,
    /// The position at which the cleaning pass resumes: an index into [`Table::ALL`], and a key.
    table: usize,
    from: Vec<u8>,
}

impl Pass {
    pub(super) fn new(victims: BTreeSet<u64>) -> Option<Self> {
        (!victims.is_empty()).then_some(Self { victims, owners: None, table: 0, from: Vec::new() })
    }

    /// Returns a pass over all branch pages that moves no page, but replaces the separators of deleted owners.
    pub(super) fn over_separators(owners: Arc<Owners>) -> Self {
        Self { victims: BTreeSet::new(), owners: Some(owners), table: 0, from: Vec::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.table == Table::ALL.len()
    }

    /// Continues the search for live pages in the segments being cleaned, and returns a batch that relocates
    /// those it found. The pages are read into the cache here, so that the commit does not wait for the disk
    /// while it holds the write lock.
    pub(super) fn step(&mut self, state: &State) -> Result<Batch, StoreError> {
        let (mut batch, mut read) = (Batch::default(), 0);
        while let Some(&table) = Table::ALL.get(self.table) {
            let root = &state.roots[table as usize];
            let height = state.page(root, Caching::Fill)?.height;
            let mut walk = Walk { pass: self, state, table, batch: &mut batch, read: &mut read };
            if let Some(resume) = walk.visit(root, height, &[])? {
                self.from = resume;
                break;
            }
            (self.table, self.from) = (self.table + 1, Vec::new());
        }
        Ok(batch)
    }
}

struct Walk<'a> {
    pass: &'a Pass,
    state: &'a State,
    table: Table,
    batch: &'a mut Batch,
    read: &'a mut u64,
}

impl Walk<'_> {
    /// Searches a subtree, whose lower bound is `bound`, for pages in the segments being cleaned. Returns the
    /// key at which to resume if the cleaning step ends inside the subtree.
    fn visit(&mut self, child: &Child, height: u8, bound: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let is_victim = match child.link {
            Link::Stored(address) if self.pass.victims.first() > Some(&address.segment) => return Ok(None),
            Link::Stored(address) => self.pass.victims.contains(&address.segment),
            Link::Dirty(_) => false,
        };
        if height == 0 && !is_victim {
            return Ok(None);
        }
        let page = self.state.page(child, Caching::Fill)?;
        *self.read += page.memory_bytes();
        if is_victim {
            self.batch.relocate(self.table, bound, height);
        }
        if page.is_leaf() {
            return Ok(None);
        }
        for at in page.entries.floor(&self.pass.from)..page.children.len() {
            let bound = if at == 0 { bound } else { page.entries.key(at) };
            if *self.read >= STEP_BYTES && bound > &self.pass.from[..] {
                return Ok(Some(bound.to_vec()));
            }
            if at > 0 && self.pass.owners.as_ref().is_some_and(|owners| owners.is_deleted(bound)) {
                self.batch.reseparate(self.table, bound);
                // The change reads two leaves under the write lock.
                *self.read += 2 * self.table.leaf_bytes_max() as u64;
            }
            if let Some(resume) = self.visit(&page.children[at], height - 1, bound)? {
                return Ok(Some(resume));
            }
        }
        Ok(None)
    }
}
