//! Rewrites the cold tier (the sled database) when its file is much larger than its contents. sled reuses
//! free space but never returns it to the file system.
//!
//! The contents are copied into a new database (a *generation*), which is then synced. Updating the `MARKER`
//! file switches to it atomically. A crash before the switch leaves the new generation unused, and a crash
//! after it the old one. The next open removes the unused generation.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;

use super::{CHUNK_BYTES, Failure, RateLimiter, io};
use crate::cold::contents::Contents;
use crate::cold::{self, Changes, Cold, tier};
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
    // The old and the new database both occupy disk space during the copy.
    let free = shared.disk.free_bytes().unwrap_or(0);
    if free < 2 * live_bytes + shared.options.space_reserve_bytes {
        tracing::warn!(
            free,
            disk_bytes,
            live_bytes,
            "not enough disk space to rewrite the cold tier; will retry"
        );
        return Ok(());
    }
    let generation = shared.cold.generation() + 1;
    tracing::info!(disk_bytes, live_bytes, generation, "rewriting the cold tier");
    match rewrite(shared, generation) {
        // The rewrite ran out of disk space. This is not fatal, because nothing depends on the new sled
        // database yet.
        Err(Failure::Io(what))
            if shared.disk.free_bytes().unwrap_or(0) < shared.options.space_reserve_bytes =>
        {
            tracing::warn!(what, "cannot rewrite the cold tier; will try again");
            remove(shared, generation);
            Ok(())
        }
        outcome => outcome,
    }
}

fn rewrite(shared: &Shared, generation: u64) -> Result<(), Failure> {
    let place = &shared.cold.place;
    if place.generations().map_err(io("listing the cold tier"))?.contains(&generation) {
        place.remove(generation).map_err(io("removing an unused cold tier"))?;
    }
    let new = place.open(generation).map_err(io("making a new cold tier"))?;
    let contents = copy(shared, &*new)?;
    // Write the checkpoint number last, as a checkpoint does: its presence implies that all earlier writes
    // are present.
    let checkpoint = shared.marker.get().checkpoint + 1;
    let mut changes = Changes::default();
    changes.put(cold::checkpoint_key(), cold::encode_number(checkpoint));
    let contents = tier::apply_to(&*new, contents, changes).map_err(io("writing the new cold tier"))?;
    new.sync().map_err(io("syncing the new cold tier"))?;
    shared.disk.sync_names().map_err(io("syncing the directory"))?;
    tracing::debug!(generation, "rewrite synced");
    shared.marker.update(&*shared.disk, |m| m.cold_generation = generation).map_err(io("writing MARKER"))?;
    tracing::debug!(generation, "rewrite marked");
    let disk_bytes = new.disk_bytes().map_err(io("reading the cold tier"))?;
    shared.counters.cold_is(disk_bytes, contents.bytes);
    Counters::add(&shared.counters.cold_rewrites, 1);
    let (old_generation, old) = shared.cold.replace(generation, new, contents);
    if is_last(&old) {
        drop(old);
        remove(shared, old_generation);
    }
    Ok(())
}

/// Copies all keys to the `new` database, and verifies them against the stored digest of the contents, so
/// that corruption is not carried over.
fn copy(shared: &Shared, new: &dyn Cold) -> Result<Contents, Failure> {
    let old = shared.cold.current();
    let mut limiter = RateLimiter::new();
    let mut contents = Contents::default();
    let mut after = Vec::new();
    loop {
        let page = old.page(&after, CHUNK_BYTES).map_err(io("reading the cold tier"))?;
        let Some((last, _)) = page.last() else { break };
        after.clone_from(last);
        let mut changes = Changes::default();
        for (key, value) in page {
            if key != cold::contents_key() {
                changes.put(key, value);
            }
        }
        limiter.keep(shared, changes.bytes)?;
        Counters::add(&shared.counters.checkpoint_bytes, changes.bytes as u64);
        contents = tier::apply_to(new, contents, changes).map_err(io("writing the new cold tier"))?;
    }
    if contents != shared.cold.contents() {
        let what = format!(
            "the cold tier has {} keys with {} bytes, and must have {} with {}: data was lost or corrupted",
            contents.keys,
            contents.bytes,
            shared.cold.contents().keys,
            shared.cold.contents().bytes,
        );
        return Err(Failure::Io(what));
    }
    Ok(contents)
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
    let removed: io::Result<()> = shared.cold.place.remove(generation);
    if let Err(e) = removed {
        tracing::warn!(error = %e, generation, "cannot remove an unused cold tier; the next opening will try again");
    }
}
