//! Decides when to checkpoint the oldest journal segment. A checkpoint copies the segment's live entries to
//! sled, so waiting can be cheaper: many of them may be compacted soon, once a lagging follower has caught
//! up.
//!
//! A leader that retains its log for a follower keeps most of each segment live. Such segments stay in the
//! journal, up to `Options::kept_segments_max`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::time::Instant;

use crate::journal::segment::Segment;
use crate::state::Shared;

/// Retry interval for a checkpoint that is blocked by a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for re-checking a segment whose live data is shrinking. The segment is checkpointed unless its
/// live bytes fell by at least an eighth during the interval.
const SHRINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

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
}

impl Scheduler {
    /// Blocks until a checkpoint is due and returns the oldest segment, or `None` if the store is closing or
    /// has failed.
    pub(super) fn wait(&mut self, shared: &Shared) -> Option<Oldest> {
        let mut state = shared.lock();
        loop {
            if state.stopping || state.failed.is_some() {
                return None;
            }
            let options = &shared.options;
            let beyond = state.segments.len().saturating_sub(options.live_segments_max);
            if beyond == 0 {
                state.kept_segments = 0;
                state = shared.checkpoint_work.wait(state);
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
            let may_keep =
                state.segments.len() < options.kept_segments_max && free >= 4 * options.space_reserve_bytes;
            if may_keep {
                let much = options.segment_bytes as usize / 4;
                let needed = state.needed_bytes(&oldest.batches, much);
                let is_kept = needed >= much;
                // Keep the oldest segment in the journal if much of it is still needed, or if its live data
                // is shrinking. The second case applies only if segments were already being retained for a
                // lagging follower, because otherwise no large log compaction is about to happen.
                if is_kept || (state.kept_segments > 0 && self.shrinks(oldest.segment.id, needed, much)) {
                    state.kept_segments = state.segments.len() - options.live_segments_max;
                    tracing::debug!(beyond, needed, "segments are kept");
                    state = if is_kept {
                        shared.checkpoint_work.wait(state)
                    } else {
                        shared.checkpoint_work.wait_for(state, SHRINK_CHECK_INTERVAL).0
                    };
                    continue;
                }
            }
            // The segments that were retained for a lagging follower are now checkpointed one by one. Keep
            // counting the rest as retained, so that they do not trigger write throttling.
            state.kept_segments = state.kept_segments.min(beyond - 1);
            drop(state);
            // A checkpoint grows the sled database, and a write error there is fatal, so do not start one on
            // a full disk.
            if free >= options.space_reserve_bytes / 4 {
                return Some(oldest);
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
