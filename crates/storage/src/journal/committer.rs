//! Group commit. A *round* makes one or more batches durable with one journal record, one write and one sync.
//!
//! One thread commits at a time. Usually that is the writer thread, which takes the queued batches. As a fast
//! path, a blocking caller commits its own batch if no other is queued or in flight, which saves two context
//! switches.

use std::io;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pontoon_platform::sync::Mutex;
use pontoon_platform::thread;
use pontoon_platform::time::Instant;

use crate::config::Options;
use crate::error::StoreFailed;
use crate::journal::batch_cache::BatchCache;
use crate::journal::blocks::{BLOCK, Blocks};
use crate::journal::outline;
use crate::journal::record::{self, HEAD_BYTES, Head};
use crate::journal::segment::{RECORDS_AT, Segment};
use crate::journal::sync_limit::SyncLimit;
use crate::state::{LiveSegment, Pending, Shared};
use crate::stats::Counters;

/// Maximum size of the write buffer that is kept between group commits. A typical group commit is smaller;
/// see `Options::round_bytes_max`.
const BUFFER_BYTES_MAX: usize = 16 << 20;

/// Maximum backpressure delay per group commit when the journal is just over its size limit. Clients should
/// see only slightly higher latency.
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(20);

/// Maximum number of times that `THROTTLE_DELAY_MAX` doubles, once per further segment over the journal's
/// limit. Without doubling, small writes would outrun checkpoints on a very slow disk. The longest delay
/// stays well below an election timeout.
const THROTTLE_DOUBLINGS_MAX: u32 = 4;

/// Minimum time that a durable batch stays in the read cache, space permitting. Readers that keep up have
/// read it by then. It is evicted after at most twice this time.
const CACHE_RETENTION: Duration = Duration::from_secs(5);

/// The writer thread. Runs until the store is closed and the callbacks of all submitted batches have been called.
pub(crate) fn run(shared: &Shared, committer: &Mutex<Committer>) {
    let (mut round, mut aging) = (Vec::new(), Aging { checked_at: Instant::now(), upto: 0 });
    let mut limit = SyncLimit::default();
    while take_round(shared, &mut round, &mut aging, &mut limit) {
        let outcome = commit(committer, &round);
        for pending in round.drain(..) {
            (pending.done)(outcome.clone());
        }
    }
    if let Some(outline) = &mut committer.lock().unwrap_or_else(PoisonError::into_inner).outline {
        outline.sync();
    }
    shared.wake_all();
}

/// Age-based eviction for the cache of recent batches.
struct Aging {
    checked_at: Instant,
    /// The number of the last write batch that was durable at `checked_at`.
    upto: u64,
}

impl Aging {
    /// Once per `CACHE_RETENTION`, evicts the batches that were already durable at the previous check. Returns them, so
    /// that the caller can free them outside the store's lock.
    fn evict_expired(&mut self, recent: &mut BatchCache, durable: u64, now: Instant) -> Vec<Bytes> {
        if now < self.checked_at + CACHE_RETENTION {
            return Vec::new();
        }
        let old = recent.evict(self.upto, 0);
        *self = Self { checked_at: now, upto: durable };
        old
    }
}

/// Waits for write batches and moves as many as fit in one group commit into `round`. Returns `false` once
/// the store is closing and no batch is left.
fn take_round(shared: &Shared, round: &mut Vec<Pending>, aging: &mut Aging, limit: &mut SyncLimit) -> bool {
    let mut state = shared.lock();
    while state.queue.is_empty() || state.committing {
        if state.stopping && !state.committing {
            // Set under the lock that saw the empty queue. A batch that was queued in between would never get its callback.
            state.writer_gone = true;
            return false;
        }
        let durable = state.durable;
        let old = aging.evict_expired(&mut state.recent, durable, Instant::now());
        state = if !old.is_empty() {
            drop(state);
            drop(old);
            shared.lock()
        } else if state.recent.bytes() > 0 {
            shared.work.wait_for(state, CACHE_RETENTION).0
        } else {
            shared.work.wait(state)
        };
    }
    while !state.stopping
        && state.queue.iter().all(|pending| pending.may_wait)
        && let Err(wait) = limit.take(Instant::now())
    {
        state.is_sync_limited = true;
        state = shared.work.wait_for(state, wait).0;
    }
    state.is_sync_limited = false;
    let mut bytes = 0;
    while let Some(next) = state.queue.front() {
        bytes += next.bytes.len() as u64;
        if bytes > shared.options.round_bytes_max && !round.is_empty() {
            break;
        }
        round.extend(state.queue.pop_front());
    }
    state.committing = true;
    true
}

