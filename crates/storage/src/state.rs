//! State that the threads of a store share.

use std::collections::hash_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use pontoon_platform::sync::{Condvar, Mutex, MutexGuard};
use pontoon_platform::time::Instant;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId};

use crate::background::BackgroundBudget;
use crate::codec::{self, Change};
use crate::cold::tier::ColdTier;
use crate::config::Options;
use crate::damage::{DamageTracker, Finding, Part};
use crate::disk::Disk;
use crate::erasure::Erasure;
use crate::error::StoreFailed;
use crate::index::{CLEAN, ColdGarbage, GroupIndex};
use crate::journal::batch_cache::BatchCache;
use crate::journal::segment::Segment;
use crate::metadata::header::Header;
use crate::metadata::marker::{Marker, MarkerFile};
use crate::outline::{NamedFile, Outlines};
use crate::space::{AtomicSpace, Space, SpaceReport};
use crate::stats::Counters;

/// Callback for a submitted batch. Called with `Ok` once the batch is durable, or with the store's fatal error.
pub(crate) type Done = Box<dyn FnOnce(Result<(), StoreFailed>) + Send>;

/// A submitted batch that is not yet durable.
pub(crate) struct Pending {
    pub(crate) number: u64,
    /// The encoded batch, as it appears in a record's body.
    pub(crate) bytes: Bytes,
    /// Number of log entries in the batch.
    pub(crate) entries: u64,
    /// Whether the batch may wait for others to share its sync; see `journal/sync_limit.rs`.
    pub(crate) may_wait: bool,
    pub(crate) done: Done,
}

/// The tombstone of a destroyed group.
#[derive(Debug)]
pub(crate) struct TombstoneState {
    pub(crate) replica: ReplicaId,
    pub(crate) dirty: u64,
}

#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) value: Bytes,
    pub(crate) dirty: u64,
}

/// A segment that is part of the journal, and the offsets of the write batches in it.
#[derive(Debug)]
pub(crate) struct LiveSegment {
    pub(crate) segment: Arc<Segment>,
    /// The number of the segment's first batch, which may not have been written yet.
    pub(crate) first_batch: u64,
    /// The offset of each batch in the segment.
    batches: Vec<u32>,
}

impl LiveSegment {
    pub(crate) fn new(segment: Arc<Segment>, first_batch: u64) -> Self {
        Self { segment, first_batch, batches: Vec::new() }
    }

    /// Records the offset of the next write batch in this segment.
    pub(crate) fn push_batch(&mut self, offset: u32) {
        // Grow the list of batch offsets by a quarter: doubling could use twice the memory needed.
        if self.batches.len() == self.batches.capacity() {
            self.batches.reserve_exact((self.batches.len() / 4).max(64));
        }
        debug_assert!(self.batches.last() < Some(&offset) && u64::from(offset) < self.segment.bytes);
        self.batches.push(offset);
    }

    /// Returns the number of the batch that is written to this segment next.
    pub(crate) fn next_batch(&self) -> u64 {
        self.first_batch + self.batches.len() as u64
    }

    /// Returns the offset of the last durable batch in this segment, or 0 if there is none.
    pub(crate) fn last_batch_at(&self) -> u64 {
        self.batches.last().map_or(0, |at| u64::from(*at))
    }

    /// Returns the segment and offset of `batch`, if it was written to this segment.
    pub(crate) fn location(&self, batch: u64) -> Option<(&Arc<Segment>, u64)> {
        let at = self.batches.get(usize::try_from(batch.checked_sub(self.first_batch)?).ok()?)?;
        Some((&self.segment, u64::from(*at)))
    }
}

/// A failure to preallocate a journal segment.
#[derive(Debug)]
pub(crate) struct SpareError {
    pub(crate) what: String,
    /// Whether the journal's writer was waiting for the segment that could not be preallocated. Such an
    /// attempt may also use the disk space that is normally kept free.
    pub(crate) urgent: bool,
}

