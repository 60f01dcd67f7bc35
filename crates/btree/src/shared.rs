//! The state that callers of the database share with its worker thread.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use pontoon_platform::internal::disk::SpaceReport;
use pontoon_platform::internal::sharing::background::BackgroundBudget;
use pontoon_platform::sync::{Condvar, Mutex, MutexGuard};
use pontoon_platform::time::Instant;

use super::batch::Batch;
use super::checkpoint::Released;
use super::draft::Draft;
use super::health::Health;
use super::no_wait::if_certainly_in_memory;
use super::owners::Owners;
use super::page::Address;
use super::snapshot::{Snapshot, State};
use super::space::DiskUsage;
use super::steps::StepBudget;
use super::table::Table;
use super::write_buffer::WriteBuffer;
use crate::error::{ErasureError, StoreError};

/// A commit that waits for a checkpoint checks at this interval whether the database has failed.
const FAILURE_POLL: Duration = Duration::from_millis(100);

/// The disk counts as stalled once commits have waited this long for a checkpoint that writes nothing. A busy disk can take a
/// second to sync a segment.
const STALL_DELAY: Duration = Duration::from_secs(2);

pub(super) type Callback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// The arguments of [`Database::erase`](super::database::Database::erase).
pub(super) struct ErasureRequest {
    pub(super) owners: Arc<Owners>,
    pub(super) urgent_at: Instant,
    pub(super) done: Box<dyn FnOnce(Result<(), ErasureError>) + Send>,
}

/// Requests to the database's worker thread, which writes checkpoints and cleans segment files.
#[derive(Default)]
pub(super) struct Requests {
    /// Callbacks that wait for a checkpoint, each with the commit that must be durable.
    pub(super) syncs: Vec<(u64, Callback)>,
    /// Whether a thread is blocked until a checkpoint completes and runs one of the callbacks in `syncs`.
    pub(super) is_urgent: bool,
    pub(super) reclaims: Vec<Callback>,
    pub(super) erasures: VecDeque<ErasureRequest>,
    /// The bytes of garbage that the cleaner should return to the file system, although the total is within its bound.
    pub(super) reclaim_bytes: u64,
    pub(super) space_report: Option<SpaceReport>,
    /// While commits wait for a checkpoint: the total of bytes written to segments, and the time since which it is unchanged.
    last_progress: Option<(u64, Instant)>,
    pub(super) stop: bool,
}

impl Requests {
    /// Reports a stalled checkpoint to the log store, so that this store gives up its leaderships. `written_bytes` is `None`
    /// when a commit stops waiting.
    fn report_stall(&mut self, written_bytes: Option<u64>) {
        if self.last_progress.map(|(bytes, _)| bytes) != written_bytes {
            self.last_progress = written_bytes.map(|bytes| (bytes, Instant::now()));
        }
        if let Some(report) = &self.space_report {
            let waited = self.last_progress.map_or(Duration::ZERO, |(_, since)| since.elapsed());
            report.set_stall(waited.saturating_sub(STALL_DELAY));
        }
    }
}

