//! The thread that writes checkpoints, cleans segments and deletes them, and runs erasures.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pontoon_platform::internal::disk::Space;
use pontoon_platform::internal::sharing::background::Priority;
use pontoon_platform::time::Instant;
use pontoon_platform::{fs, thread};

use super::checkpoint::Checkpoint;
use super::cleaner::{self, Pass};
use super::erasure::{Erasure, Files, KnownOwners};
use super::manifest;
use super::segments::{Pin, Pins, Usage};
use super::shared::{Callback, Shared, lock};
use super::space::FreeSpace;
use super::table::Table;
use crate::directory::sync;
use crate::error::StoreError;

/// A commit is checkpointed after this time at the latest. It bounds the replay after a crash.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(5);

/// A checkpoint also starts when there has been no commit for this long, so that an idle store has nothing to replay.
const IDLE_CHECKPOINT_DELAY: Duration = Duration::from_millis(400);

/// Groups request a checkpoint before they compact their Raft log. Such checkpoints are at least this far
/// apart, so that one serves many groups.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);

/// A checkpoint starts when this many bytes of on-disk pages have become garbage, because their space is
/// returned only after a checkpoint.
const RELEASED_BYTES_MAX: u64 = 64 << 20;

/// The least cost of a cleaning step in the background budget. Reading cached pages is quick, but the next checkpoint writes them.
const CLEANING_COST_MIN: Duration = Duration::from_micros(700);

/// One segment cleaning pass may copy a sixteenth of the live bytes, or this many bytes if that is more.
const PASS_BYTES_MIN: u64 = 32 << 20;

/// The maximum time that a full cleaning (`Defragment`) waits for read snapshots to release the emptied
/// segment files, before it reports completion.
const PINNED_WAIT_MAX: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_POLL: Duration = Duration::from_millis(100);
const IDLE_POLL: Duration = Duration::from_secs(5);

/// A full cleaning in progress, as `Defragment` requests: it rewrites every segment that is at least a
/// sixteenth garbage.
struct Thorough {
    callbacks: Vec<Callback>,
    began: Instant,
    /// The segment files that this full cleaning may still rewrite. `None` until its first checkpoint.
    candidates: Option<BTreeSet<u64>>,
    /// The time at which this full cleaning had no segment files left to rewrite.
    cleaned: Option<Instant>,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    /// The size and live bytes of each segment, as of the last checkpoint.
    segments: BTreeMap<u64, Usage>,
    /// The segments that are known to be [full](cleaner::is_full). The files do not record that, so small segments may be
    /// merged once more after a restart.
    full: BTreeSet<u64>,
    /// Segments that the last checkpoint no longer needs but that a snapshot may still read, with their
    /// lengths.
    retired: Vec<(u64, u64, Arc<Pin>)>,
    space: FreeSpace,
    last_checkpoint: Instant,
    /// The time at which the checkpoint thread first saw a commit that is not durable yet.
    changed: Option<Instant>,
    /// The number of the latest commit, and the time at which the checkpoint thread first saw it.
    latest: (u64, Instant),
    /// Whether segment cleaning needs a checkpoint to continue.
    wants_checkpoint: bool,
    /// Whether the segments' usage has changed since segments were last picked for cleaning.
    may_plan: bool,
    pass: Option<Pass>,
    thorough: Option<Thorough>,
    next_thorough: Instant,
    /// The requested bytes of garbage (`Requests::reclaim_bytes`) for which no segments have been picked yet.
    reclaim_bytes: u64,
    erasure: Option<Erasure>,
    known_owners: KnownOwners,
}

impl Worker {
    pub(super) fn new(shared: Arc<Shared>, segments: BTreeMap<u64, Usage>) -> Self {
        let now = Instant::now();
        let mut worker = Self {
            space: FreeSpace::new(&shared.dir, shared.write_buffer.base_bytes),
            shared,
            segments,
            full: BTreeSet::new(),
            retired: Vec::new(),
            last_checkpoint: now,
            changed: None,
            latest: (0, now),
            wants_checkpoint: false,
            may_plan: true,
            pass: None,
            thorough: None,
            next_thorough: now,
            reclaim_bytes: 0,
            erasure: None,
            known_owners: KnownOwners::new(),
        };
        worker.measure();
        worker
    }

