//! Decides the size of the checkpoint thread's writes to sled, and the pauses between them.
//!
//! A byte rate limit always applies. It does not bound the CPU time, because sled takes about 30 µs for a key of any size. Nor
//! does the thread's low priority: Linux may leave a busy thread a core of its own while the threads that serve requests share
//! another. So while clients write and the journal has room, a key rate limit applies too: the thread writes a few keys at a time,
//! and pauses.

use std::time::Duration;

use pontoon_platform::thread;
use pontoon_platform::time::Instant;

use super::Stopped;
use crate::cold::Changes;
use crate::space::Space;
use crate::state::{Shared, State};

/// A write to sled is full at this size.
const CHUNK_BYTES: usize = 256 << 10;
/// The most keys that one write deletes. A deletion reads the old value, so this is about as much work as copying [`CHUNK_BYTES`].
const CHUNK_REMOVALS: usize = 1024;
/// Under the key rate limit, a write is also full at this many keys, which take about a millisecond.
const LIMITED_CHUNK_KEYS: usize = 32;
/// The key rate limit, as the time for each key. The thread then takes about an eighth of a core.
const TIME_PER_KEY: Duration = Duration::from_micros(250);
/// The store counts as idle after this time without a write batch.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// The rate limit is multiplied by this factor for each further segment by which the journal exceeds its size limit.
const RATE_FACTOR_PER_SEGMENT: u32 = 4;
/// A pause is recomputed at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Paces one checkpoint or rewrite.
pub(super) struct Pacer {
    /// Whether the key rate limit applies.
    limits_keys: bool,
    /// The start of the last write to sled, and its size.
    wrote_at: Instant,
    bytes: usize,
    keys: usize,
    /// The number of the store's next write batch, and the time at which the pacer first saw it.
    next_batch: (u64, Instant),
}

impl Pacer {
    pub(super) fn new(shared: &Shared) -> Self {
        let (state, now) = (shared.lock(), Instant::now());
        let limits_keys = has_room(shared, &state);
        Self { limits_keys, wrote_at: now, bytes: 0, keys: 0, next_batch: (state.next_batch, now) }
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
        loop {
            let (state, now) = (shared.lock(), Instant::now());
            if state.stopping || state.failed.is_some() {
                return Err(Stopped);
            }
            if self.next_batch.0 != state.next_batch {
                self.next_batch = (state.next_batch, now);
            }
            self.limits_keys = now < self.next_batch.1 + IDLE_AFTER && has_room(shared, &state);
            let late = state.excess_segments(options).saturating_sub(1);
            drop(state);
            let at_key_rate = if self.limits_keys { TIME_PER_KEY * self.keys as u32 } else { Duration::ZERO };
            let pause = at_key_rate.max(at_byte_rate / RATE_FACTOR_PER_SEGMENT.saturating_pow(late as u32));
            let left = pause.saturating_sub(now.duration_since(self.wrote_at));
            if left.is_zero() {
                (self.wrote_at, self.bytes, self.keys) = (now, changes.bytes, changes.len());
                return Ok(());
            }
            thread::sleep(left.min(POLL_INTERVAL));
        }
    }
}

/// Returns whether the checkpoint thread's work can wait. Writes are throttled at two excess segments, so that holds only
/// until the first is half full. A repair and a lack of disk space never wait.
fn has_room(shared: &Shared, state: &State) -> bool {
    let options = &shared.options;
    let is_early = match state.excess_segments(options) {
        0 => true,
        1 => state.newest_segment().last_batch_at() < options.segment_bytes / 2,
        _ => false,
    };
    is_early && !state.damage.has_parts() && shared.worst_space() == Space::Enough
}
