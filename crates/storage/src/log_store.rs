//! `LogStore`, the public handle for reading and writing the logs of all groups.

use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use pontoon_measure::Times;
use pontoon_platform::mpsc;
use pontoon_platform::sync::{Mutex, MutexGuard};
use pontoon_platform::thread::{self, JoinHandle};
use pontoon_raft_core::log_view::{LogReadError, LogView};
use pontoon_raft_core::types::{Entry, GroupId, LogIndex, ReplicaId, Term};

use crate::background::BackgroundBudget;
use crate::batch::{Batch, BatchSeq, GroupState, GroupWrite};
use crate::checkpoint;
use crate::codec::{self, Change, Slot};
use crate::cold;
use crate::config::Options;
use crate::disk::{Disk, RealDisk};
use crate::error::{InitializeError, NoteError, OpenError, StoreFailed};
use crate::index::{CLEAN, GroupIndex};
use crate::journal::committer::{self, Committer};
use crate::journal::spares;
use crate::journal::sync_limit::WAITING_BYTES_MAX;
use crate::metadata::header::Header;
use crate::metadata::lock::Lock;
use crate::opening::{self, Approval};
use crate::reader;
use crate::records::dry_run::DryRun;
use crate::recovery::RecoveryReport;
use crate::space::{NoSpace, Space, SpaceReport};
use crate::state::{Done, Note, Pending, Shared, State};
use crate::stats::Stats;

mod erasure;
mod raft;
mod repair;

/// Maximum size of the key of a note, a small metadata record (`LogStore::put_note`).
const NOTE_KEY_BYTES_MAX: usize = 256;
/// Maximum size of the value of a note, a small metadata record (`LogStore::put_note`). It must fit in a
/// single sled value.
const NOTE_VALUE_BYTES_MAX: usize = cold::VALUE_BYTES_MAX;
/// Maximum encoded size of a batch, which also bounds the body of a record.
const BATCH_BYTES_MAX: usize = 512 << 20;

/// A durable log for many Raft groups. Clones are handles to the same store, and dropping the last one closes
/// the store cleanly.
///
/// See the crate documentation for the durability guarantee.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    committer: Arc<Mutex<Committer>>,
    threads: Mutex<Threads>,
    /// The directory lock. `None` for a store opened with `open_on`, and after `release`.
    lock: Mutex<Option<Lock>>,
}

#[derive(Default)]
struct Threads {
    writer: Option<JoinHandle<()>>,
    others: Vec<JoinHandle<()>>,
}

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").field("disk", &self.inner.shared.disk).finish_non_exhaustive()
    }
}

/// Like [`LogStore::open`], but repairs a damaged directory only if `check` accepts the result of a dry run, which has the
/// entries of the groups in `whole`.
///
/// # Errors
/// As `LogStore::open`, or the error of `check`.
pub fn open_approved(
    dir: &Path,
    options: Options,
    whole: &[GroupId],
    check: &dyn Fn(DryRun) -> Result<(), OpenError>,
) -> Result<(LogStore, RecoveryReport), OpenError> {
    let disk = RealDisk::new(dir).map_err(OpenError::io("open directory", dir.display().to_string()))?;
    let lock = Lock::acquire(dir)?;
    LogStore::start(Arc::new(disk), options, Some(lock), Approval { whole, check })
}

impl LogStore {
    /// Opens the store in `dir` and locks the directory until the store is closed. Creates a new store if the
    /// directory is empty or missing.
    ///
    /// # Errors
    /// Fails if another process has locked the directory or its contents are inconsistent. See [`OpenError`]
    /// for the remedies.
    pub fn open(dir: &Path, options: Options) -> Result<(Self, RecoveryReport), OpenError> {
        open_approved(dir, options, Approval::ALWAYS.whole, Approval::ALWAYS.check)
    }

