//! Decides when to checkpoint the oldest journal segment. A checkpoint copies the segment's live entries to
//! sled, so waiting can be cheaper: many of them may be compacted soon, once a lagging follower has caught
//! up.
//!
//! A leader that retains its log for a follower keeps most of each segment live. Such segments stay in the
//! journal, up to `Options::kept_segments_max`. A damaged segment never stays: the writer leaves it, and it is
//! checkpointed at once, after all older ones. A segment that an erasure has outdated stays only for a limited time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::sync::MutexGuard;
use pontoon_platform::time::Instant;

use crate::damage::Part;
use crate::erasure::{self, Erasure, ErasureStatus};
use crate::journal::segment::Segment;
use crate::state::{Shared, State};

/// Retry interval for a checkpoint or a repair that is blocked by a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking the progress of an erasure, which depends on the time and on the other threads.
const ERASURE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for re-checking a segment whose live data is shrinking. The segment is checkpointed unless its
/// live bytes fell by at least an eighth during the interval.
const SHRINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The next job of the checkpoint thread.
pub(super) enum Job {
    Checkpoint(Oldest),
    /// Rewrite the cold tier, because it is damaged or a scrub has requested it.
    Rewrite,
    BeginErasure,
    FinishErasure,
}

/// The oldest segment, which the next checkpoint frees, and the range of batches in it.
pub(super) struct Oldest {
    pub(super) segment: Arc<Segment>,
    pub(super) batches: Range<u64>,
}

/// State of the checkpoint scheduler.
#[derive(Default)]
pub(super) struct Scheduler {
    /// The last measurement of the oldest segment's live data, taken by `shrinks`: segment id, live bytes,
    /// and time.
    last: Option<(u32, usize, Instant)>,
    /// The start of the last rewrite.
    rewrite_at: Option<Instant>,
}

/// Makes the writer leave a damaged or outdated segment even if the store is idle, by queueing an empty batch.
fn leave_segment(shared: &Shared, state: &mut State) {
    if state.leaves_segment() && state.queue.is_empty() && !state.committing {
        shared.queue_empty_batch(state);
    }
}

/// Waits for a notification. While a repair is pending, the wait has a timeout, because nothing signals that
/// disk space or a spare segment has become available.
fn wait_for_work<'a>(shared: &'a Shared, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
    if state.erasure.status() == ErasureStatus::Running {
        shared.checkpoint_work.wait_for(state, ERASURE_POLL_INTERVAL).0
    } else if state.damage.has_parts() || state.wants_rewrite {
        shared.checkpoint_work.wait_for(state, RETRY_INTERVAL).0
    } else {
        shared.checkpoint_work.wait(state)
    }
}

impl Scheduler {
    /// Blocks until a job is due. Returns `None` if the store is closing or has failed.
    pub(super) fn wait(&mut self, shared: &Shared) -> Option<Job> {
        let mut state = shared.lock();
        loop {
            if state.stopping || state.failed.is_some() {
                return None;
            }
            let may_retry = self.rewrite_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL);
            if state.wants_rewrite || (state.damage.has(Part::Cold) && may_retry) {
                self.rewrite_at = Some(Instant::now());
                return Some(Job::Rewrite);
            }
            match state.erasure {
                Erasure::Requested { .. } => return Some(Job::BeginErasure),
                Erasure::Journal { .. } if !state.has_outdated_files() => return Some(Job::FinishErasure),
                _ => {}
            }
            leave_segment(shared, &mut state);
            let is_outdated = state.erasure.wants_checkpoints()
                && state.segments.values().rev().skip(1).any(|live| state.erasure.outdates(&live.segment));
            let is_damaged =
                state.segments.keys().rev().skip(1).any(|id| state.damage.has(Part::Segment(*id)));
            let options = &shared.options;
            let beyond = state.segments.len().saturating_sub(options.live_segments_max);
            if beyond == 0 && !is_damaged && !is_outdated {
                state.kept_segments = 0;
                state = wait_for_work(shared, state);
                continue;
            }
            let mut live = state.segments.values();
            let (first, next) = live.next().zip(live.next()).expect("the journal has several segments");
            let batches = first.first_batch..next.first_batch;
            let oldest = Oldest { segment: Arc::clone(&first.segment), batches };
            drop(live);
            drop(state);
            let free = shared.disk.free_bytes().unwrap_or(u64::MAX);
            state = shared.lock();
            // Check for shutdown again, because the store may have been closed while the lock was released.
            // Closing wakes only the threads that were already waiting.
            if state.stopping || state.failed.is_some() {
                return None;
            }
            if is_outdated && !erasure::has_space(options, free) {
                state.erasure = Erasure::Stopped;
                continue;
            }
            let must_go = is_damaged || (is_outdated && state.erasure.forbids_keeping());
            let may_keep = !must_go
                && state.segments.len() < options.kept_segments_max
                && free >= 4 * options.space_reserve_bytes;
            if may_keep {
                let much = options.segment_bytes as usize / 4;
                let needed = state.needed_bytes(&oldest.batches, much);
                let is_kept = needed >= much;
                // Keep the oldest segment in the journal if much of it is still needed, or if its live data
                // is shrinking. The second case applies only if segments were already being retained for a
                // lagging follower, because otherwise no large log compaction is about to happen.
                if is_kept || (state.kept_segments > 0 && self.shrinks(oldest.segment.id, needed, much)) {
                    state.kept_segments = state.segments.len().saturating_sub(options.live_segments_max);
                    tracing::debug!(beyond, needed, "segments are kept");
                    state = if is_kept {
                        wait_for_work(shared, state)
                    } else {
                        shared.checkpoint_work.wait_for(state, SHRINK_CHECK_INTERVAL).0
                    };
                    continue;
                }
            }
            // The segments that were retained for a lagging follower are now checkpointed one by one. Keep
            // counting the rest as retained, so that they do not trigger write throttling.
            state.kept_segments = state.kept_segments.min(beyond.saturating_sub(1));
            drop(state);
            // A checkpoint grows the sled database, and a write error there is fatal, so do not start one on
            // a full disk.
            if free >= options.space_reserve_bytes / 4 {
                return Some(Job::Checkpoint(oldest));
            }
            tracing::warn!(free, "not enough disk space for a checkpoint; will retry");
            shared.space.at_best_low();
            state = shared.lock();
            state = shared.checkpoint_work.wait_for(state, RETRY_INTERVAL).0;
        }
    }

    /// Returns whether the segment's live bytes (`needed`) are shrinking fast enough to postpone its
    /// checkpoint. `much` is the number of live bytes at which the caller retains a segment even if they do not
    /// shrink. Returns `false` if `needed` is at most `much / 16`, because so little data is cheap to copy.
    fn shrinks(&mut self, segment: u32, needed: usize, much: usize) -> bool {
        if needed <= much / 16 {
            return false;
        }
        match self.last {
            Some((id, _, at)) if id == segment && at.elapsed() < SHRINK_CHECK_INTERVAL => true,
            Some((id, before, _)) if id == segment && needed > before - before / 8 => false,
            _ => {
                self.last = Some((segment, needed, Instant::now()));
                true
            }
        }
    }
}
