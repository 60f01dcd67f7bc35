//! Rewrites the cold tier (the sled database): when it is damaged, when a scrub cannot verify it otherwise, for an erasure,
//! and when its file is much larger than its contents. sled reuses free space but never returns it to the file system.
//!
//! Only entries are read from the old database. All other contents come from the in-memory index, so damage to
//! them is not carried over.
//!
//! The contents are written to a new database (a *generation*), which is then synced. Updating the `MARKER`
//! file switches to it atomically. A crash before the switch leaves the new generation unused, and a crash
//! after it the old one. The next open removes the unused generation.

use std::io;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::pacer::Pacer;
use super::salvage::Salvage;
use super::{Failure, io, wait_durable};
use crate::codec;
use crate::cold::contents::Contents;
use crate::cold::{self, Changes, Cold, Meta, Tombstone, tier};
use crate::damage::Part;
use crate::state::Shared;
use crate::stats::Counters;

/// Maximum ratio of file size to live bytes, on top of `Options::cold_slack_bytes`. About four is normal for
/// sled, so a limit that low would cause endless rewrites.
const AMPLIFICATION_MAX: u64 = 8;
/// How long to wait for readers to release the old sled database after a rewrite. On timeout, the database is
/// removed when the store is next opened.
const READERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Rewrites the sled database if its space amplification exceeds `AMPLIFICATION_MAX`.
pub(super) fn if_bloated(shared: &Shared) -> Result<(), Failure> {
    let disk_bytes = shared.cold.current().disk_bytes().map_err(io("reading the cold tier"))?;
    let live_bytes = shared.cold.contents().bytes;
    shared.counters.cold_is(disk_bytes, live_bytes);
    if disk_bytes <= AMPLIFICATION_MAX * live_bytes + shared.options.cold_slack_bytes {
        return Ok(());
    }
    tracing::info!(disk_bytes, live_bytes, "rewriting the cold tier");
    if_space_allows(shared)
}

/// Rewrites the sled database because it is damaged or a scrub has requested it.
pub(super) fn on_request(shared: &Shared) -> Result<(), Failure> {
    let is_requested = shared.lock().wants_rewrite;
    let outcome = if_space_allows(shared);
    if is_requested {
        shared.lock().wants_rewrite = false;
        shared.progress.notify();
    }
    outcome
}

/// Rewrites the sled database. Leaves it as it is if the new one does not fit, or cannot be written.
pub(super) fn if_space_allows(shared: &Shared) -> Result<(), Failure> {
    // The new database and its outline occupy disk space in addition to the old ones.
    let copies = if shared.options.repair { 3 } else { 2 };
    let (free, live_bytes) = (shared.disk.free_bytes().unwrap_or(0), shared.cold.contents().bytes);
    if free < copies * live_bytes + shared.options.space_reserve_bytes {
        tracing::warn!(free, live_bytes, "not enough disk space to rewrite the cold tier; will retry");
        return Ok(());
    }
    let generation = shared.cold.generation() + 1;
    match write(shared, generation) {
        Ok(new) => new.activate(generation),
        // This is not fatal, because nothing depends on the new sled database yet.
        Err(Failure::Io(what) | Failure::Damaged(what)) => {
            tracing::warn!(what, "cannot rewrite the cold tier; will try again");
            remove(shared, generation);
            Ok(())
        }
        Err(Failure::Stopped) => Err(Failure::Stopped),
    }
}

/// Rewrites the sled database, and returns any failure.
pub(super) fn now(shared: &Shared) -> Result<(), Failure> {
    let generation = shared.cold.generation() + 1;
    write(shared, generation)?.activate(generation)
}

/// A generation that is not in use yet.
struct NewGeneration<'a> {
    shared: &'a Shared,
    cold: Arc<dyn Cold>,
    checkpoint: u64,
    contents: Contents,
    changes: Changes,
    salvage: Salvage,
    pacer: Pacer,
}