/// Makes the batches in `round` durable with one write and one sync, or returns the fatal error. The caller
/// must have set `State::committing` when it took the batches; this function clears the flag.
pub(crate) fn commit(committer: &Mutex<Committer>, round: &[Pending]) -> Result<(), StoreFailed> {
    let mut committer = committer.lock().unwrap_or_else(PoisonError::into_inner);
    let outcome = catch_unwind(AssertUnwindSafe(|| committer.commit(round)));
    outcome.unwrap_or_else(|_| {
        // The panic message is already on standard error. Fail the store, so that all waiters get an error.
        let failed = committer.shared.fail("writing the journal panicked");
        committer.shared.counters.round_began.store(0, Relaxed);
        committer.shared.lock().committing = false;
        committer.shared.wake_all();
        Err(failed)
    })
}

/// Backpressure: returns how long to delay a group commit when checkpoints have fallen behind. Without it,
/// sustained load above the checkpoint rate would grow the journal without bound. At two segments over the
/// limit, writes are throttled to the checkpoint rate, and each further segment divides that rate by four.
fn throttle_delay(options: &Options, excess_segments: usize, round: &[Pending]) -> Option<Duration> {
    let late = excess_segments.checked_sub(2)?;
    let bytes: usize = round.iter().map(|pending| pending.bytes.len()).sum();
    let late = late.min(8) as u32;
    let limiter = options.checkpoint_bytes_per_second as f64 / 4f64.powi(late as i32);
    let longest = THROTTLE_DELAY_MAX * 2u32.pow(late.saturating_sub(1).min(THROTTLE_DOUBLINGS_MAX));
    Some(Duration::from_secs_f64(bytes as f64 / limiter).min(longest))
}

/// The journal's write position and buffer, used only by the thread that is committing.
#[derive(Debug)]
pub(crate) struct Committer {
    shared: Arc<Shared>,
    segment: Arc<Segment>,
    /// Offset of the next record in `segment`.
    offset: u64,
    blocks: Blocks,
    /// `None` without `Options::repair`.
    outline: Option<outline::Writer>,
}

impl Committer {
    /// Creates a committer that writes its next record at `offset` of `segment`.
    ///
    /// # Errors
    /// Fails if the block that contains `offset` cannot be read.
    pub(crate) fn new(
        shared: Arc<Shared>,
        segment: Arc<Segment>,
        offset: u64,
        outline: Option<outline::Writer>,
    ) -> io::Result<Self> {
        let mut tail = vec![0; offset as usize % BLOCK];
        segment.file.read_at(offset - tail.len() as u64, &mut tail)?;
        Ok(Self { shared, segment, offset, blocks: Blocks::after(tail), outline })
    }

    fn commit(&mut self, round: &[Pending]) -> Result<(), StoreFailed> {
        let shared = Arc::clone(&self.shared);
        let (failed, too_many, leaves_segment, outlined_to) = {
            let mut state = shared.lock();
            let outlined_to =
                mem::take(&mut state.wants_outline).then(|| state.newest_segment().last_batch_at());
            (
                state.failed.clone(),
                state.excess_segments(&shared.options),
                state.leaves_segment(),
                outlined_to,
            )
        };
        shared.background.note_request();
        // Sleep before starting to time the write, so that throttling is not mistaken for a slow disk.
        if let Some(rest) = throttle_delay(&shared.options, too_many, round) {
            thread::sleep(rest);
        }
        shared.counters.round_began.store(shared.micros() + 1, Relaxed);
        if let Some(last_batch_at) = outlined_to.filter(|_| failed.is_none()) {
            let appender = outline::rewrite(&shared.outlines, &self.segment, last_batch_at);
            self.outline = Some(outline::Writer::new(appender));
        }
        let outcome = failed.map_or_else(|| self.write(round, leaves_segment), Err);
        shared.counters.round_began.store(0, Relaxed);
        let mut state = shared.lock();
        state.committing = false;
        let is_waited_for = !state.queue.is_empty() || state.stopping;
        drop(state);
        if is_waited_for {
            shared.work.notify();
        }
        outcome
    }

