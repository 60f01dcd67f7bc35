//! Decides the size of the checkpoint thread's writes to sled, and the pauses between them.
//!
//! The configured byte rate always applies. It does not bound the CPU time, because sled takes as long for a key of any size. Nor
//! does the thread's low priority: Linux may leave a busy thread a core of its own while the threads that serve requests share
//! another. So each write is also charged to the store's background budget.

use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;

use super::Stopped;
use crate::background::{Load, Priority};
use crate::cold::Changes;
use crate::space::Space;
use crate::state::{Shared, State};

/// A write to sled is full at this size.
const CHUNK_BYTES: usize = 256 << 10;
/// The most keys that one write deletes. A deletion reads the old value, so this is about as much work as copying [`CHUNK_BYTES`].
const CHUNK_REMOVALS: usize = 1024;
/// While the budget paces the thread, a write is also full at this many keys, which take about a millisecond.
const LIMITED_CHUNK_KEYS: usize = 32;
/// The time that sled takes for a key. It is not measured, because a thread of low priority mostly waits for the CPU under load.
const TIME_PER_KEY: Duration = Duration::from_micros(32);
/// The rate limit is multiplied by this factor for each further segment by which the journal exceeds its size limit.
const RATE_FACTOR_PER_SEGMENT: u32 = 4;
/// A pause is recomputed at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Paces one checkpoint or rewrite.
pub(super) struct Pacer {
    /// Whether the budget paces the thread, so that its writes must be short.
    limits_keys: bool,
    /// The start of the last write to sled, and its size.
    wrote_at: Instant,
    bytes: usize,
    keys: usize,
}

impl Pacer {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { limits_keys: has_room(shared, &shared.lock()), wrote_at: Instant::now(), bytes: 0, keys: 0 }
    }

    /// Returns whether `changes` fill one write to sled.
    pub(super) fn is_full(&self, changes: &Changes) -> bool {
        self.is_full_at(changes.bytes, changes.len())
    }

    pub(super) fn is_full_at(&self, bytes: usize, keys: usize) -> bool {
        bytes >= CHUNK_BYTES || (self.limits_keys && keys >= LIMITED_CHUNK_KEYS)
    }

    /// Returns the most keys that one write to sled may delete.
    pub(super) fn removals_max(&self) -> usize {
        if self.limits_keys { LIMITED_CHUNK_KEYS } else { CHUNK_REMOVALS }
    }

    /// Sleeps until the pause after the previous write has ended, and then records the write of `changes`. The pause
    /// shrinks as the journal grows.
    pub(super) fn wait_for_turn(&mut self, shared: &Shared, changes: &Changes) -> Result<(), Stopped> {
        let options = &shared.options;
        let at_byte_rate =
            Duration::from_secs_f64(self.bytes as f64 / options.checkpoint_bytes_per_second as f64);
        let can_wait = has_room(shared, &shared.lock());
        let priority = if can_wait { Priority::Maintenance } else { Priority::Urgent };
        let resumes_at = Instant::now() + shared.background.charge(priority, TIME_PER_KEY * self.keys as u32);
        self.limits_keys = can_wait && shared.background.load() != Load::Idle;
        loop {
            let (state, now) = (shared.lock(), Instant::now());
            if state.stopping || state.failed.is_some() {
                return Err(Stopped);
            }
            let late = state.excess_segments(options).saturating_sub(1);
            drop(state);
            let pause = at_byte_rate / RATE_FACTOR_PER_SEGMENT.saturating_pow(late as u32);
            let left = resumes_at.max(self.wrote_at + pause).saturating_duration_since(now);
            if left.is_zero() {
                (self.wrote_at, self.bytes, self.keys) = (now, changes.bytes, changes.len());
                return Ok(());
            }
            thread::sleep(left.min(POLL_INTERVAL));
        }
    }
}

/// Returns whether the checkpoint thread's work can wait. Writes are throttled at two excess segments, so that holds only
/// until the first is half full. A repair, a lack of disk space and a late erasure never wait.
fn has_room(shared: &Shared, state: &State) -> bool {
    let options = &shared.options;
    let is_early = match state.excess_segments(options) {
        0 => true,
        1 => state.newest_segment().last_batch_at() < options.segment_bytes / 2,
        _ => false,
    };
    is_early
        && !state.damage.has_parts()
        && !state.erasure.is_urgent()
        && shared.worst_space() == Space::Enough
}
