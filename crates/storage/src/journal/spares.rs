//! A background thread keeps one preallocated journal segment, a *spare*, ready. The writer thus never
//! zero-fills a file, and a full disk is detected while there is still space to write. The thread also polls
//! free space, because other processes can fill the disk, replaces damaged spares and metadata files, and
//! syncs the journal's outlines or writes them again.

use std::io;
use std::mem;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use crate::background::Priority;
use crate::damage::Part;
use crate::erasure::{Erasure, ErasureStatus};
use crate::journal::segment::{self, Segment};
use crate::outline_retry::Retry;
use crate::space::{self, Space};
use crate::state::{Shared, SpareError, State};

/// Number of preallocated, empty segments to keep ready.
const SPARES: usize = 1;
/// Interval for polling the free disk space, and for retrying a failed preallocation. One second is short
/// enough, because another process needs several seconds to use up the reserved disk space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The cost of a chunk of zero fill in the background budget. It is not measured, because the chunk's sync also waits for other
/// writes, and longer pauses would delay this thread's poll of the free space.
const FILL_COST: Duration = Duration::from_millis(1);
/// Maximum number of segment files that are kept for reuse after a checkpoint has freed them. Others are
/// deleted.
const RETIRED_MAX: usize = 2;

/// The main loop of the thread that preallocates journal segments. Runs until the writer thread has exited,
/// because the writer may still need a segment during shutdown.
pub(crate) fn run(shared: &Shared) {
    let (mut newest, mut outline_retry) = (0, Retry::default());
    loop {
        let Some(job) = wait_for_work(shared, &mut newest) else { return };
        if let Some(reached) = job.reached
            && let Err(e) = shared.marker.update(&*shared.disk, |m| shared.advance_reached(m, reached))
        {
            // If the disk is full or unwritable, keep the old `MARKER` file. The durable batch that it
            // records is older, but still valid.
            use io::ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
            if !matches!(e.kind(), StorageFull | QuotaExceeded | PermissionDenied | ReadOnlyFilesystem) {
                shared.fail(&format!("writing MARKER failed: {e}"));
                return;
            }
            shared.space.at_best_low();
        }
        if job.make {
            make_one(shared, &job);
        }
        if let Err(e) = repair_metadata(shared) {
            tracing::warn!(error = %e, "cannot replace a metadata file of the log; will retry");
        }
        if let Err(e) = drop_surplus(shared) {
            tracing::warn!(error = %e, "cannot remove an old journal file");
        }
        if let Err(e) = sync_outlines(shared) {
            tracing::warn!(error = %e, "cannot sync an outline");
        }
        poll_free_space(shared);
        outline_retry.poll(shared);
    }
}

fn sync_outlines(shared: &Shared) -> io::Result<()> {
    let files = mem::take(&mut shared.lock().unsynced_outlines);
    if files.is_empty() {
        return Ok(());
    }
    for (name, file) in files {
        if let Err(error) = file.sync() {
            shared.outlines.abandon(&name, &error);
        }
    }
    shared.disk.sync_names()
}

struct Job {
    make: bool,
    /// The number of a durable write batch to record in the `MARKER` file. Set if the writer has switched
    /// segments since the previous job.
    reached: Option<u64>,
    bytes: u64,
    /// Whether the journal's writer is blocked until the requested segment has been created.
    urgent: bool,
}

fn wait_for_work(shared: &Shared, newest: &mut u32) -> Option<Job> {
    let mut state = shared.lock();
    loop {
        if state.writer_gone || state.failed.is_some() {
            return None;
        }
        let active = state.newest_segment().segment.id;
        let wanted = state.spare_wanted.filter(|bytes| state.spares.front().is_none_or(|s| s.bytes < *bytes));
        let make = wanted.is_some() || state.spares.len() < SPARES || has_damaged_spare(&state);
        let reached = (active != *newest && *newest != 0).then_some(state.durable);
        *newest = active;
        let retry_later = make && state.spare_error.is_some() && wanted.is_none();
        if reached.is_some() || (make && !retry_later) {
            return Some(Job {
                make,
                reached,
                bytes: shared.options.segment_bytes.max(wanted.unwrap_or(0).next_multiple_of(4096)),
                urgent: wanted.is_some(),
            });
        }
        let timed_out;
        (state, timed_out) = shared.spare_work.wait_for(state, SPACE_POLL_INTERVAL);
        if timed_out {
            if !retry_later {
                return Some(Job { make: false, reached: None, bytes: 0, urgent: false });
            }
            state.spare_error = None;
        }
    }
}

fn has_damaged_spare(state: &State) -> bool {
    state.spares.iter().any(|spare| state.damage.has(Part::Segment(spare.id)))
}

/// Writes damaged metadata files again from memory.
fn repair_metadata(shared: &Shared) -> io::Result<()> {
    if shared.lock().damage.has(Part::Marker) {
        shared.marker.inspect(|marker| marker.write(&*shared.disk))?;
        shared.lock().damage.part_repaired(Part::Marker);
    }
    if shared.lock().damage.has(Part::Header) {
        let _not_replaced = shared.header_writes.lock().unwrap_or_else(PoisonError::into_inner);
        let header = shared.lock().header.clone();
        header.map_or(Ok(()), |header| header.write(&*shared.disk, shared.options.repair))?;
        shared.lock().damage.part_repaired(Part::Header);
    }
    Ok(())
}