    /// Writes and syncs the batches in `round` as one journal record, then publishes their locations to
    /// readers. With `leaves_segment`, the record starts the next segment.
    fn write(&mut self, round: &[Pending], leaves_segment: bool) -> Result<(), StoreFailed> {
        let shared = Arc::clone(&self.shared);
        let body_len: usize = round.iter().map(|pending| pending.bytes.len()).sum();
        if body_len > u32::MAX as usize / 2 {
            return Err(shared.fail("a batch is larger than a record can be"));
        }
        let stride = record::stride(body_len);
        let needed = (stride + HEAD_BYTES) as u64;
        let first_batch = round[0].number;
        // Recovery numbers the batches by their order, so a gap would shift every later entry location.
        assert!(round.iter().zip(first_batch..).all(|(pending, number)| pending.number == number));
        if leaves_segment || self.offset + needed > self.segment.bytes {
            self.next_segment(RECORDS_AT + needed, first_batch)?;
        }
        self.encode(round, first_batch, body_len);
        let began = Instant::now();
        let (bytes, before) = self.blocks.whole();
        if let Err(e) = self.segment.file.write_at(self.offset - before as u64, bytes) {
            return Err(shared.fail(&format!("writing to {} failed: {e}", self.segment.name)));
        }
        if let Err(e) = self.segment.file.sync() {
            return Err(shared.fail(&format!("syncing {} failed: {e}", self.segment.name)));
        }
        let took = began.elapsed();
        let micros = took.as_micros() as u64;
        let counters = &shared.counters;
        counters.sync_times.record(took);
        counters.slow_syncs.record(micros, || shared.micros());
        Counters::add(&counters.syncs, 1);
        Counters::add(&counters.rounds, 1);
        Counters::add(&counters.batches, round.len() as u64);
        Counters::add(&counters.bytes_written, needed);
        Counters::add(&counters.entries, round.iter().map(|pending| pending.entries).sum());
        counters.last_sync_micros.store(micros, Relaxed);
        counters.sync_micros_max.fetch_max(micros, Relaxed);

        let batches = round.iter().map(|pending| &pending.bytes[..]);
        let unsynced = self.outline.as_mut().and_then(|outline| outline.append(first_batch, batches));

        let mut state = shared.lock();
        if let Some(file) = unsynced {
            state.sync_outline_soon(file);
        }
        assert_eq!(first_batch, state.durable + 1, "batches become durable in order");
        let live = state.segments.get_mut(&self.segment.id).expect("the segment being written is live");
        debug_assert_eq!(live.next_batch(), first_batch, "a segment has the offset of each of its batches");
        let mut batch_at = self.offset as u32 + HEAD_BYTES as u32;
        for pending in round {
            live.push_batch(batch_at);
            batch_at += pending.bytes.len() as u32;
        }
        state.pending_bytes -= body_len as u64;
        state.durable = first_batch + round.len() as u64 - 1;
        let durable = state.durable;
        debug_assert!(durable < state.next_batch, "only submitted batches become durable");
        debug_assert!(
            durable + 1 < state.next_batch || state.pending_bytes == 0,
            "pending bytes have leaked"
        );
        let _evicted = state.recent.evict(durable, shared.options.cache_bytes);
        drop(state);
        shared.progress.notify();
        self.offset += stride as u64;
        debug_assert!(self.offset + HEAD_BYTES as u64 <= self.segment.bytes, "the end marker fits");
        self.blocks.written(stride, BUFFER_BYTES_MAX);
        Ok(())
    }

    /// Assembles the journal record of the batches in `round` in the write buffer.
    fn encode(&mut self, round: &[Pending], first_batch: u64, body_len: usize) {
        let blocks = &mut self.blocks;
        blocks.begin(record::stride(body_len) + HEAD_BYTES);
        blocks.push(&[0; HEAD_BYTES]);
        for pending in round {
            blocks.push(&pending.bytes);
        }
        let (head, body) = blocks.pushed().split_at_mut(HEAD_BYTES);
        let said = Head {
            body_len: body_len as u32,
            first_batch,
            segment: u64::from(self.segment.id),
            body_crc: crc32c::crc32c(body),
        };
        head.copy_from_slice(&said.encode());
        // Padding, then an all-zero header that marks the end of the journal for recovery.
        blocks.push(&[0; HEAD_BYTES + 8][..record::stride(body_len) - body_len]);
    }