    /// Opens a store on any [`Disk`], without locking. For tests and simulations. If the disk is not backed
    /// by a real directory, a simple file-based cold tier replaces sled.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_on(disk: Arc<dyn Disk>, options: Options) -> Result<(Self, RecoveryReport), OpenError> {
        Self::start(disk, options, None, Approval::ALWAYS)
    }

    fn start(
        disk: Arc<dyn Disk>,
        options: Options,
        lock: Option<Lock>,
        approval: Approval<'_>,
    ) -> Result<(Self, RecoveryReport), OpenError> {
        let recovered = opening::open(&disk, options.bounded(), approval)?;
        let shared = Arc::new(recovered.shared);
        let spawn = |name: &'static str, f: Box<dyn FnOnce() + Send>| {
            let shared = Arc::clone(&shared);
            let guarded = move || {
                if catch_unwind(AssertUnwindSafe(f)).is_err() {
                    shared.fail(&format!("its thread {name} panicked"));
                }
            };
            let thread = thread::Builder::new().name(name.to_owned()).spawn(guarded);
            thread.map_err(OpenError::io("start thread", name))
        };
        let name = recovered.segment.name.clone();
        let committer =
            Committer::new(Arc::clone(&shared), recovered.segment, recovered.offset, recovered.outline)
                .map_err(OpenError::io("read", name))?;
        let committer = Arc::new(Mutex::new(committer));
        let for_writer = (Arc::clone(&shared), Arc::clone(&committer));
        let for_spares = Arc::clone(&shared);
        let for_checkpoint = Arc::clone(&shared);
        let writer = spawn("log-writer", Box::new(move || committer::run(&for_writer.0, &for_writer.1)))?;
        let others = vec![
            spawn("log-spares", Box::new(move || spares::run(&for_spares)))?,
            spawn("log-checkpoint", Box::new(move || checkpoint::run(&for_checkpoint)))?,
        ];
        let threads = Mutex::new(Threads { writer: Some(writer), others });
        let inner = Inner { shared, committer, threads, lock: Mutex::new(lock) };
        Ok((Self { inner: Arc::new(inner) }, recovered.report))
    }

    /// Queues a batch for the writer thread, without waiting for the disk. The batch's changes are readable
    /// immediately, and durable once `done` is called with `Ok`. Callbacks run on the writer thread in
    /// submission order and must not block.
    ///
    /// The queue is unbounded, so the caller must apply backpressure (see [`Stats::pending_bytes`]).
    ///
    /// A batch that violates a log invariant (an index gap, a decreasing term, a changed vote, an unknown
    /// group) is a bug in the caller. The store then fails as it does on a disk error, and the error names
    /// the invariant.
    pub fn submit(&self, batch: Batch, done: Done) -> BatchSeq {
        self.submit_batch(batch, false, done)
    }

    /// Like [`submit`](Self::submit), but while such batches cause more than 400 syncs a second, each waits up to
    /// 2.5 ms for others to share its sync. Any other batch ends the wait.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn submit_deferrable(&self, batch: Batch, done: Done) -> BatchSeq {
        self.submit_batch(batch, true, done)
    }

    fn submit_batch(&self, batch: Batch, is_deferrable: bool, done: Done) -> BatchSeq {
        let shared = &self.inner.shared;
        let encoded = Encoded::of(&batch);
        let mut state = shared.lock();
        let number = encoded.apply(&batch, &mut state);
        let may_wait = is_deferrable && state.pending_bytes < WAITING_BYTES_MAX;
        self.enqueue(state, Pending { may_wait, ..encoded.pending(number, done) });
        BatchSeq(number)
    }

    /// Blocking version of [`submit`](Self::submit): returns once the batch is durable. If no other batch is
    /// queued or in flight, the calling thread does the write itself and avoids waking the writer thread.
    /// Concurrent callers share group commits.
    ///
    /// This blocks on the disk. Do not call it from a `done` callback or on a thread that runs async tasks.
    ///
    /// # Errors
    /// Fails if the store was closed, had already failed, or fails during this write. The batch may or may
    /// not be durable.
    pub fn commit(&self, batch: Batch) -> Result<BatchSeq, StoreFailed> {
        let shared = &self.inner.shared;
        let encoded = Encoded::of(&batch);
        let mut state = shared.lock();
        let number = encoded.apply(&batch, &mut state);
        let is_alone = state.queue.is_empty() && !state.committing && !state.stopping;
        if is_alone {
            state.committing = true;
            drop(state);
            committer::commit(&self.inner.committer, &[encoded.pending(number, Box::new(|_| ()))])?;
        } else {
            let (sender, receiver) = mpsc::channel();
            let done = Box::new(move |outcome| {
                let _ = sender.send(outcome); // the receiver waits below
            });
            self.enqueue(state, encoded.pending(number, done));
            receiver.recv().unwrap_or_else(|_| Err(closed_error()))?;
        }
        Ok(BatchSeq(number))
    }

    /// Queues a batch for the writer thread, or fails it immediately if that thread has exited.
    fn enqueue(&self, mut state: MutexGuard<'_, State>, pending: Pending) {
        if state.writer_gone {
            // Callbacks must run in submission order. Calling this one here keeps that order, because the
            // writer thread called all earlier ones before it exited.
            drop(state);
            (pending.done)(Err(closed_error()));
        } else {
            let wakes_writer = !(pending.may_wait && state.is_sync_limited);
            state.queue.push_back(pending);
            drop(state);
            if wakes_writer {
                self.inner.shared.work.notify();
            }
        }
    }

    /// Reads the entries of `range` in order, stopping before their total `size_bytes` exceeds `bytes_max`.
    /// Returns at least one entry if the range is not empty. Never waits for the writer.
    ///
    /// Payloads are slices of a shared buffer, which can be as large as a batch or a 1 MiB disk read. Copy a
    /// small payload before keeping it for long, or it pins the entire buffer.
    ///
    /// # Errors
    /// Fails if an entry of the range is not in the log or cannot be read. The latter is recorded as
    /// [damage](Self::damage).
    pub fn entries(
        &self,
        group: GroupId,
        range: Range<LogIndex>,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, LogReadError> {
        reader::entries(&self.inner.shared, group, range, bytes_max)
    }

    /// Like `entries`, but never reads from disk. Returns `None` if any of the entries is not cached.
    ///
    /// # Errors
    /// Fails if an entry of the range is not in the log or is corrupt.
    pub fn cached_entries(
        &self,
        group: GroupId,
        range: Range<LogIndex>,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, LogReadError> {
        reader::cached_entries(&self.inner.shared, group, range, bytes_max)
    }

    /// Returns the exclusive end of the longest prefix of `range` that is in the log and holds at most
    /// `bytes_max`. The prefix includes at least one entry if there is one. Uses only the in-memory index.
    pub fn extent(&self, group: GroupId, range: Range<LogIndex>, bytes_max: u64) -> LogIndex {
        self.inner.shared.lock().groups.get(&group).map_or(range.start, |g| g.extent(&range, bytes_max))
    }

    /// Returns the total [`Entry::size_bytes`] of the entries in `range`. Uses only the in-memory index.
    pub fn size_bytes(&self, group: GroupId, range: Range<LogIndex>) -> u64 {
        self.inner.shared.lock().groups.get(&group).map_or(0, |g| g.size_bytes(&range))
    }

    /// Returns the term of the entry at `index`. Also works for the index of the snapshot that the log starts
    /// after.
    pub fn term(&self, group: GroupId, index: LogIndex) -> Option<Term> {
        self.inner.shared.lock().groups.get(&group)?.term(index)
    }

    /// Returns the state of a group, including submitted changes that are not yet durable.
    pub fn group(&self, group: GroupId) -> Option<GroupState> {
        Some(self.inner.shared.lock().groups.get(&group)?.state())
    }

    /// Returns the id of the group's local replica. Much cheaper than reading the group's full
    /// [state](Self::group).
    pub fn replica(&self, group: GroupId) -> Option<ReplicaId> {
        Some(self.inner.shared.lock().groups.get(&group)?.replica)
    }

    /// Returns the id of the journal segment being written. It increases with each segment rollover.
    pub fn segment(&self) -> u32 {
        self.inner.shared.segment.load(Relaxed)
    }

    /// Returns the groups that have at least `bytes_min` of entries in the oldest journal segments, each with
    /// the index of its last such entry.
    ///
    /// A checkpoint will soon copy these entries to sled, at many times the cost of the original write. The
    /// caller can avoid that by compacting each log up to the returned index. This scans all groups, so call
    /// it only when [`segment`](Self::segment) has changed.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn expiring(&self, bytes_min: u64) -> Vec<(GroupId, LogIndex)> {
        let shared = &self.inner.shared;
        shared.lock().expiring(shared.options.live_segments_max, bytes_min)
    }

    /// Returns the ids of all existing groups, sorted.
    pub fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.inner.shared.lock().groups.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Returns the most recently destroyed local replica of `group`, unless the group has been re-created.
    pub fn tombstone(&self, group: GroupId) -> Option<ReplicaId> {
        let state = self.inner.shared.lock();
        if state.groups.contains_key(&group) {
            return None;
        }
        Some(state.tombs.get(&group)?.replica)
    }

    /// Returns whether `group` was destroyed on this store and has not been re-created.
    pub fn is_tombstoned(&self, group: GroupId) -> bool {
        self.tombstone(group).is_some()
    }

    /// Returns the identity of the store that owns the data, or `None` before [`initialize`](Self::initialize).
    pub fn header(&self) -> Option<Header> {
        self.inner.shared.lock().header.clone()
    }

    /// Durably records the store's identity. Replaces the name and the addresses of an existing header.
    ///
    /// # Errors
    /// The directory belongs to another cluster or store, or cannot be written.
    pub fn initialize(&self, header: Header) -> Result<(), InitializeError> {
        let _one_at_a_time = self.inner.shared.header_writes.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = &self.inner.shared;
        let present = {
            let state = shared.lock();
            if let Some(failed) = &state.failed {
                return Err(failed.clone().into());
            }
            state.header.clone()
        };
        header.check(present.as_ref())?;
        if present.as_ref() != Some(&header) {
            header.write(&*shared.disk, shared.options.repair)?;
            shared.lock().header = Some(header);
        }
        Ok(())
    }

    /// Durably stores a *note*: a small metadata value under `key`. Blocks on the disk, so do not call it
    /// from a `done` callback.
    ///
    /// # Errors
    /// Fails if the key or the value is too long, or if the store has failed.
    pub fn put_note(&self, key: &str, value: &[u8]) -> Result<(), NoteError> {
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |outcome| {
            let _ = sender.send(outcome); // the receiver waits below
        });
        self.submit_note(key, value, done)?;
        receiver.recv().unwrap_or_else(|_| Err(closed_error()))?;
        Ok(())
    }

    /// Queues a note like [`put_note`](Self::put_note), without waiting for the disk. It is durable before any later
    /// batch is.
    ///
    /// # Errors
    /// As `put_note`.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn submit_note(&self, key: &str, value: &[u8], done: Done) -> Result<(), NoteError> {
        if key.len() > NOTE_KEY_BYTES_MAX || value.len() > NOTE_VALUE_BYTES_MAX {
            return Err(NoteError::TooLong {
                key: key.len(),
                value: value.len(),
                key_max: NOTE_KEY_BYTES_MAX,
                value_max: NOTE_VALUE_BYTES_MAX,
            });
        }
        let mut bytes = Vec::with_capacity(16 + key.len() + value.len());
        codec::encode_batch_begin(&mut bytes);
        codec::encode_note(&mut bytes, key, value);
        let bytes = Bytes::from(bytes);
        let shared = &self.inner.shared;
        {
            let mut state = shared.lock();
            if let Some(failed) = &state.failed {
                return Err(failed.clone().into());
            }
            if state.writer_gone {
                return Err(closed_error().into());
            }
            let number = state.number(&bytes);
            let note =
                state.notes.entry(key.to_owned()).or_insert(Note { value: Bytes::new(), dirty: CLEAN });
            note.value = Bytes::copy_from_slice(value);
            note.dirty = note.dirty.min(number);
            self.enqueue(state, Pending { number, bytes, entries: 0, may_wait: false, done });
        }
        Ok(())
    }

    /// Returns the sequence number of the last durable write batch. The number keeps increasing across
    /// restarts; right after opening, it is that of the last batch recovered from disk.
    pub fn durable_batch(&self) -> BatchSeq {
        BatchSeq(self.inner.shared.lock().durable)
    }

    /// Returns the value that `put_note` stored under `key`.
    pub fn note(&self, key: &str) -> Option<Bytes> {
        Some(self.inner.shared.lock().notes.get(key)?.value.clone())
    }

    /// Durably clears [`RecoveryReport::doubt`], the flag that recovery sets if the log may have lost
    /// acknowledged writes at its end. Call this once every local replica has caught up with a leader that
    /// was elected without that replica's vote.
    ///
    /// # Errors
    /// Fails if the `MARKER` file cannot be written, which also fails the store.
    pub fn settle_doubt(&self) -> Result<(), StoreFailed> {
        let shared = &self.inner.shared;
        shared
            .marker
            .update(&*shared.disk, |marker| marker.doubt = false)
            .map_err(|e| shared.fail(&format!("writing MARKER failed: {e}")))
    }

    /// Returns whether the log tail may have been lost: recovery found a torn or corrupt last record, in this
    /// or an earlier run, and `settle_doubt` has not been called since.
    pub fn in_doubt(&self) -> bool {
        self.inner.shared.marker.get().doubt
    }

    /// Returns the store's counters and current status.
    pub fn stats(&self) -> Stats {
        let shared = &self.inner.shared;
        let mut stats = Stats { recovery_seconds: shared.recovery_seconds, ..Stats::default() };
        shared.counters.fill(&mut stats);
        stats.sync_pending_micros = shared.round_micros();
        let state = shared.lock();
        stats.pending_bytes = state.pending_bytes;
        stats.cached_bytes = state.recent.bytes();
        stats.groups = state.groups.len() as u64;
        stats.live_segments = state.segments.len() as u64;
        stats.spare_segments = state.spares.len() as u64;
        stats.space_low = self.space() != Space::Enough;
        stats.failed = state.failed.as_ref().map(|failed| failed.reason.to_string());
        stats
    }

    /// Returns the latency distribution of group commits (write plus sync) since the store was opened.
    pub fn sync_times(&self) -> Times {
        self.inner.shared.counters.sync_times.times()
    }

    /// Bytes that have to stay free on the log's file system ([`Options::space_reserve_bytes`]).
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn space_reserve_bytes(&self) -> u64 {
        self.inner.shared.options.space_reserve_bytes
    }

    /// Returns the index's memory usage in bytes: group states, entry locations and batch offsets. Excludes
    /// cached batches; see [`Stats::cached_bytes`]. This scans all groups, so use it for reports and do not
    /// poll it every second.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn index_bytes(&self) -> u64 {
        let state = self.inner.shared.lock();
        let table = state.groups.capacity() * (size_of::<(GroupId, Box<GroupIndex>)>() + 1) * 8 / 7;
        let groups = state.groups.values().map(|g| size_of::<GroupIndex>() + g.heap_bytes()).sum::<usize>();
        (table + groups + state.batch_table_bytes()) as u64
    }

    /// Returns the free-space status, which is refreshed about once a second. Lock-free.
    pub fn space(&self) -> Space {
        self.inner.shared.worst_space()
    }

    /// Returns a handle through which a state machine reports the free space on its own disk, so that
    /// [`space`](Self::space) includes it.
    pub fn space_report(&self) -> SpaceReport {
        self.inner.shared.state_space.clone()
    }

    /// Returns the budget that all background work of the store shares.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn background(&self) -> &BackgroundBudget {
        &self.inner.shared.background
    }

    /// Returns the error with which to reject writes if disk space is low ([`space`](Self::space)), or
    /// `None`.
    pub fn no_space(&self) -> Option<NoSpace> {
        let shared = &self.inner.shared;
        let reserve_mib = shared.options.space_reserve_bytes >> 20;
        let own =
            (shared.space.get() != Space::Enough).then(|| NoSpace { dir: shared.disk.place(), reserve_mib });
        own.or_else(|| shared.state_space.no_space())
    }

    /// Returns the fatal error, if the store has failed.
    pub fn failed(&self) -> Option<StoreFailed> {
        self.inner.shared.lock().failed.clone()
    }

    /// Returns how long the current group commit has been in flight, in microseconds, or 0 if there is none. A longer stall
    /// of a state machine's disk, reported through [`space_report`](Self::space_report), takes its place. Lock-free.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn sync_pending_micros(&self) -> u64 {
        let shared = &self.inner.shared;
        shared.round_micros().max(shared.state_space.stall_micros())
    }

    /// Returns the duration of a recent sync in microseconds if the disk is persistently slow, or else 0. It is slow while six
    /// of its last eight syncs took 200 ms or more. Lock-free.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn slow_sync_micros(&self) -> u64 {
        let shared = &self.inner.shared;
        shared.counters.slow_syncs.micros(|| shared.micros())
    }

    /// Returns a view of one group's log for `raft-core`.
    pub fn reader(&self, group: GroupId) -> GroupLog {
        GroupLog { store: self.clone(), group, is_outline: false }
    }

    /// Writes all queued batches and closes the store. Later submissions through other handles fail.
    pub fn close(self) {
        self.inner.close();
    }

    /// Like [`close`](Self::close), and unlocks the directory although other handles remain. Their reads may then fail. No
    /// other thread may be closing the store.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn release(self) {
        self.inner.close();
        self.inner.shared.cold.close();
        self.inner.lock.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}