/// All state protected by the store's single lock. The lock is held only briefly, and never during I/O.
pub(crate) struct State {
    /// Each group's state and entry locations. Boxed, so that the map's empty buckets stay small.
    pub(crate) groups: GroupMap<Box<GroupIndex>>,
    pub(crate) tombs: GroupMap<TombstoneState>,
    pub(crate) notes: BTreeMap<String, Note>,
    pub(crate) header: Option<Header>,
    pub(crate) queue: VecDeque<Pending>,
    /// Whether the writer is waiting for the rate limit of syncs. A batch that may wait need not wake it then.
    pub(crate) is_sync_limited: bool,
    /// Whether a group commit is in progress. The next one starts only after it finishes, which keeps the
    /// writes in order.
    pub(crate) committing: bool,
    /// Bytes of submitted batches that are not durable.
    pub(crate) pending_bytes: u64,
    /// The sequence number that the next submitted write batch gets.
    pub(crate) next_batch: u64,
    /// All batches up to and including this one are durable.
    pub(crate) durable: u64,
    pub(crate) segments: BTreeMap<u32, LiveSegment>,
    /// Number of segments beyond `Options::live_segments_max` that stay in the journal because much of their
    /// data is still needed, typically by a lagging follower.
    pub(crate) kept_segments: usize,
    /// Empty segments ready for writing, in id order. Their ids follow that of the newest live segment.
    pub(crate) spares: VecDeque<Arc<Segment>>,
    /// Set while the journal's writer waits for a preallocated segment of at least this size.
    pub(crate) spare_wanted: Option<u64>,
    /// The error of the last attempt to preallocate a segment, if it failed.
    pub(crate) spare_error: Option<SpareError>,
    /// The number in the name of the next new segment file.
    pub(crate) next_file: u64,
    /// Whether a segment is being preallocated. Its file is then in none of the lists here.
    pub(crate) is_making_spare: bool,
    /// Segments without live data. Their files can be recycled once no reader references them.
    pub(crate) retired: Vec<Arc<Segment>>,
    pub(crate) recent: BatchCache,
    pub(crate) garbage: Vec<ColdGarbage>,
    pub(crate) damage: DamageTracker,
    /// Set from a scrub's request to rewrite the cold tier until the attempt has ended.
    pub(crate) wants_rewrite: bool,
    pub(crate) erasure: Erasure,
    /// The outlines that the thread which preallocates segments syncs next. It does so about once a second.
    pub(crate) unsynced_outlines: Vec<NamedFile>,
    /// Whether the next group commit first writes the outline of its segment again.
    pub(crate) wants_outline: bool,
    pub(crate) failed: Option<StoreFailed>,
    pub(crate) stopping: bool,
    pub(crate) writer_gone: bool,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("groups", &self.groups.len())
            .field("next_batch", &self.next_batch)
            .finish_non_exhaustive()
    }
}

/// A condition variable for the store's lock. Notifying makes no system call if no thread is waiting.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    condvar: Condvar,
    /// Number of waiters. It changes only under the store's lock, so a thread that changes the awaited
    /// condition under the lock sees every waiter.
    waiting: AtomicUsize,
}

impl Signal {
    /// Releases the lock and waits for a notification. May wake spuriously.
    pub(crate) fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.waiting.fetch_add(1, Relaxed);
        let state = self.condvar.wait(state).unwrap_or_else(PoisonError::into_inner);
        self.waiting.fetch_sub(1, Relaxed);
        state
    }

    /// Like `wait`, with a timeout. The flag is `true` if the timeout elapsed.
    pub(crate) fn wait_for<'a>(
        &self,
        state: MutexGuard<'a, State>,
        time: Duration,
    ) -> (MutexGuard<'a, State>, bool) {
        self.waiting.fetch_add(1, Relaxed);
        let (state, waited) = self.condvar.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner);
        self.waiting.fetch_sub(1, Relaxed);
        (state, waited.timed_out())
    }

    /// Wakes all waiters. The caller must have changed the awaited condition under the lock.
    pub(crate) fn notify(&self) {
        if self.waiting.load(Relaxed) > 0 {
            self.condvar.notify_all();
        }
    }
}