    /// Switches to the next journal segment. A preallocated spare is usually ready; otherwise this waits for
    /// one.
    fn next_segment(&mut self, bytes: u64, first_batch: u64) -> Result<(), StoreFailed> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.lock();
        loop {
            if let Some(failed) = &state.failed {
                return Err(failed.clone());
            }
            if state.spares.front().is_some_and(|spare| spare.bytes >= bytes) {
                break;
            }
            let waiting = state.spare_wanted == Some(bytes);
            match state.spare_error.take() {
                // A failure to create a segment is fatal only if the attempt was made for this blocked write.
                // An earlier background attempt may have failed merely because it was not allowed to use the
                // reserved disk space.
                Some(error) if waiting && error.urgent => {
                    drop(state);
                    let what = error.what;
                    return Err(
                        shared.fail(&format!("no journal segment is left and none can be created: {what}"))
                    );
                }
                _ => state.spare_wanted = Some(bytes),
            }
            shared.spare_work.notify();
            state = shared.progress.wait(state);
        }
        let spare = state.spares.pop_front().expect("checked above");
        assert_eq!(spare.id, self.segment.id + 1, "recovery takes a gap in the ids for a lost segment");
        tracing::debug!(segment = spare.id, first_batch, "segment begins");
        state.spare_wanted = None;
        state.segments.insert(spare.id, LiveSegment::new(Arc::clone(&spare), first_batch));
        shared.segment.store(spare.id, Relaxed);
        drop(state);
        if let Some(outline) = &mut self.outline
            && let Some(finished) = outline.switch_to(&shared.outlines, &spare)
        {
            shared.lock().sync_outline_soon(finished);
        }
        shared.spare_work.notify();
        shared.checkpoint_work.notify();
        self.segment = spare;
        self.offset = RECORDS_AT;
        self.blocks.at_begin_of_block();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_durable_batches_are_evicted() {
        let (began, mut recent) = (Instant::now(), BatchCache::new(1));
        let mut aging = Aging { checked_at: began, upto: 0 };
        (0..5).for_each(|_| recent.push(Bytes::from_static(b"batch")));
        assert!(
            aging.evict_expired(&mut recent, 3, began + CACHE_RETENTION / 2).is_empty(),
            "eviction runs only periodically"
        );
        assert!(
            aging.evict_expired(&mut recent, 3, began + CACHE_RETENTION).is_empty(),
            "the batches may have just become durable"
        );
        assert_eq!(
            aging.evict_expired(&mut recent, 5, began + 2 * CACHE_RETENTION).len(),
            3,
            "the others were not durable then"
        );
        assert_eq!(aging.evict_expired(&mut recent, 5, began + 3 * CACHE_RETENTION).len(), 2);
        assert_eq!(recent.bytes(), 0);
    }

    /// Simulates instantaneous group commits of 64 KiB and checkpoints that take `seconds_per_segment`.
    /// Returns the peak number of segments by which the journal exceeds its limit.
    fn peak_excess(seconds_per_segment: f64) -> usize {
        let options =
            Options { segment_bytes: 256 << 10, checkpoint_bytes_per_second: 8 << 20, ..Options::default() };
        let round = [Pending {
            number: 1,
            bytes: vec![0; 64 << 10].into(),
            entries: 1,
            may_wait: false,
            done: Box::new(|_| ()),
        }];
        let (mut seconds, mut moved_at, mut segments, mut most) = (0.0, 0.0, 0, 0);
        for written in 1..10_000 {
            seconds += throttle_delay(&options, segments, &round).map_or(0.0, |rest| rest.as_secs_f64());
            if segments == 0 {
                moved_at = seconds;
            }
            segments += usize::from(written % 4 == 0);
            while segments > 0 && moved_at + seconds_per_segment <= seconds {
                moved_at += seconds_per_segment;
                segments -= 1;
            }
            most = most.max(segments);
        }
        most
    }

    /// The journal's size must stay bounded even on an overloaded machine, where a fixed backpressure delay of
    /// 20 ms per small write would not let checkpoints keep up.
    #[test]
    fn the_journal_keeps_to_its_bound_however_slow_checkpoints_are() {
        assert!(peak_excess(0.03) <= 4);
        assert!(peak_excess(0.2) <= 7);
        assert!(peak_excess(1.0) <= 8);
    }
}