/// Writes and syncs a complete generation.
fn write(shared: &Shared, generation: u64) -> Result<NewGeneration<'_>, Failure> {
    let place = &shared.cold.place;
    if place.generations().map_err(io("listing the cold tier"))?.contains(&generation) {
        place.remove(generation).map_err(io("removing an unused cold tier"))?;
    }
    let mut cold = place.open(generation).map_err(io("making a new cold tier"))?;
    if shared.options.repair {
        cold = cold::outline::attach(&shared.outlines, generation, cold);
    }
    let mut new = NewGeneration {
        shared,
        cold,
        checkpoint: shared.marker.get().checkpoint + 1,
        contents: Contents::default(),
        changes: Changes::default(),
        salvage: Salvage::default(),
        pacer: Pacer::new(shared),
    };
    new.changes.put(cold::journal_key(), cold::encode_number(shared.journal));
    // A group or note that is created after this listing is entirely in the journal.
    let mut ids: Vec<_> = {
        let state = shared.lock();
        for (key, note) in &state.notes {
            new.changes.put(cold::note_key(key), codec::with_checksum(&note.value));
        }
        state.groups.keys().chain(state.tombs.keys()).copied().collect()
    };
    ids.sort_unstable();
    ids.dedup();
    for id in ids {
        new.copy_group(id)?;
    }
    new.flush()?;
    // Write the checkpoint number last, as a checkpoint does: its presence implies that all earlier writes
    // are present.
    new.changes.put(cold::checkpoint_key(), cold::encode_number(new.checkpoint));
    new.flush()?;
    new.cold.sync().map_err(io("syncing the new cold tier"))?;
    shared.disk.sync_names().map_err(io("syncing the directory"))?;
    tracing::debug!(generation, "rewrite synced");
    Ok(new)
}

impl NewGeneration<'_> {
    fn copy_group(&mut self, id: GroupId) -> Result<(), Failure> {
        let state = self.shared.lock();
        let as_of = state.next_batch - 1;
        if let Some(tomb) = state.tombs.get(&id) {
            self.changes.put(cold::tombstone_key(id), Tombstone { as_of, replica: tomb.replica }.encode());
        }
        let mut entries = Vec::new();
        if let Some(group) = state.groups.get(&id) {
            self.changes.put(cold::meta_key(id), Meta::of(group, as_of).encode());
            let indexes = (0..group.cold_len()).map(|n| group.first_index() + n);
            entries.extend(indexes.filter_map(|index| Some((id, index, group.place(index)?))));
        }
        drop(state);
        for entry @ (_, index, _) in entries {
            if let Some(bytes) = self.salvage.entry(self.shared, entry, || read(self.shared, id, index))? {
                cold::put_entry(&mut self.changes, id, index, &bytes);
            }
            self.flush_if_full()?;
        }
        self.flush_if_full()
    }

    fn flush_if_full(&mut self) -> Result<(), Failure> {
        if self.pacer.is_full(&self.changes) { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let changes = mem::take(&mut self.changes);
        self.pacer.wait_for_turn(self.shared, &changes)?;
        Counters::add(&self.shared.counters.checkpoint_bytes, changes.bytes as u64);
        self.contents =
            tier::apply_to(&*self.cold, self.contents, changes).map_err(io("writing the new cold tier"))?;
        Ok(())
    }

    /// Switches to this generation, and deletes the old one.
    fn activate(self, generation: u64) -> Result<(), Failure> {
        let Self { shared, cold, checkpoint, contents, salvage, .. } = self;
        // The new generation must not be ahead of the journal after a crash.
        let as_of = shared.lock().next_batch - 1;
        wait_durable(shared, as_of)?;
        shared
            .marker
            .update(&*shared.disk, |m| (m.cold_generation, m.checkpoint) = (generation, checkpoint))
            .map_err(io("writing MARKER"))?;
        tracing::debug!(generation, "rewrite marked");
        let disk_bytes = cold.disk_bytes().map_err(io("reading the cold tier"))?;
        shared.counters.cold_is(disk_bytes, contents.bytes);
        Counters::add(&shared.counters.cold_rewrites, 1);
        let (old_generation, old) = shared.cold.replace(generation, cold, contents);
        if is_last(&old) {
            drop(old);
            remove(shared, old_generation);
        }
        let state = &mut *shared.lock();
        state.damage.part_repaired(Part::Cold);
        state.damage.entries_repaired(|id, index| {
            let place = state.groups.get(&id).and_then(|group| group.place(index));
            place.is_some_and(|place| place.is_cold()) && !salvage.lost.contains(&(id, index))
        });
        Ok(())
    }
}

fn read(shared: &Shared, id: GroupId, index: LogIndex) -> io::Result<Vec<u8>> {
    cold::get_entry(&*shared.cold.current(), id, index)?
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is not in the cold tier"))
}

/// Waits until `old` is the last reference to the replaced database. Returns `false` on timeout.
fn is_last(old: &Arc<dyn Cold>) -> bool {
    let began = Instant::now();
    while Arc::strong_count(old) > 1 {
        if began.elapsed() > READERS_TIMEOUT {
            return false;
        }
        thread::sleep(Duration::from_millis(1));
    }
    true
}

fn remove(shared: &Shared, generation: u64) {
    shared.outlines.settle(&cold::outline::file_name(generation));
    let removed: io::Result<()> = shared.cold.place.remove(generation);
    if let Err(e) = removed {
        tracing::warn!(error = %e, generation, "cannot remove an unused cold tier; the next opening will try again");
    }
}
