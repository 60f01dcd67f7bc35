//! An open database: its commits, its snapshots and its checkpoint thread.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_platform::internal::disk::SpaceReport;
use pontoon_platform::internal::sharing::background::BackgroundBudget;
use pontoon_platform::thread::{self, JoinHandle};
use pontoon_platform::time::Instant;
use pontoon_platform::{fs, mpsc};

use crate::batch::Batch;
use crate::directory::sync;
use crate::error::{ErasureError, StoreError};
use crate::health::Health;
use crate::holes::Holes;
use crate::manifest::{self, Manifest};
use crate::owners::Owners;
use crate::page::{Child, Page};
use crate::segments::{self, Segments};
use crate::shared::{ErasureRequest, Shared};
use crate::snapshot::{Layout, Snapshot, State};
use crate::space::{self, DiskUsage};
use crate::table::Table;
use crate::worker::Worker;
use crate::write_buffer::WriteBuffer;

/// The resource limits of the embedded database.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The size of the page cache.
    pub cache_bytes: u64,
    /// Dirty pages are checkpointed before they reach this size. Commits wait at three times as much. Both limits grow with the
    /// number of groups (`write_buffer.rs`).
    pub write_buffer_bytes: u64,
    /// The maximum number of open segment files.
    pub open_files_max: usize,
    /// Maps a lost range of a table to the keys that are still needed.
    pub layout: Layout,
}

/// An open database. Dropping it writes a last checkpoint. The caller makes sure that only one process opens it.
pub struct Database {
    pub(crate) shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Database").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

impl Database {
    /// Creates an empty database in `dir`, replacing the files of an earlier one.
    pub fn create(dir: &Path, options: Options) -> Result<Self, StoreError> {
        fs::make_directory(&dir.join(segments::DIRECTORY))?;
        let roots = Table::ALL.map(|_| Child::dirty(Page::default()));
        let manifest =
            Manifest { next_segment: 1, roots, segments: BTreeMap::new(), holes: Holes::default() };
        let database = Self::start(dir, options, manifest)?;
        database.commit(&Batch::default())?;
        database.persist()?;
        Ok(database)
    }

    /// Deletes the files of the closed database in `dir`, if there are any.
    pub fn delete(dir: &Path) -> io::Result<()> {
        let unless_missing = |removed: io::Result<()>| match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        for file in [manifest::FILE, manifest::NEW_FILE, space::BALLAST] {
            unless_missing(fs::remove_file(dir.join(file)))?;
        }
        unless_missing(fs::remove_dir_all(dir.join(segments::DIRECTORY)))
    }

    /// Opens the database in `dir` at its last checkpoint. Reads the manifest and no pages. A segment file that
    /// is missing or has the wrong length becomes a [suspect](Self::isolate_suspects).
    pub fn open(dir: &Path, options: Options) -> Result<Self, StoreError> {
        let (manifest, damage) = Manifest::read_any_copy(dir)?;
        // Sync the directory first. A process that was killed may have renamed the manifest without syncing,
        // and the segments of the previous manifest are deleted below.
        sync(dir)?;
        fs::make_directory(&dir.join(segments::DIRECTORY))?;
        let database = Self::start(dir, options, manifest)?;
        if let Some(error) = damage {
            // A full disk must not prevent the start. The checkpoint is retried, and any other error fails the database.
            let _ = database.rewrite_manifest(&error);
        }
        Ok(database)
    }

