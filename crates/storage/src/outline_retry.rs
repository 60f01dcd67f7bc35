//! Writes the outlines of an open store again after their writes have failed.

use std::time::Duration;

use pontoon_platform::time::Instant;

use crate::space::Space;
use crate::state::Shared;
use crate::{cold, journal};

/// Bounds on the delay between two attempts. It doubles with each one, because an attempt may rewrite the cold tier.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(300);

/// Returns the outlines that the store needs but has failed to write, each with the error.
pub(crate) fn unwritten(shared: &Shared) -> Vec<(String, String)> {
    if !shared.outlines.has_failures() {
        return Vec::new();
    }
    let generation = shared.cold.generation();
    let mut needed: Vec<_> =
        shared.lock().segments.keys().map(|id| journal::outline::file_name(*id)).collect();
    needed.push(cold::outline::file_name(generation));
    needed.into_iter().filter_map(|name| shared.outlines.failure(&name).map(|error| (name, error))).collect()
}

/// The back-off between attempts.
#[derive(Debug, Default)]
pub(crate) struct Retry {
    /// The time of the last attempt, and the delay after it.
    last: Option<(Instant, Duration)>,
}

impl Retry {
    /// Makes an attempt if one is due.
    pub(crate) fn poll(&mut self, shared: &Shared) {
        if !shared.outlines.has_failures() || shared.space.get() != Space::Enough {
            return;
        }
        let delay = match self.last {
            Some((at, delay)) if at.elapsed() < delay => return,
            Some((at, delay)) if at.elapsed() < 2 * DELAY_MAX => (2 * delay).min(DELAY_MAX),
            _ => DELAY_MIN,
        };
        self.last = Some((Instant::now(), delay));
        let has_failed = |name: String| shared.outlines.failure(&name).is_some();
        let is_cold_unwritten = has_failed(cold::outline::file_name(shared.cold.generation()));
        let mut state = shared.lock();
        if is_cold_unwritten {
            state.wants_rewrite = true;
            shared.checkpoint_work.notify();
        }
        let newest = state.newest_segment().segment.id;
        if has_failed(journal::outline::file_name(newest)) && state.takes_writes() {
            // Only the writer may touch the outline that it appends to.
            state.wants_outline = true;
            shared.queue_empty_batch(&mut state);
        }
        let full =
            state.segments.range(..newest).filter(|(id, _)| has_failed(journal::outline::file_name(**id)));
        let full: Vec<_> = full.map(|(_, live)| (live.segment.clone(), live.last_batch_at())).collect();
        drop(state);
        for (segment, last_batch_at) in full {
            journal::outline::rewrite(&shared.outlines, &segment, last_batch_at);
        }
    }
}