pub(super) struct Shared {
    pub(super) dir: PathBuf,
    pub(super) write_buffer: WriteBuffer,
    pub(super) health: Health,
    /// Held while damaged pages are isolated.
    pub(super) isolating: Mutex<()>,
    latest: RwLock<Arc<State>>,
    /// The database's write lock. It guards the list of on-disk pages that have become garbage since the last
    /// checkpoint began.
    released: Mutex<Released>,
    requests: Mutex<Requests>,
    /// The number of the latest commit that a checkpoint has made durable. It changes only while `requests` is locked.
    pub(super) durable: AtomicU64,
    /// Signalled before and after each attempt at a checkpoint. Used with the mutex `requests`.
    pub(super) checkpointed: Condvar,
    /// Whether the checkpoint thread is parked for a long time, so that the next commit has to wake it.
    pub(super) is_worker_idle: AtomicBool,
    /// The last checkpoint failed because the disk is full.
    pub(super) is_out_of_space: AtomicBool,
    /// Whether the free space is below the reserve.
    pub(super) is_low_on_space: AtomicBool,
    pub(super) steps: StepBudget,
    /// The store's background budget, and the one that a database without a store uses.
    pub(super) store_background: OnceLock<BackgroundBudget>,
    own_background: BackgroundBudget,
    /// See [`Database::obsolete_bytes`](super::database::Database::obsolete_bytes).
    pub(super) obsolete_bytes: Arc<AtomicU64>,
    /// The disk usage as of the last checkpoint. Its `read_bytes` and `written_bytes` are not filled in.
    pub(super) usage: Mutex<DiskUsage>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(super) fn new(dir: &Path, state: State, write_buffer: WriteBuffer) -> Self {
        Self {
            dir: dir.to_owned(),
            health: Health::default(),
            isolating: Mutex::default(),
            latest: RwLock::new(Arc::new(state)),
            released: Mutex::default(),
            requests: Mutex::default(),
            durable: AtomicU64::default(),
            checkpointed: Condvar::default(),
            is_worker_idle: AtomicBool::default(),
            is_out_of_space: AtomicBool::default(),
            is_low_on_space: AtomicBool::default(),
            steps: StepBudget::new(write_buffer.base_bytes),
            write_buffer,
            store_background: OnceLock::new(),
            own_background: BackgroundBudget::default(),
            obsolete_bytes: Arc::default(),
            usage: Mutex::default(),
        }
    }

    pub(super) fn background(&self) -> &BackgroundBudget {
        self.store_background.get().unwrap_or(&self.own_background)
    }

    pub(super) fn latest(&self) -> Arc<State> {
        Arc::clone(&self.latest.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn write_lock(&self) -> MutexGuard<'_, Released> {
        lock(&self.released)
    }

    pub(super) fn requests(&self) -> MutexGuard<'_, Requests> {
        lock(&self.requests)
    }

    /// Makes a new database state visible to readers, and releases the write lock. The old state is freed
    /// after that.
    pub(super) fn publish(&self, state: State, write_lock: MutexGuard<'_, Released>) {
        let state = Arc::new(state);
        let old = std::mem::replace(&mut *self.latest.write().unwrap_or_else(PoisonError::into_inner), state);
        debug_assert!(old.commit <= self.latest().commit, "a commit was lost");
        drop((write_lock, old));
    }

    /// Commits a batch. Returns the number of the commit, and whether the worker has to be woken.
    pub(super) fn apply(&self, batch: &Batch) -> Result<(u64, bool), StoreError> {
        let mut draft = Draft::new(self.latest(), batch)?;
        self.commit_draft(self.write_lock(), &mut draft)
    }

    /// Commits a batch if `holds` is true of the latest state. Returns whether it was.
    pub(super) fn apply_if(
        &self,
        batch: &Batch,
        holds: impl Fn(&Snapshot) -> bool,
    ) -> Result<bool, StoreError> {
        let write_lock = self.write_lock();
        if !holds(&Snapshot(self.latest())) {
            return Ok(false);
        }
        self.commit_draft(write_lock, &mut Draft::new(self.latest(), batch)?).map(|_| true)
    }

    /// Like [`apply`](Self::apply). Returns `None` if that would wait or fail, or if the write buffers are full.
    pub(super) fn try_apply(&self, batch: &Batch) -> Option<(u64, bool)> {
        // A draft evicts the pages that it changes from the cache, so none is made while the lock is held. The holder may be a
        // long removal.
        if self.are_write_buffers_full() || self.released.try_lock().is_err() {
            return None;
        }
        // A read that misses fails the batch, so nothing has been committed if the result is `None`.
        if_certainly_in_memory(|| {
            let mut draft = Draft::new(self.latest(), batch).ok()?;
            self.commit_draft(self.released.try_lock().ok()?, &mut draft).ok()
        })?
    }

    fn commit_draft(
        &self,
        write_lock: MutexGuard<'_, Released>,
        draft: &mut Draft<'_>,
    ) -> Result<(u64, bool), StoreError> {
        let (commit, dirty) = self.change_locked(write_lock, |state, released| {
            draft.merge_into(state, released)?;
            Ok((state.commit, state.dirty_bytes()))
        })?;
        let is_due = self.write_buffer.is_checkpoint_due(dirty);
        Ok((commit, is_due || self.is_worker_idle.load(Ordering::SeqCst)))
    }