    fn start(dir: &Path, options: Options, manifest: Manifest) -> Result<Self, StoreError> {
        let segments = Segments::new(dir, options.cache_bytes, options.open_files_max, manifest.next_segment);
        for (&segment, usage) in &manifest.segments {
            let path = segments.path(segment);
            match fs::metadata(&path).map_err(|error| StoreError::at(&path, &error)) {
                Ok(metadata) if metadata.len() == usage.len => {}
                Err(error) if !error.is_damage() => return Err(error),
                _ => segments.suspect(segment),
            }
        }
        for entry in fs::read_dir(segments.dir())? {
            let orphan = Segments::number(&entry?.file_name()).filter(|n| !manifest.segments.contains_key(n));
            orphan.map_or(Ok(()), |segment| segments.delete(segment))?;
        }
        let pins = Arc::new(manifest.segments.keys().map(|segment| (*segment, Arc::default())).collect());
        let state = State::new(manifest.roots, manifest.holes, pins, segments, options.layout);
        let write_buffer = WriteBuffer::new(options.write_buffer_bytes.max(1 << 20), options.cache_bytes);
        let shared = Arc::new(Shared::new(dir, state, write_buffer));
        let worker = Worker::new(Arc::clone(&shared), manifest.segments);
        let thread = thread::Builder::new().name("kv-checkpoint".into()).spawn(move || worker.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Returns a view of the latest commit.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.shared.latest())
    }

    /// Applies a batch atomically, and returns the number of the commit. After an error nothing has changed. A
    /// damaged page fails only a batch that changes a key in its range.
    ///
    /// Applies backpressure: waits while there are too many dirty pages, unless the disk is full. Deletions have to
    /// get through then, and the store stops accepting other writes.
    pub fn commit(&self, batch: &Batch) -> Result<u64, StoreError> {
        let (commit, needs_worker) = self.shared.past_damage(|| self.shared.apply(batch))?;
        if needs_worker {
            self.wake();
            self.shared.wait_for_write_buffer();
        }
        Ok(commit)
    }

    /// Like [`commit`](Self::commit), but only if `holds` is true of the state that the batch would change. Returns whether it
    /// was.
    pub fn commit_if(&self, batch: &Batch, holds: impl Fn(&Snapshot) -> bool) -> Result<bool, StoreError> {
        let is_applied = self.shared.past_damage(|| self.shared.apply_if(batch, &holds))?;
        self.wake();
        self.shared.wait_for_write_buffer();
        Ok(is_applied)
    }

    /// Like [`commit`](Self::commit), but changes nothing and returns `None` instead of waiting for the disk, another
    /// commit or a checkpoint. It also leaves errors for `commit` to report.
    pub fn try_commit(&self, batch: &Batch) -> Option<u64> {
        let (commit, needs_worker) = self.shared.try_apply(batch)?;
        if needs_worker {
            self.wake();
        }
        Some(commit)
    }

    /// Commits one step of bulk work, such as a large deletion. Waits for checkpoints earlier than
    /// [`commit`](Self::commit) does, so that the bulk work does not make other commits wait.
    pub fn commit_step(&self, batch: &Batch) -> Result<u64, StoreError> {
        let (before, steps) = (self.dirty_bytes(), &self.shared.steps);
        let commit = self.commit(batch)?;
        steps.charge(self.dirty_bytes().saturating_sub(before));
        if steps.is_exhausted() {
            self.wake();
            self.shared.wait_while(|| steps.is_exhausted());
        }
        Ok(commit)
    }

    /// Commits a batch of a bulk load. Unlike [`commit`](Self::commit), it fails on a full disk, so that
    /// dirty pages do not pile up in memory.
    pub fn load(&self, batch: &Batch) -> Result<u64, StoreError> {
        if self.shared.is_out_of_space.load(Ordering::Acquire) {
            return Err(StoreError::at(&self.shared.dir, &io::ErrorKind::StorageFull.into()));
        }
        self.commit(batch)
    }

    /// The number of the latest commit.
    pub fn last_commit(&self) -> u64 {
        self.shared.latest().commit
    }

    /// The number of the latest commit that a checkpoint has made durable.
    pub fn durable_commit(&self) -> u64 {
        self.shared.durable.load(Ordering::Acquire)
    }

    /// Blocks until a checkpoint has made all commits so far durable.
    pub fn persist(&self) -> Result<(), StoreError> {
        self.persist_through(self.last_commit())
    }