    pub(super) fn run(mut self) {
        thread::lower_priority(pontoon_platform::nice::URGENT);
        while !self.shared.requests().stop {
            let pause = self.guarded(Self::step).unwrap_or(IDLE_POLL);
            thread::park_timeout(pause);
        }
        self.guarded(|worker| {
            if worker.has_changes() {
                worker.checkpoint()?;
            }
            worker.delete_retired();
            Ok(())
        });
    }

    /// Runs `work`, unless the database has failed. An error or a panic in `work` fails the database.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> io::Result<T>) -> Option<T> {
        if !self.shared.health.has_failed() {
            match catch_unwind(AssertUnwindSafe(|| work(self))) {
                Ok(Ok(done)) => return Some(done),
                Ok(Err(error)) => {
                    self.shared.health.fail(&format!("cannot write {}: {error}", self.shared.dir.display()));
                }
                Err(_) => self.shared.health.fail("its thread kv-checkpoint panicked"),
            }
        }
        self.reject_waiters(StoreError::stopped);
        None
    }

    fn reject_waiters(&mut self, error: impl Fn() -> StoreError) {
        let mut requests = self.shared.requests();
        requests.is_urgent = false;
        let syncs = std::mem::take(&mut requests.syncs).into_iter().map(|(_, done)| done);
        let thorough = self.thorough.take().into_iter().flat_map(|thorough| thorough.callbacks);
        syncs.chain(requests.reclaims.drain(..)).chain(thorough).for_each(|done| done(Err(error())));
        let erasures =
            self.erasure.take().map(|it| it.request).into_iter().chain(requests.erasures.drain(..));
        erasures.for_each(|request| (request.done)(Err(error().into())));
        self.shared.checkpointed.notify_all();
    }

    fn has_changes(&self) -> bool {
        self.shared.latest().commit > self.shared.durable.load(Ordering::Acquire)
    }

    /// Runs the checkpoint and the segment cleaning that are due, and returns how long the thread should
    /// pause.
    fn step(&mut self) -> io::Result<Duration> {
        self.shared.is_worker_idle.store(false, Ordering::SeqCst);
        self.begin_thorough();
        let requested = std::mem::take(&mut self.shared.requests().reclaim_bytes);
        if requested > 0 {
            (self.wants_checkpoint, self.may_plan) = (true, true);
            self.reclaim_bytes += requested;
        }
        if !self.has_changes() {
            self.wants_checkpoint = false;
            self.shared.renew_steps();
        } else if self.is_checkpoint_due() {
            // If garbage piles up in the segment files, run more cleaning steps before the next checkpoint.
            // The delayed checkpoint applies backpressure to writers.
            let steps =
                if self.is_behind() { self.shared.write_buffer.base_bytes / cleaner::STEP_BYTES } else { 0 };
            (0..steps).for_each(|_| self.clean());
            self.checkpoint()?;
        }
        self.delete_retired();
        self.measure();
        let began = Instant::now();
        if !self.wants_checkpoint && !self.shared.is_out_of_space.load(Ordering::Acquire) {
            self.erase();
            self.plan();
            self.clean();
        }
        Ok(self.pause(began.elapsed()))
    }

    /// Returns the pause after a step that has cleaned for this long.
    fn pause(&self, cleaned: Duration) -> Duration {
        if self.shared.is_out_of_space.load(Ordering::Acquire) {
            return BUSY_POLL;
        }
        let erasure = self.erasure.as_ref().filter(|erasure| erasure.is_working());
        if self.pass.is_some() || self.wants_checkpoint || erasure.is_some() {
            let is_urgent = self.is_behind() || erasure.is_some_and(Erasure::is_urgent);
            let priority = if is_urgent { Priority::Urgent } else { Priority::Maintenance };
            return self.shared.background().charge(priority, cleaned.max(CLEANING_COST_MIN));
        }
        let requests = self.shared.requests();
        if !requests.syncs.is_empty() {
            return SYNC_INTERVAL.saturating_sub(self.last_checkpoint.elapsed());
        }
        let is_busy = !requests.reclaims.is_empty()
            || self.thorough.is_some()
            || !requests.erasures.is_empty()
            || self.erasure.is_some()
            || self.space.level != Space::Enough;
        drop(requests);
        // Set the idle flag before checking for changes. Then either this check sees a concurrent commit, or
        // that commit sees the flag and wakes the worker.
        self.shared.is_worker_idle.store(true, Ordering::SeqCst);
        if is_busy || !self.retired.is_empty() || self.has_changes() {
            self.shared.is_worker_idle.store(false, Ordering::SeqCst);
            return BUSY_POLL;
        }
        IDLE_POLL
    }

    fn is_behind(&self) -> bool {
        self.pass.is_some() && (self.space.level != Space::Enough || cleaner::is_behind(&self.segments))
    }

    fn is_checkpoint_due(&mut self) -> bool {
        let changed = *self.changed.get_or_insert_with(Instant::now);
        let commit = self.shared.latest().commit;
        if commit != self.latest.0 {
            self.latest = (commit, Instant::now());
        }
        let since_last = self.last_checkpoint.elapsed();
        let (is_urgent, has_syncs) = {
            let requests = self.shared.requests();
            (requests.is_urgent, !requests.syncs.is_empty())
        };
        if self.shared.is_out_of_space.load(Ordering::Acquire) {
            return is_urgent || since_last >= RETRY_INTERVAL;
        }
        is_urgent
            || self.wants_checkpoint
            || self.shared.steps.is_exhausted()
            || (has_syncs && since_last >= SYNC_INTERVAL)
            || changed.elapsed() >= CHECKPOINT_AGE_MAX
            || self.latest.1.elapsed() >= IDLE_CHECKPOINT_DELAY
            || self.shared.write_buffer.is_checkpoint_due(self.shared.latest().dirty_bytes())
            || self.shared.write_lock().bytes >= RELEASED_BYTES_MAX
    }

    /// Writes a checkpoint. A full disk is no error: the pages stay dirty, and the checkpoint is tried again.
    fn checkpoint(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        shared.requests().is_urgent = false;
        let (frozen, released) = {
            let mut write_lock = shared.write_lock();
            (shared.latest(), std::mem::take(&mut *write_lock))
        };
        shared.renew_steps();
        let mut checkpoint = Checkpoint::new(&frozen);
        let written = checkpoint.write(&shared.dir, &self.segments, &released).and_then(|manifest| {
            fs::rename(shared.dir.join(manifest::NEW_FILE), shared.dir.join(manifest::FILE))
                .map(|()| manifest)
        });
        self.last_checkpoint = Instant::now();
        let segments = match written {
            Ok(manifest) => manifest.segments,
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                checkpoint.abort();
                shared.write_lock().merge(&released);
                return self.disk_is_full(&error);
            }
            Err(error) => return Err(error),
        };
        // The new manifest has been renamed into place, so any error from here on, even a full disk, fails
        // the database.
        sync(&shared.dir)?;

        let pin = |segment: &u64| frozen.pins.get(segment).cloned().unwrap_or_default();
        let pins: Pins = segments.keys().map(|segment| (*segment, pin(segment))).collect();
        let emptied = self.segments.iter().filter(|(segment, _)| !segments.contains_key(segment));
        self.retired.extend(emptied.map(|(segment, usage)| (*segment, usage.len, pin(segment))));
        let new = checkpoint.memory_bytes.iter();
        let full = new.filter(|(_, bytes)| cleaner::is_full(**bytes, shared.write_buffer.base_bytes));
        self.full.extend(full.map(|(segment, _)| segment));
        self.full.retain(|segment| segments.contains_key(segment));
        self.segments = segments;
        let mut write_lock = shared.write_lock();
        let mut latest = shared.latest().with_pins(pins);
        checkpoint.install(&mut latest, &mut write_lock);
        shared.publish(latest, write_lock);

        shared.write_buffer.randomize();
        shared.is_out_of_space.store(false, Ordering::Release);
        (self.changed, self.wants_checkpoint, self.may_plan) = (None, false, true);
        self.measure();
        let mut requests = shared.requests();
        requests
            .syncs
            .extract_if(.., |(commit, _)| *commit <= frozen.commit)
            .for_each(|(_, done)| done(Ok(())));
        debug_assert!(shared.durable.load(Ordering::Acquire) <= frozen.commit);
        shared.durable.store(frozen.commit, Ordering::Release);
        shared.checkpointed.notify_all();
        Ok(())
    }

    fn disk_is_full(&mut self, error: &io::Error) -> io::Result<()> {
        let dir = self.shared.dir.clone();
        if !self.shared.is_out_of_space.swap(true, Ordering::AcqRel) {
            tracing::warn!(%error, dir = %dir.display(), "cannot checkpoint the key-value engine; retrying until there is space");
        }
        let ballast = self.space.ballast_bytes();
        self.measure();
        if self.space.ballast_bytes() < ballast {
            return self.checkpoint();
        }
        self.reject_waiters(|| StoreError::at(&dir, error));
        Ok(())
    }

    fn delete_retired(&mut self) {
        let files = Arc::clone(&self.shared.latest().segments);
        assert!(
            self.retired.iter().all(|(segment, ..)| !self.segments.contains_key(segment)),
            "a segment that the manifest lists would be deleted"
        );
        self.retired
            .retain(|(segment, _, pin)| Arc::strong_count(pin) > 1 || files.delete(*segment).is_err());
    }

    /// Measures the free disk space, and publishes the database's disk usage.
    fn measure(&mut self) {
        let report = self.shared.requests().space_report.clone();
        self.space.reserve_for_deleting(self.shared.latest().roots[Table::Current as usize].totals);
        self.space.check(self.shared.is_out_of_space.load(Ordering::Acquire), report.as_ref());
        self.shared.is_low_on_space.store(self.space.level != Space::Enough, Ordering::Relaxed);
        self.shared.steps.fit_into(self.space.free_bytes);
        self.extend_write_buffer();
        let (live, garbage) = cleaner::sums(&self.segments);
        let garbage = garbage + self.retired.iter().map(|(_, len, _)| len).sum::<u64>();
        let mut usage = lock(&self.shared.usage);
        usage.physical_bytes = live + garbage + self.space.ballast_bytes();
        (usage.live_bytes, usage.reclaimable_bytes) = (live, garbage);
        (usage.free_bytes, usage.capacity_bytes) = (self.space.free_bytes, self.space.capacity_bytes);
        usage.reserve_bytes = self.space.reserve_bytes;
    }

    fn extend_write_buffer(&self) {
        let latest = self.shared.latest();
        let spare_bytes = self.space.free_bytes.saturating_sub(self.space.reserve_bytes);
        let meta_records = latest.roots[Table::Meta as usize].totals.records;
        if let Some(cache_bytes) = self.shared.write_buffer.extend(meta_records, spare_bytes) {
            latest.segments.resize_cache(cache_bytes);
        }
    }

    fn begin_thorough(&mut self) {
        let began = Instant::now();
        if self.thorough.is_none() && began >= self.next_thorough {
            let callbacks = std::mem::take(&mut self.shared.requests().reclaims);
            if !callbacks.is_empty() {
                self.thorough = Some(Thorough { callbacks, began, candidates: None, cleaned: None });
                self.wants_checkpoint = true;
            }
        }
    }

    /// Does one step of an erasure, if one is requested.
    fn erase(&mut self) {
        let requested = || self.shared.requests().erasures.pop_front().map(Erasure::new);
        let Some(mut erasure) = self.erasure.take().or_else(requested) else { return };
        let files = Files { listed: &self.segments, retired: self.retired.iter().map(|it| it.0).collect() };
        match erasure.step(&self.shared, &files, &mut self.known_owners) {
            Ok(false) => {
                self.wants_checkpoint |= erasure.wants_checkpoint();
                self.may_plan |= erasure.wants_cleaning();
                self.erasure = Some(erasure);
            }
            ended => (erasure.request.done)(ended.map(drop)),
        }
    }

    /// Starts a cleaning pass if one is needed, and ends a full cleaning that has no segments left to
    /// rewrite.
    fn plan(&mut self) {
        let is_low = self.space.level != Space::Enough;
        if self.pass.is_some() || !(std::mem::take(&mut self.may_plan) || self.thorough.is_some() || is_low) {
            return;
        }
        // A cleaning pass may copy at most a quarter of the free disk space, because the copies and the
        // original segment files briefly exist together.
        let copy_max =
            (cleaner::sums(&self.segments).0 / 16).max(PASS_BYTES_MIN).min(self.space.free_bytes / 4);
        let holes = Arc::clone(&self.shared.latest().holes);
        let is_readable = |segment| !holes.pins(segment);
        let mut victims = BTreeSet::new();
        if let Some(thorough) = &mut self.thorough {
            let candidates =
                thorough.candidates.get_or_insert_with(|| self.segments.keys().copied().collect());
            victims = cleaner::thorough_victims(
                &self.segments,
                |n| is_readable(n) && candidates.contains(&n),
                copy_max,
            );
            candidates.retain(|segment| !victims.contains(segment));
            if victims.is_empty() {
                let cleaned = *thorough.cleaned.get_or_insert_with(Instant::now);
                if self.retired.is_empty() || cleaned.elapsed() >= PINNED_WAIT_MAX {
                    let (budget, took) = (self.shared.background(), cleaned - thorough.began);
                    self.next_thorough = Instant::now() + budget.charge(Priority::Defragmentation, took);
                    thorough.callbacks.drain(..).for_each(|done| done(Ok(())));
                    self.thorough = None;
                }
            }
        }
        if victims.is_empty() && is_low {
            victims = self.victims_on_full_disk(is_readable, copy_max);
        } else if victims.is_empty() && self.reclaim_bytes > 0 {
            victims = cleaner::victims_to_free(self.reclaim_bytes, &self.segments, is_readable, copy_max);
            let freed: u64 = victims.iter().map(|segment| self.segments[segment].garbage()).sum();
            self.reclaim_bytes = if freed == 0 { 0 } else { self.reclaim_bytes.saturating_sub(freed) };
        }
        if victims.is_empty() && !is_low {
            let obsolete = self.shared.obsolete_stored_bytes();
            victims = cleaner::routine_victims(&self.segments, &self.full, obsolete, is_readable, copy_max);
        }
        if let Some(erasure) = &mut self.erasure {
            // An erasure may copy all live pages while a snapshot pins the old files, which must not fill the disk.
            let retired: u64 = self.retired.iter().map(|(_, len, _)| len).sum();
            let spare = self.space.free_bytes.saturating_sub(self.space.reserve_bytes);
            let copy_max = copy_max.min((spare / 2).saturating_sub(retired));
            victims.extend(erasure.take_victims(&self.segments, is_readable, copy_max));
        }
        self.pass = Pass::new(victims);
    }

    /// Picks segments whose cleaning frees space at once. A segment that an older snapshot pins stays on disk, so
    /// copying its pages would only fill the disk further.
    fn victims_on_full_disk(&self, is_eligible: impl Fn(u64) -> bool, copy_max: u64) -> BTreeSet<u64> {
        let pins = Arc::clone(&self.shared.latest().pins);
        let is_unpinned = |segment| pins.get(&segment).is_some_and(|pin| Arc::strong_count(pin) == 1);
        let frees_space = |segment| is_eligible(segment) && is_unpinned(segment);
        let victims = cleaner::thorough_victims(&self.segments, frees_space, copy_max);
        if !victims.is_empty() {
            return victims;
        }
        // No segment fits into the usual share of the free space, so one segment may take most of it.
        cleaner::victims_to_free(1, &self.segments, frees_space, self.space.free_bytes / 4 * 3)
    }

    /// Does one step of the segment cleaning pass in progress, if there is one.
    fn clean(&mut self) {
        let Some(mut pass) = self.pass.take() else { return };
        let relocated = pass
            .step(&self.shared.latest())
            .and_then(|batch| if batch.is_empty() { Ok(()) } else { self.shared.apply(&batch).map(drop) });
        match relocated {
            Ok(()) if pass.is_done() => self.wants_checkpoint = true,
            Ok(()) => self.pass = Some(pass),
            Err(error) => {
                tracing::error!(%error, "cannot clean segments of the key-value engine");
                // If this fails too, the next pass meets the damaged page and tries again.
                let _ = self.shared.isolate_suspects();
            }
        }
    }
}
