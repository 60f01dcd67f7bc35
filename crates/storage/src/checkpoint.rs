//! The checkpoint thread. A checkpoint copies the live data of the oldest journal (write-ahead log) segment
//! to the cold tier, a sled database, and then frees the segment. After recovery, only this thread writes to
//! the cold tier.
//!
//! The order of the steps makes a crash at any point safe: copy the state as of a durable batch, sync the
//! cold tier, advance the journal's start in the `MARKER` file, and only then release the segment.
//!
//! The thread also repairs: it checkpoints the journal past a damaged segment, and rewrites a damaged cold
//! tier. An erasure uses the same two means.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use pontoon_platform::thread;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::codec;
use crate::cold::{self, Changes, Meta, Tombstone, tier};
use crate::damage::{Finding, Part};
use crate::error::is_damage;
use crate::index::{CLEAN, ColdGarbage, EntryLocation, GroupIndex};
use crate::journal::outline;
use crate::journal::segment::{self, Segment};
use crate::state::Shared;
use crate::stats::Counters;

mod erase;
mod pacer;
mod rewrite;
mod salvage;
mod schedule;

use pacer::Pacer;
use salvage::Salvage;
use schedule::{Job, Oldest, Scheduler};

/// The store has failed or is closing.
struct Stopped;

/// The checkpoint thread's main loop. Runs until the store is closed or has failed.
pub(crate) fn run(shared: &Shared) {
    // Checkpoints are not urgent and should not take CPU from client requests.
    thread::lower_priority(pontoon_platform::nice::IDLE);
    let mut choice = Scheduler::default();
    // Whether the cold tier was replaced after a failed checkpoint, and no checkpoint has succeeded since.
    let mut was_replaced = false;
    while let Some(job) = choice.wait(shared) {
        let outcome = match job {
            Job::Rewrite => rewrite::on_request(shared),
            Job::BeginErasure => erase::begin(shared),
            Job::FinishErasure => {
                erase::finish(shared);
                Ok(())
            }
            Job::Checkpoint(oldest) => match Checkpoint::new(shared, oldest).run() {
                // The checkpoint has marked changes as copied that sled lacks, so no other checkpoint may run
                // before the rewrite.
                Err(Failure::Damaged(what)) if !mem::replace(&mut was_replaced, true) => {
                    let file = shared.cold.place.name(shared.cold.generation());
                    shared.part_damaged(&mut shared.lock(), Part::Cold, Finding { file, what });
                    rewrite::now(shared)
                }
                outcome => outcome.and_then(|()| {
                    was_replaced = false;
                    rewrite::if_bloated(shared)
                }),
            },
        };
        match outcome {
            Ok(()) => {}
            Err(Failure::Stopped) => return,
            Err(Failure::Io(what) | Failure::Damaged(what)) => {
                shared.fail(&format!("the checkpoint failed: {what}"));
                return;
            }
        }
    }
}

enum Failure {
    Stopped,
    Io(String),
    /// The cold tier is corrupt or unreadable.
    Damaged(String),
}

impl From<Stopped> for Failure {
    fn from(Stopped: Stopped) -> Self {
        Self::Stopped
    }
}

fn io(action: &'static str) -> impl Fn(std::io::Error) -> Failure {
    move |e| {
        let what = format!("{action}: {e}");
        if is_damage(&e) { Failure::Damaged(what) } else { Failure::Io(what) }
    }
}

/// Waits until the write batch `batch` is durable.
fn wait_durable(shared: &Shared, batch: u64) -> Result<(), Stopped> {
    let mut state = shared.lock();
    while state.durable < batch {
        if state.failed.is_some() || state.writer_gone {
            return Err(Stopped);
        }
        state = shared.progress.wait(state);
    }
    Ok(())
}

struct Checkpoint<'a> {
    shared: &'a Shared,
    oldest: Arc<Segment>,
    /// Sequence numbers of the write batches in the segment `oldest`.
    batches: Range<u64>,
    changes: Changes,
    /// The last write batch that `changes` reflects. `changes` may be written to sled only once this batch is
    /// durable in the journal.
    as_of: u64,
    /// The entries that this checkpoint copies from the journal to sled, ordered by group.
    moved: Vec<(GroupId, LogIndex, EntryLocation)>,
    salvage: Salvage,
    wrote: bool,
    pacer: Pacer,
}