/// Returns the duration of the log's last completed sync, in microseconds. Lock-free.
#[must_use]
pub fn last_sync_micros(log: &LogStore) -> u64 {
    log.inner.shared.counters.slow_syncs.last_micros()
}

thread_local! {
    /// Per-thread buffer for encoding write batches.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}
/// Maximum capacity of the encoding buffer `SCRATCH` that a thread retains. Typical write batches are
/// smaller.
const SCRATCH_BYTES_MAX: usize = 256 << 10;

/// An encoded batch. Encoding happens before the store's lock is taken.
struct Encoded {
    bytes: Bytes,
    /// The positions of the entries in `bytes`.
    slots: Vec<Slot>,
    /// An invariant violation that can be detected from the batch alone, if any.
    broken: Option<String>,
}

impl Encoded {
    fn of(batch: &Batch) -> Self {
        let mut slots = Vec::with_capacity(batch.groups.len());
        let mut broken = None;
        let mut encode = |out: &mut Vec<u8>| {
            codec::encode_batch_begin(out);
            for write in &batch.groups {
                if broken.is_none() {
                    broken = gap_within(write);
                }
                codec::encode_group(out, &mut slots, write);
            }
        };
        // The result stays cached for readers, so it should have little spare capacity.
        let bytes = if let Some(capacity) = close_size_bound(batch) {
            let mut out = Vec::with_capacity(capacity);
            encode(&mut out);
            out.into()
        } else {
            // Many small fields are encoded much faster into recently used memory than into a fresh allocation.
            SCRATCH.with_borrow_mut(|scratch| {
                scratch.clear();
                encode(scratch);
                let bytes = Bytes::copy_from_slice(scratch);
                scratch.shrink_to(SCRATCH_BYTES_MAX);
                bytes
            })
        };
        if bytes.len() > BATCH_BYTES_MAX {
            broken = Some(format!("it has {} bytes", bytes.len()));
        }
        Self { bytes, slots, broken }
    }

    /// Assigns the batch its sequence number and, if the store accepts writes, applies it to the index. An
    /// invariant violation fails the store.
    fn apply(&self, batch: &Batch, state: &mut State) -> u64 {
        let number = state.number(&self.bytes);
        if !state.takes_writes() {
            return number;
        }
        let mut broken = self.broken.clone();
        let mut rest = self.slots.as_slice();
        for write in &batch.groups {
            let (own, others) = rest.split_at(write.entries.len());
            rest = others;
            if broken.is_none() {
                broken = state.apply(number, &Change::of(write, own)).err();
            }
        }
        if let Some(rule) = &broken {
            let reason = format!("batch {number} violates a log invariant: {rule}");
            tracing::error!(reason, "the log store has failed and accepts no more writes");
            state.failed.get_or_insert_with(|| StoreFailed::new(reason));
        }
        number
    }

    fn pending(self, number: u64, done: Done) -> Pending {
        Pending { number, bytes: self.bytes, entries: self.slots.len() as u64, may_wait: false, done }
    }
}

/// Returns a bound of the encoded size of a batch of large entries, which exceeds that size by less than a sixteenth. Returns `None`
/// for any other batch.
fn close_size_bound(batch: &Batch) -> Option<usize> {
    /// More than an entry or a group's other fields take, apart from configurations.
    const FIELDS_BYTES: usize = 128;
    let (mut entry_bytes, mut field_bytes) = (0, 0);
    for write in &batch.groups {
        if write.snapshot.is_some() || write.compact.is_some() {
            return None;
        }
        entry_bytes += write.entries.iter().map(|entry| entry.size_bytes() as usize).sum::<usize>();
        field_bytes += FIELDS_BYTES * (1 + write.entries.len());
    }
    (entry_bytes > 32 * field_bytes).then_some(entry_bytes + field_bytes)
}

/// Returns an error message if the write's entries are not contiguous. The index checks only the first
/// entry's index.
fn gap_within(write: &GroupWrite) -> Option<String> {
    let pair = write.entries.windows(2).find(|pair| pair[1].index != pair[0].index.next())?;
    let [before, after] = [pair[0].index, pair[1].index];
    Some(format!("group {}: entry {after} follows entry {before}", write.group))
}

fn closed_error() -> StoreFailed {
    StoreFailed::new("it was closed")
}

impl Inner {
    fn close(&self) {
        let mut threads = std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        let Some(writer) = threads.writer.take() else { return };
        self.shared.lock().stopping = true;
        self.shared.wake_all();
        // If a `done` callback drops the last handle, this runs on the writer thread, which cannot join
        // itself. The journal is consistent even without a clean shutdown.
        if thread::is_current(&writer) {
            return;
        }
        let mut orderly = writer.join().is_ok();
        for thread in threads.others {
            orderly &= thread.join().is_ok();
        }
        let (failed, durable) = {
            let state = self.shared.lock();
            debug_assert!(
                !state.writer_gone || state.queue.is_empty(),
                "every submitted batch gets its callback"
            );
            (state.failed.is_some(), state.durable)
        };
        if orderly && !failed {
            let clean = self.shared.marker.update(&*self.shared.disk, |marker| {
                marker.reached = durable;
                marker.clean = true;
            });
            if let Err(e) = clean {
                tracing::warn!(error = %e, "cannot record the clean shutdown of the log store");
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

/// One group's log, as the `LogView` that `raft-core` reads from.
#[derive(Clone, Debug)]
pub struct GroupLog {
    store: LogStore,
    group: GroupId,
    /// See [`LogStore::outline_reader`].
    is_outline: bool,
}

impl LogView for GroupLog {
    fn entries(&self, range: Range<LogIndex>, bytes_max: u64) -> Result<Vec<Entry>, LogReadError> {
        let read = if self.is_outline { reader::outline } else { reader::entries };
        read(&self.store.inner.shared, self.group, range, bytes_max)
    }

    fn extent(&self, range: Range<LogIndex>, bytes_max: u64) -> LogIndex {
        self.store.extent(self.group, range, bytes_max)
    }
}