/// State that the handle, the writer and the background threads share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) cold: ColdTier,
    pub(crate) marker: MarkerFile,
    /// Serializes access to the `HEADER` file.
    pub(crate) header_writes: Mutex<()>,
    pub(crate) journal: u64,
    pub(crate) outlines: Arc<Outlines>,
    pub(crate) counters: Counters,
    pub(crate) space: AtomicSpace,
    /// The free-space status of the disk that holds the state machine.
    pub(crate) state_space: SpaceReport,
    pub(crate) background: BackgroundBudget,
    pub(crate) opened: Instant,
    pub(crate) recovery_seconds: f64,
    /// The id of the newest live segment.
    pub(crate) segment: AtomicU32,
    state: Mutex<State>,
    /// Wakes the writer thread: a batch is queued, or the store is closing.
    pub(crate) work: Signal,
    /// Wakes the thread that preallocates segments, because a new one may be needed.
    pub(crate) spare_work: Signal,
    /// Wakes the checkpoint thread: a segment may be due for a checkpoint.
    pub(crate) checkpoint_work: Signal,
    /// Notified when more write batches become durable, the preallocated segments change, or the store fails.
    pub(crate) progress: Signal,
}

impl Shared {
    #[expect(clippy::too_many_arguments, reason = "called once, by recovery, with what it found")]
    pub(crate) fn new(
        options: Options,
        disk: Arc<dyn Disk>,
        cold: ColdTier,
        marker: MarkerFile,
        outlines: Arc<Outlines>,
        opened: Instant,
        recovery_seconds: f64,
        state: State,
    ) -> Self {
        Self {
            options,
            disk,
            cold,
            marker,
            header_writes: Mutex::new(()),
            journal: outlines.journal,
            outlines,
            counters: Counters::default(),
            space: AtomicSpace::default(),
            state_space: SpaceReport::default(),
            background: BackgroundBudget::default(),
            opened,
            recovery_seconds,
            segment: AtomicU32::new(state.newest_segment().segment.id),
            state: Mutex::new(state),
            work: Signal::default(),
            spare_work: Signal::default(),
            checkpoint_work: Signal::default(),
            progress: Signal::default(),
        }
    }