/// Takes a segment file for recycling: one of the given size that a checkpoint has freed and no reader
/// references, unless an erasure has outdated it.
fn take_retired(state: &mut State, bytes: u64) -> Option<Arc<Segment>> {
    let is_free = |s: &Arc<Segment>| Arc::strong_count(s) == 1 && !state.erasure.outdates(s);
    let at = state.retired.iter().position(|s| s.bytes == bytes && is_free(s))?;
    Some(state.retired.swap_remove(at))
}

fn make_one(shared: &Shared, job: &Job) {
    let (small, retired): (Vec<Arc<Segment>>, _) = {
        let mut state = shared.lock();
        // If the writer is blocked, any existing spare segments are too small for its oversized write.
        // Discard them, and likewise damaged ones. The new segment reuses the id of the first discarded one.
        let discards = job.urgent || has_damaged_spare(&state);
        let small = if discards { mem::take(&mut state.spares).into() } else { Vec::new() };
        state.is_making_spare = true;
        (small, take_retired(&mut state, job.bytes))
    };
    let made = (|| {
        // Remove the spare segments newest first: after a crash, a gap in the ids would look like a lost
        // segment.
        for small in small.iter().rev() {
            segment::remove(&*shared.disk, small)?;
            shared.lock().damage.part_repaired(Part::Segment(small.id));
        }
        let id = shared.lock().next_segment();
        match retired {
            Some(old) if segment::is_in_place(&*shared.disk, &old) => {
                segment::reuse(&old, shared.journal, id)
            }
            // The scrub skips freed segments, so one may have been truncated or deleted unnoticed.
            Some(old) => segment::remove(&*shared.disk, &old).and_then(|()| make_new(shared, job, id)),
            None => make_new(shared, job, id),
        }
    })();
    let mut state = shared.lock();
    state.is_making_spare = false;
    match made {
        Ok(spare) => {
            debug_assert_eq!(spare.id, state.next_segment(), "segment ids have no gaps");
            state.spares.push_back(Arc::new(spare));
            state.spare_error = None;
        }
        Err(e) => {
            tracing::warn!(error = %e, "cannot preallocate a journal segment; will retry");
            // The next attempt may then recycle an outdated file.
            if state.erasure.status() == ErasureStatus::Running {
                state.erasure = Erasure::Stopped;
            }
            state.spare_error = Some(SpareError { what: e.to_string(), urgent: job.urgent });
        }
    }
    drop(state);
    shared.progress.notify();
}

fn make_new(shared: &Shared, job: &Job, id: u32) -> io::Result<Segment> {
    // If the writer is blocked on this segment, it may use the disk space that is normally kept in reserve.
    let reserve = if job.urgent { 0 } else { shared.options.space_reserve_bytes };
    let free = shared.disk.free_bytes()?;
    if free < job.bytes + reserve {
        let text = format!("{free} bytes are free, {} and a reserve of {reserve} are needed", job.bytes);
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    let name = {
        let mut state = shared.lock();
        state.next_file += 1;
        segment::file_name(state.next_file - 1)
    };
    // Throttle zero-filling the new segment until the active one is half full, because the fill competes with the
    // journal syncs that clients wait for.
    let rest = || {
        let state = shared.lock();
        let is_early = state.newest_segment().last_batch_at() < shared.options.segment_bytes / 2;
        let may_rest = is_early && !job.urgent && state.spare_wanted.is_none() && !state.stopping;
        if may_rest {
            // Pause on the condition variable instead of sleeping, so that a shutdown or a blocked writer can
            // end the pause early.
            drop(
                shared.spare_work.wait_for(state, shared.background.charge(Priority::Maintenance, FILL_COST)),
            );
        }
        may_rest
    };
    segment::make(&*shared.disk, &name, shared.journal, id, job.bytes, &rest)
}

fn drop_surplus(shared: &Shared) -> io::Result<()> {
    let surplus: Vec<_> = {
        let mut state = shared.lock();
        let mut kept = 0;
        let (keep, drop) = mem::take(&mut state.retired).into_iter().partition(|s| {
            let reusable = s.bytes == shared.options.segment_bytes && !state.erasure.outdates(s);
            kept += usize::from(reusable);
            (reusable && kept <= RETIRED_MAX) || Arc::strong_count(s) > 1
        });
        state.retired = keep;
        drop
    };
    surplus.iter().try_for_each(|old| segment::remove(&*shared.disk, old))
}

/// Polls the free disk space and updates the status. Called about once a second.
fn poll_free_space(shared: &Shared) {
    let free = match shared.disk.free_bytes() {
        Ok(free) => free,
        Err(error) => {
            tracing::warn!(%error, dir = shared.disk.place(), "cannot read the free disk space");
            return;
        }
    };
    let (ready, refused) = {
        let state = shared.lock();
        (!state.spares.is_empty(), state.spare_error.is_some())
    };
    let was = shared.space.get();
    let now = space::next_status(
        was,
        free,
        shared.options.space_reserve_bytes,
        shared.options.segment_bytes,
        ready,
        refused,
    );
    if now == was {
        return;
    }
    shared.space.set(now);
    let dir = shared.disk.place();
    if now == Space::Enough {
        tracing::info!(dir, free, "disk space is available again: writes are accepted");
    } else {
        tracing::warn!(dir, free, ?now, "the disk is filling up: writes are refused");
    }
}