    /// Makes the commits up to `commit` durable.
    pub fn persist_through(&self, commit: u64) -> Result<(), StoreError> {
        let (done, result) = mpsc::channel();
        self.shared.when_durable(commit, true, Box::new(move |result| drop(done.send(result))));
        self.wake();
        result.recv().unwrap_or_else(|_| Err(StoreError::stopped()))
    }

    /// Calls `done` when the commits up to `commit` are durable, or the checkpoint has failed. Callbacks run in the order
    /// of their commits, before a later [`persist`](Self::persist) returns, and must not call the database.
    pub fn when_durable(&self, commit: u64, done: impl FnOnce(Result<(), StoreError>) + Send + 'static) {
        self.shared.when_durable(commit, false, Box::new(done));
        self.wake();
    }

    /// Starts to rewrite all segment files that are at least a sixteenth garbage. Calls `done` when the
    /// garbage of all commits so far has left the disk, except in segments below that threshold.
    pub fn reclaim(&self, done: impl FnOnce(Result<(), StoreError>) + Send + 'static) {
        self.shared.requests().reclaims.push(Box::new(done));
        self.wake();
    }

    /// Starts to return about `bytes` of garbage to the file system, from the segment files with the largest share of
    /// it. Copies at most fifteen times as much, plus one file.
    pub fn reclaim_bytes(&self, bytes: u64) {
        self.shared.requests().reclaim_bytes += bytes;
        self.wake();
    }

    /// Starts to rewrite the segment files that hold a key or a value of a deleted owner, and calls `done` when none is left.
    /// The caller must have removed all records of those owners. The work is background maintenance until `urgent_at`, and
    /// urgent from then on.
    pub fn erase(
        &self,
        owners: Owners,
        urgent_at: Instant,
        done: impl FnOnce(Result<(), ErasureError>) + Send + 'static,
    ) {
        let request = ErasureRequest { owners: Arc::new(owners), urgent_at, done: Box::new(done) };
        self.shared.requests().erasures.push_back(request);
        self.wake();
    }

    /// The total size of the records in the table of values that are obsolete, but not removed yet. Their owners keep
    /// the counter up to date. The database treats them as garbage in its disk usage and in the cleaner's bound.
    pub fn obsolete_bytes(&self) -> &Arc<AtomicU64> {
        &self.shared.obsolete_bytes
    }

    /// Whether the free space is below the reserve.
    pub fn is_low_on_space(&self) -> bool {
        self.shared.is_low_on_space.load(Ordering::Relaxed)
    }

    /// From now on, reports the free space of the database's file system to the Raft log store through
    /// `report`.
    pub fn report_space_to(&self, report: SpaceReport) {
        self.shared.requests().space_report = Some(report);
        self.wake();
    }

    /// Makes the background work use the store's budget. Panics if it is called twice.
    pub fn share_background(&self, budget: BackgroundBudget) {
        assert!(self.shared.store_background.set(budget).is_ok(), "a database belongs to one store");
    }

    /// Returns the budget of background work.
    pub fn background(&self) -> &BackgroundBudget {
        self.shared.background()
    }

    /// Returns the state of failures and damage.
    pub fn health(&self) -> &Health {
        &self.shared.health
    }

    /// Returns the disk space that the files take.
    pub fn disk_usage(&self) -> DiskUsage {
        self.shared.disk_usage()
    }

    /// Returns the size of the pages that no checkpoint has written.
    pub fn dirty_bytes(&self) -> u64 {
        self.shared.latest().dirty_bytes()
    }

    /// Returns the size of the cached pages.
    pub fn cached_bytes(&self) -> u64 {
        self.shared.latest().segments.cached_bytes()
    }

    pub(crate) fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread::unpark(thread);
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.shared.requests().stop = true;
        self.wake();
        // Ignore the result of the join, because the worker thread catches its own panics.
        let _ = self.thread.take().map(thread::join_in_drop);
    }
}