    /// Returns the worse of the log's and the state machine's free-space status.
    pub(crate) fn worst_space(&self) -> Space {
        self.space.get().max(self.state_space.space())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning: no caller-supplied code runs under the lock, so its panics cannot leave a partial
        // update.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts the store into the failed state, in which it rejects all writes. The first reason is kept.
    pub(crate) fn fail(&self, reason: &str) -> StoreFailed {
        let mut state = self.lock();
        let failed = state.failed.get_or_insert_with(|| StoreFailed::new(reason)).clone();
        drop(state);
        tracing::error!(reason, "the log store has failed and accepts no more writes");
        self.wake_all();
        failed
    }

    /// Records a damaged file, and wakes the checkpoint thread to repair it.
    pub(crate) fn part_damaged(&self, state: &mut State, part: Part, finding: Finding) {
        state.damage.add_part(part, finding);
        self.checkpoint_work.notify();
    }

    /// Records a failed read of an entry, unless the entry has left the log. Its file is replaced too, unless
    /// `is_file_intact`.
    pub(crate) fn entry_damaged(
        &self,
        state: &mut State,
        group: GroupId,
        index: LogIndex,
        what: &str,
        is_file_intact: bool,
    ) {
        let entry = state.groups.get(&group).and_then(|g| g.place(index).zip(g.term(index)));
        let Some((place, term)) = entry else { return };
        let (part, file) = if place.is_cold() {
            (Part::Cold, self.cold.place.name(self.cold.generation()))
        } else {
            let Some((segment, _)) = state.location(place.batch_and_offset(state.next_batch).0) else {
                return;
            };
            (Part::Segment(segment.id), segment.name.clone())
        };
        let finding = Finding { file, what: format!("entry {index} of group {group}: {what}") };
        state.damage.add_entry((group, index, term), (!is_file_intact).then_some(part), finding);
        self.checkpoint_work.notify();
    }

    /// Makes the writer run a group commit even if the store is idle.
    pub(crate) fn queue_empty_batch(&self, state: &mut State) {
        let mut bytes = Vec::new();
        codec::encode_batch_begin(&mut bytes);
        let bytes = Bytes::from(bytes);
        let number = state.number(&bytes);
        state.queue.push_back(Pending { number, bytes, entries: 0, may_wait: false, done: Box::new(|_| ()) });
        self.work.notify();
    }

    /// Records in the `marker` of a running store that the batch `durable` is durable. With outlines, the marker stays one batch
    /// behind them. That shows a later repair that they are not left from an earlier run.
    pub(crate) fn advance_reached(&self, marker: &mut Marker, durable: u64) {
        marker.reached = marker.reached.max(durable.saturating_sub(self.options.repair.into()));
    }

    pub(crate) fn wake_all(&self) {
        self.work.notify();
        self.spare_work.notify();
        self.checkpoint_work.notify();
        self.progress.notify();
    }

    pub(crate) fn micros(&self) -> u64 {
        self.opened.elapsed().as_micros() as u64
    }

    /// Returns how long the current group commit has been in flight, in microseconds, or 0 if there is none.
    pub(crate) fn round_micros(&self) -> u64 {
        match self.counters.round_began.load(Relaxed) {
            0 => 0,
            began => (self.micros() + 1).saturating_sub(began),
        }
    }
}

impl State {
    /// Validates a change from `batch` and applies it to the index. On error, this group is unchanged, but
    /// earlier changes of the batch remain applied; the caller then fails the entire store.
    pub(crate) fn apply(&mut self, batch: u64, change: &Change<'_>) -> Result<(), String> {
        let id = change.group;
        // If the group has a tombstone, mark it for the next checkpoint, even if the group was re-created.
        // sled must record that the old replica was destroyed until a checkpoint has stored the new replica's
        // state.
        let destroyed = self.tombs.get_mut(&id).map(|tomb| {
            tomb.dirty = tomb.dirty.min(batch);
            tomb.replica
        });
        let group = match (self.groups.entry(id), change.create, destroyed) {
            (Occupied(group), ..) => group.into_mut(),
            (Vacant(_), Some(replica), Some(destroyed)) if replica.number <= destroyed.number => {
                return Err(format!(
                    "group {id}: replica {replica} cannot be created, {destroyed} was destroyed before: replica numbers are never reused"
                ));
            }
            (Vacant(room), Some(replica), _) => room.insert(Box::new(GroupIndex::new(replica))),
            // Ignore a late write from a caller that does not yet know that the group was destroyed.
            (Vacant(_), None, Some(_)) => return Ok(()),
            (Vacant(_), None, None) => {
                return Err(format!("group {id} does not exist here: create it in its first write"));
            }
        };
        group.check(change).map_err(|rule| format!("group {id}: {rule}"))?;
        group.apply(change, batch, 0, &mut self.garbage);
        group.assert_consistent();
        if change.destroy {
            group.clear(id, &mut self.garbage);
            let (replica, dirty) = (group.replica, group.dirty);
            self.groups.remove(&id);
            let older = self.tombs.get(&id).map_or(CLEAN, |tomb| tomb.dirty);
            self.tombs.insert(id, TombstoneState { replica, dirty: dirty.min(older) });
        }
        Ok(())
    }

    pub(crate) fn sync_outline_soon(&mut self, file: NamedFile) {
        if !self.unsynced_outlines.iter().any(|(_, known)| Arc::ptr_eq(known, &file.1)) {
            self.unsynced_outlines.push(file);
        }
    }

    /// Returns whether newly submitted batches can still become durable.
    pub(crate) fn takes_writes(&self) -> bool {
        self.failed.is_none() && !self.writer_gone
    }

    /// Assigns the next sequence number to a batch and caches its bytes for readers.
    pub(crate) fn number(&mut self, bytes: &Bytes) -> u64 {
        let number = self.next_batch;
        self.next_batch += 1;
        // Once the store has failed or closed, a submitted batch only gets an error, so it is not cached.
        if self.takes_writes() {
            self.pending_bytes += bytes.len() as u64;
            self.recent.push(bytes.clone());
        }
        number
    }

    /// Returns the segment and offset of a batch that has been written.
    pub(crate) fn location(&self, batch: u64) -> Option<(&Arc<Segment>, u64)> {
        self.segments.values().rev().find(|live| live.first_batch <= batch)?.location(batch)
    }