impl<'a> Checkpoint<'a> {
    fn new(shared: &'a Shared, oldest: Oldest) -> Self {
        Self {
            shared,
            oldest: oldest.segment,
            batches: oldest.batches,
            changes: Changes::default(),
            as_of: 0,
            moved: Vec::new(),
            salvage: Salvage::default(),
            wrote: false,
            pacer: Pacer::new(shared),
        }
    }

    fn run(mut self) -> Result<(), Failure> {
        tracing::debug!(segment = self.oldest.id, "checkpoint begins");
        let groups = self.groups();
        for group in groups {
            self.copy_group(group)?;
        }
        self.flush()?;
        // Copy tombstones (records of destroyed groups) after groups. If a group is destroyed during the
        // checkpoint, its tombstone inherits the group's "not yet checkpointed" mark, and so is still copied.
        self.copy_tombstones()?;
        self.copy_notes();
        self.flush()?;
        self.finish()
    }

    /// Returns the groups that this checkpoint must write to sled. These are the groups with data in the
    /// oldest segment that sled lacks, and the groups whose metadata in sled still lists entries that have
    /// since been compacted. Recovery requires every entry that the metadata lists, and some of the compacted
    /// ones may exist only in this segment.
    fn groups(&self) -> Vec<GroupId> {
        let state = self.shared.lock();
        let mut ids: Vec<_> = state
            .groups
            .iter()
            .filter(|(_, g)| {
                g.dirty < self.batches.end || g.begins_later || !g.entries_of(&self.batches).is_empty()
            })
            .map(|(id, _)| *id)
            .collect();
        ids.sort_unstable();
        ids
    }

    fn copy_group(&mut self, id: GroupId) -> Result<(), Failure> {
        let mut from = LogIndex::ZERO;
        loop {
            let mut places = Vec::new();
            {
                let mut guard = self.shared.lock();
                let state = &mut *guard;
                let next_batch = state.next_batch;
                let as_of = next_batch - 1;
                let Some(group) = state.groups.get_mut(&id) else { return Ok(()) };
                self.as_of = as_of;
                if group.dirty < self.batches.end || group.begins_later {
                    put_meta(&mut self.changes, id, group, as_of);
                }
                let range = group.entries_of(&self.batches);
                debug_assert!(range.start <= range.end, "the entries in sled precede those in the journal");
                let mut bytes = self.changes.bytes;
                from = from.max(range.start);
                while from < range.end && !self.pacer.is_full_at(bytes, self.changes.len() + places.len()) {
                    let place = group.place(from).expect("within the log");
                    bytes += place.shape.encoded_len();
                    let (batch, offset) = place.batch_and_offset(next_batch);
                    let (_, at) = state.segments[&self.oldest.id]
                        .location(batch)
                        .expect("the oldest segment contains its own batches");
                    places.push((from, place, at + offset as u64));
                    from = from.next();
                }
                if places.is_empty() && from >= range.end && !self.pacer.is_full(&self.changes) {
                    return Ok(());
                }
            }
            for (index, place, at) in places {
                self.copy_entry(id, index, place, at)?;
            }
            if self.pacer.is_full(&self.changes) {
                self.flush()?;
            }
        }
    }

    fn copy_entry(
        &mut self,
        id: GroupId,
        index: LogIndex,
        place: EntryLocation,
        at: u64,
    ) -> Result<(), Failure> {
        let read = || {
            let mut bytes = vec![0; place.shape.encoded_len()];
            self.oldest.file.read_at(at, &mut bytes).map(|()| bytes)
        };
        if let Some(bytes) = self.salvage.entry(self.shared, (id, index, place), read)? {
            cold::put_entry(&mut self.changes, id, index, &bytes);
            self.moved.push((id, index, place));
        }
        Ok(())
    }