    /// Runs `change` on a copy of the latest state, and commits the copy unless `change` fails. `change` lists the stored
    /// pages that it drops.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut State, &mut Vec<Address>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.change_locked(self.write_lock(), change)
    }

    fn change_locked<T>(
        &self,
        mut write_lock: MutexGuard<'_, Released>,
        change: impl FnOnce(&mut State, &mut Vec<Address>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if self.health.has_failed() {
            return Err(StoreError::stopped());
        }
        let mut state = State::clone(&self.latest());
        let mut released = Vec::new();
        state.commit += 1;
        let changed = change(&mut state, &mut released)?;
        if state.holes.0.iter().any(|hole| hole.ranges.is_empty()) {
            write_lock.needs_recount |= Arc::make_mut(&mut state.holes).drop_empty(&mut released);
        }
        debug_assert_eq!(
            released.iter().map(|it| (it.segment, it.offset)).collect::<BTreeSet<_>>().len(),
            released.len(),
            "a page is released twice"
        );
        for address in released {
            write_lock.add(address.segment, address.len.into());
        }
        self.publish(state, write_lock);
        Ok(changed)
    }

    pub(super) fn wait_for_write_buffer(&self) {
        self.wait_while(|| self.are_write_buffers_full());
    }

    fn are_write_buffers_full(&self) -> bool {
        self.write_buffer.is_full(self.latest().dirty_bytes())
    }

    /// Lets bulk work dirty more pages.
    pub(super) fn renew_steps(&self) {
        // Hold the mutex of the condition variable, so that a step that is about to wait misses no signal.
        let _requests = self.requests();
        self.steps.renew();
        self.checkpointed.notify_all();
    }

    /// Waits for checkpoints while `is_over_limit` holds, unless no checkpoint can succeed.
    pub(super) fn wait_while(&self, is_over_limit: impl Fn() -> bool) {
        let must_wait =
            || is_over_limit() && !self.is_out_of_space.load(Ordering::Acquire) && !self.health.has_failed();
        if must_wait() {
            let mut requests = self.requests();
            while must_wait() {
                requests.report_stall(Some(self.latest().segments.written_bytes.load(Ordering::Relaxed)));
                let waited = self.checkpointed.wait_timeout(requests, FAILURE_POLL);
                requests = waited.unwrap_or_else(PoisonError::into_inner).0;
            }
            requests.report_stall(None);
        }
    }

    pub(super) fn is_durable(&self, commit: u64) -> bool {
        commit <= self.durable.load(Ordering::Acquire)
    }

    pub(super) fn when_durable(&self, commit: u64, is_urgent: bool, done: Callback) {
        let mut requests = self.requests();
        if self.is_durable(commit) {
            done(Ok(()));
        } else {
            requests.syncs.push((commit, done));
            requests.is_urgent |= is_urgent;
        }
    }

    /// Estimates the bytes that the obsolete records take in segment files.
    pub(super) fn obsolete_stored_bytes(&self) -> u64 {
        let values = self.latest().roots[Table::History as usize].totals;
        let obsolete = self.obsolete_bytes.load(Ordering::Relaxed).min(values.bytes);
        (u128::from(obsolete) * u128::from(values.stored) / u128::from(values.bytes.max(1))) as u64
    }

    pub(super) fn disk_usage(&self) -> DiskUsage {
        let (mut usage, latest) = (*lock(&self.usage), self.latest());
        let values = latest.roots[Table::History as usize].totals;
        usage.logical_bytes = values.bytes.saturating_sub(self.obsolete_bytes.load(Ordering::Relaxed));
        let obsolete = self.obsolete_stored_bytes().min(usage.live_bytes);
        usage.live_bytes -= obsolete;
        usage.reclaimable_bytes += obsolete;
        usage.read_bytes = latest.segments.read_bytes.load(Ordering::Relaxed);
        usage.written_bytes = latest.segments.written_bytes.load(Ordering::Relaxed);
        usage
    }
}