    /// Implements [`LogStore::expiring`](crate::LogStore::expiring): finds the entries that a checkpoint will
    /// soon copy to sled. It looks at all but the newest `live_segments_max - 2` segments, and always skips
    /// the newest one. The caller thus learns of the entries one segment's worth of writes before a
    /// checkpoint copies them. It also looks at the segments that an erasure has outdated.
    pub(crate) fn expiring(&self, live_segments_max: usize, bytes_min: u64) -> Vec<(GroupId, LogIndex)> {
        let kept = live_segments_max.saturating_sub(2).max(1);
        let oldest = self.segments.values().next().map(|live| live.first_batch);
        let kept = self.segments.len().saturating_sub(self.outdated_segments()).clamp(1, kept);
        let end = self.segments.values().rev().nth(kept - 1).map(|live| live.first_batch);
        let batches = oldest.unwrap_or(0)..end.unwrap_or(0);
        if batches.is_empty() {
            return Vec::new();
        }
        let mut expiring = Vec::new();
        for (id, group) in &self.groups {
            let range = group.entries_of(&batches);
            if !range.is_empty() && group.encoded_bytes(&range, bytes_min) >= bytes_min {
                expiring.push((*id, range.end.prev()));
            }
        }
        expiring
    }

    /// Returns the number of segments by which the journal exceeds its limit, not counting those retained for
    /// lagging followers. An erasure makes the writer leave its segment and the spare early, which must not throttle writes.
    pub(crate) fn excess_segments(&self, options: &Options) -> usize {
        let left_early = self.outdated_segments().min(2);
        self.segments.len().saturating_sub(options.live_segments_max + self.kept_segments + left_early)
    }

    /// Returns the number of live segments that an erasure has outdated, up to the first that it has not.
    fn outdated_segments(&self) -> usize {
        self.segments.values().take_while(|live| self.erasure.outdates(&live.segment)).count()
    }

    /// Returns whether a segment file that an erasure has outdated may still be in use.
    pub(crate) fn has_outdated_files(&self) -> bool {
        let live = self.segments.values().map(|live| &live.segment);
        self.is_making_spare
            || live.chain(&self.spares).chain(&self.retired).any(|it| self.erasure.outdates(it))
    }

    /// Returns the bytes of active groups' entries in the oldest journal segment, which holds the write
    /// batches `batches`. Stops counting at `enough`. A group is active if it also has newer entries. Idle
    /// groups do not count: their entries will not be compacted soon, so a checkpoint should move them to
    /// sled.
    pub(crate) fn needed_bytes(&self, batches: &Range<u64>, enough: usize) -> usize {
        let mut bytes = 0;
        for group in self.groups.values() {
            let range = group.entries_of(batches);
            if range.end <= group.last_index() && bytes < enough {
                bytes += group.encoded_bytes(&range, (enough - bytes) as u64) as usize;
            }
        }
        bytes
    }

    /// Returns the memory used by the segments' batch offset tables, in bytes.
    pub(crate) fn batch_table_bytes(&self) -> usize {
        self.segments.values().map(|live| live.batches.capacity() * size_of::<u32>()).sum()
    }

    /// Returns the live or spare segment with this id.
    pub(crate) fn segment(&self, id: u32) -> Option<&Arc<Segment>> {
        let live = self.segments.get(&id).map(|live| &live.segment);
        live.or_else(|| self.spares.iter().find(|spare| spare.id == id))
    }

    /// Returns whether the writer should switch segments now, because its segment is damaged or outdated, and an intact
    /// spare is ready.
    pub(crate) fn leaves_segment(&self) -> bool {
        let newest = &self.newest_segment().segment;
        (self.damage.has(Part::Segment(newest.id)) || self.erasure.outdates(newest))
            && self.spares.front().is_some_and(|spare| !self.damage.has(Part::Segment(spare.id)))
    }

    /// Returns the id of the next segment to preallocate.
    pub(crate) fn next_segment(&self) -> u32 {
        let newest = self.segments.last_key_value().map_or(0, |(id, _)| *id);
        self.spares.back().map_or(newest, |spare| spare.id) + 1
    }

    pub(crate) fn newest_segment(&self) -> &LiveSegment {
        self.segments.last_key_value().expect("there is always a segment to write to").1
    }
}