    fn copy_tombstones(&mut self) -> Result<(), Failure> {
        let ids: Vec<_> = {
            let state = self.shared.lock();
            state.tombs.iter().filter(|(_, t)| t.dirty < self.batches.end).map(|(id, _)| *id).collect()
        };
        for id in ids {
            let mut guard = self.shared.lock();
            let state = &mut *guard;
            let as_of = state.next_batch - 1;
            let Some(tomb) = state.tombs.get_mut(&id) else { continue };
            tomb.dirty = CLEAN;
            self.changes.put(cold::tombstone_key(id), Tombstone { as_of, replica: tomb.replica }.encode());
            match state.groups.get_mut(&id) {
                Some(group) => put_meta(&mut self.changes, id, group, as_of),
                None => self.changes.remove(cold::meta_key(id)),
            }
            self.as_of = as_of;
            drop(guard);
            if self.pacer.is_full(&self.changes) {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn copy_notes(&mut self) {
        let mut state = self.shared.lock();
        self.as_of = state.next_batch - 1;
        for (key, note) in state.notes.iter_mut().filter(|(_, note)| note.dirty < self.batches.end) {
            note.dirty = CLEAN;
            self.changes.put(cold::note_key(key), codec::with_checksum(&note.value));
        }
    }

    /// Deletes obsolete entries from sled and writes the buffered changes to it.
    fn flush(&mut self) -> Result<(), Failure> {
        let (mut firsts, mut first) = (Vec::new(), Changes::default());
        let garbage = {
            let mut guard = self.shared.lock();
            let state = &mut *guard;
            // The write batches submitted so far truncated or compacted the entries in `garbage`. Those
            // entries may be deleted from sled only once these batches are durable.
            self.as_of = state.next_batch - 1;
            let garbage = mem::take(&mut state.garbage);
            for part in garbage.chunk_by(|a, b| a.group == b.group) {
                let id = part[0].group;
                if let Some(group) = state.groups.get_mut(&id) {
                    // Put the group's current metadata into `first`, a batch that goes to sled before the
                    // group's obsolete entries are deleted. `self.changes` is written later, and must not
                    // overwrite it with an older version.
                    put_meta(&mut first, id, group, self.as_of);
                    if self.changes.contains(&cold::meta_key(id)) {
                        put_meta(&mut self.changes, id, group, self.as_of);
                    }
                } else if let Some(tomb) = state.tombs.get(&id) {
                    let tombstone = Tombstone { as_of: self.as_of, replica: tomb.replica };
                    first.put(cold::tombstone_key(id), tombstone.encode());
                    first.remove(cold::meta_key(id));
                }
                if self.pacer.is_full(&first) {
                    firsts.push(mem::take(&mut first));
                }
            }
            garbage
        };
        if !garbage.is_empty() {
            self.wait_durable()?;
        }
        // Write the groups' metadata to sled before deleting their entries there, so that a crash in between
        // does not look like data loss.
        for first in firsts.into_iter().chain([first]).filter(|first| !first.is_empty()) {
            self.apply(first)?;
        }
        // Delete obsolete entries from sled before writing those copied from the journal: a copied entry may
        // have the same index as a deleted one.
        for ColdGarbage { group, range } in garbage {
            self.remove(group, range)?;
        }
        let changes = mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }
        self.wait_durable()?;
        self.apply(changes)
    }

    /// Deletes a range of a group's entries from sled. Works in chunks, because the range can be an
    /// arbitrarily long backlog.
    fn remove(&mut self, group: GroupId, range: Range<u64>) -> Result<(), Failure> {
        let mut from = cold::entry_key(group, LogIndex(range.start), 0);
        let to = cold::entry_key(group, LogIndex(range.end), 0);
        loop {
            let keys = self.shared.cold.current().keys(&from, &to, self.pacer.removals_max());
            let keys = keys.map_err(tier::unreadable).map_err(io("reading the cold tier"))?;
            let Some(last) = keys.last() else { return Ok(()) };
            from.clone_from(last);
            from.push(0);
            let mut changes = Changes::default();
            keys.into_iter().for_each(|key| changes.remove(key));
            self.apply(changes)?;
        }
    }

    fn apply(&mut self, changes: Changes) -> Result<(), Failure> {
        self.pacer.wait_for_turn(self.shared, &changes)?;
        Counters::add(&self.shared.counters.checkpoint_bytes, changes.bytes as u64);
        self.wrote = true;
        self.shared.cold.apply(changes).map_err(io("writing the cold tier"))
    }

    fn wait_durable(&self) -> Result<(), Stopped> {
        wait_durable(self.shared, self.as_of)
    }

    fn finish(mut self) -> Result<(), Failure> {
        let shared = self.shared;
        let segment = self.oldest.id;
        tracing::debug!(segment, "checkpoint copied");
        let mut checkpoint = shared.marker.get().checkpoint;
        if self.wrote {
            checkpoint += 1;
            let mut changes = Changes::default();
            changes.put(cold::checkpoint_key(), cold::encode_number(checkpoint));
            shared.cold.apply(changes).map_err(io("writing the cold tier"))?;
            shared.cold.sync().map_err(io("syncing the cold tier"))?;
            tracing::debug!(segment, checkpoint, "checkpoint synced");
        }
        // Entries that a later batch truncated or compacted were not copied, so the segment may be freed only
        // once that batch is durable. This holds even if the checkpoint had nothing else to write.
        self.as_of = shared.lock().next_batch - 1;
        self.wait_durable()?;
        let (start_segment, start_batch, durable) = {
            let state = shared.lock();
            let (id, next) =
                state.segments.range(self.oldest.id + 1..).next().expect("the oldest is not the newest");
            (*id, next.first_batch, state.durable)
        };
        assert_eq!(start_batch, self.batches.end, "the journal would lose batches that were not copied");
        assert!(start_batch <= durable + 1, "the journal would start after its last durable batch");
        shared
            .marker
            .update(&*shared.disk, |m| {
                m.start_segment = start_segment;
                m.start_batch = start_batch;
                m.checkpoint = checkpoint;
                // `reached` records in `MARKER` a write batch that is known to be durable. Do not use
                // `start_batch`, the first batch of the next segment: it may not be synced yet if the writer
                // has just switched to that segment.
                shared.advance_reached(m, durable);
            })
            .map_err(io("writing MARKER"))?;
        tracing::debug!(segment, "checkpoint marked");

        let mut guard = shared.lock();
        let state = &mut *guard;
        for part in self.moved.chunk_by(|a, b| a.0 == b.0) {
            let mut group = state.groups.get_mut(&part[0].0);
            for (id, index, place) in part {
                if !group.as_mut().is_some_and(|g| g.moved_to_cold(*index, *place)) {
                    state.garbage.push(ColdGarbage { group: *id, range: index.0..index.0 + 1 });
                }
            }
            if let Some(group) = group {
                group.shrink();
            }
        }
        state.damage.entries_repaired(|id, index| {
            self.moved.binary_search_by_key(&(id, index), |(id, index, _)| (*id, *index)).is_ok()
                && !self.salvage.lost.contains(&(id, index))
        });
        let entries = self.moved.len() as u64;
        self.moved = Vec::new();
        let is_damaged = state.damage.has(Part::Segment(segment));
        let live = state.segments.remove(&segment);
        state.retired.extend(live.filter(|_| !is_damaged).map(|live| live.segment));
        debug_assert!(
            state.segments.first_key_value().is_some_and(|(id, _)| *id == start_segment),
            "only the oldest segment is freed"
        );
        drop(guard);
        if shared.options.repair {
            let name = outline::file_name(segment);
            crate::outline::remove(&*shared.disk, &name);
            shared.outlines.settle(&name);
        }
        // A damaged file is never recycled, because its blocks may be bad.
        if is_damaged {
            if let Err(e) = segment::remove(&*shared.disk, &self.oldest) {
                tracing::warn!(error = %e, "cannot remove an old journal file");
            }
            shared.lock().damage.part_repaired(Part::Segment(segment));
        }
        Counters::add(&shared.counters.checkpoints, 1);
        Counters::add(&shared.counters.checkpoint_entries, entries);
        // Drop this reference before notifying the thread that prepares spare segments, because it recycles
        // only unreferenced segments.
        drop(self.oldest);
        shared.spare_work.notify();
        Ok(())
    }
}

/// Adds the group's metadata as of the write batch `as_of` to `changes`, and marks the group as having no
/// changes left to checkpoint.
fn put_meta(changes: &mut Changes, id: GroupId, group: &mut GroupIndex, as_of: u64) {
    changes.put(cold::meta_key(id), Meta::of(group, as_of).encode());
    group.dirty = CLEAN;
    group.begins_later = false;
}
