//! Keeps the engine's journal nearly synced, so that a full sync is short.
//!
//! Nothing that is applied needs a sync of its own; only the log's compaction asks for one, now and then, and the engine
//! holds its writer lock during it: every apply of the store waits for the disk to take all that has gathered. So this
//! thread has the disk take it in small portions, through a file handle of its own and without any lock of the engine's.
//! It promises nothing; the full sync does. On its way it looks after the write buffers (`buffers.rs`) and the files
//! that they go to (`fresh_tables.rs`).

use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use crate::buffers::Buffers;
use crate::failing::Failing;
use crate::fresh_tables::{FreshTables, newest};
use crate::heads::Heads;

/// How often the write buffers are looked at while something is written.
const LOOK: Duration = Duration::from_millis(20);
/// A writer waits so long at most for buffers that are full: if nothing ever empties them the engine has failed, and says so when it
/// is written to.
const FULL_MAX: Duration = Duration::from_secs(1);
/// How often it looks whether they are.
const FULL_LOOK: Duration = Duration::from_millis(5);

/// How long commits gather before the disk is asked to take them. Shorter costs syncs, longer makes the full one long.
const GATHER: Duration = Duration::from_millis(200);

/// How often the engine is asked how it is while nothing is written.
const IDLE_LOOK: Duration = Duration::from_secs(10);

/// The thread, and what wakes it.
#[derive(Debug)]
pub(crate) struct Writeback {
    shared: Arc<Shared>,
    waker: Thread,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    dirty: AtomicBool,
    /// Writers are to wait.
    full: AtomicBool,
    stop: AtomicBool,
}

impl Writeback {
    /// Starts the thread for the engine in `dir`.
    ///
    /// # Errors
    /// It does not start.
    pub(crate) fn start(
        dir: PathBuf,
        mut buffers: Buffers,
        heads: Arc<Heads>,
        failing: Failing,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        let thread = thread::Builder::new().name("kv-writeback".into()).spawn(move || {
            let run = AssertUnwindSafe(|| run(&dir, &theirs, &mut buffers, &heads, &failing));
            if catch_unwind(run).is_err() {
                failing.fail("its thread kv-writeback panicked");
            }
        })?;
        Ok(Self { shared, waker: thread.thread().clone(), thread: Some(thread) })
    }

    /// Something was committed. Cheap; wakes nobody who is awake. Waits while the engine cannot keep up.
    pub(crate) fn committed(&self) {
        if !self.shared.dirty.swap(true, Ordering::AcqRel) {
            self.waker.unpark();
        }
        let began = Instant::now();
        while self.shared.full.load(Ordering::Acquire) && began.elapsed() < FULL_MAX {
            thread::sleep(FULL_LOOK);
        }
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // It holds nothing that could be lost.
            let _ = thread.join();
        }
    }
}

fn run(dir: &Path, shared: &Shared, buffers: &mut Buffers, heads: &Heads, failing: &Failing) {
    let mut fresh = FreshTables::new(dir);
    loop {
        let silent_since = Instant::now();
        while !shared.dirty.load(Ordering::Acquire) && !shared.full.load(Ordering::Acquire) {
            if shared.stop.load(Ordering::Acquire) {
                return;
            }
            // What was written goes to files and is merged after the last write, too.
            let is_busy = !failing.look() && buffers.goes_to_files();
            thread::park_timeout(if is_busy { GATHER } else { IDLE_LOOK });
            if silent_since.elapsed() >= IDLE_LOOK && !failing.has_failed() {
                buffers.rest();
                heads.forget();
            }
        }
        if shared.stop.load(Ordering::Acquire) {
            return;
        }
        let began = Instant::now();
        while began.elapsed() < GATHER && !shared.stop.load(Ordering::Acquire) {
            thread::park_timeout(LOOK);
            if !failing.has_failed() {
                shared.full.store(buffers.look(), Ordering::Release);
            }
            if buffers.goes_to_files() {
                // The engine syncs its files itself, and meets what is wrong with them.
                let _ = fresh.push();
            }
        }
        shared.dirty.store(false, Ordering::Release);
        failing.look();
        // A failure shows again, and counts, at the next full sync.
        if let Some(journal) = newest_journal(dir) {
            let _ = File::open(journal).and_then(|file| file.sync_data());
        }
        buffers.look_at_journal();
    }
}

/// The journal file that is written to.
pub(crate) fn newest_journal(dir: &Path) -> Option<PathBuf> {
    newest(dir, "jnl").map(|(_, path)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_journal_that_is_written_to() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(newest_journal(dir.path()), None);
        for name in ["0.jnl", "9.jnl", "10.jnl", "11.tmp", "x.jnl"] {
            File::create(dir.path().join(name)).unwrap();
        }
        assert_eq!(newest_journal(dir.path()), Some(dir.path().join("10.jnl")));
    }

    #[test]
    fn the_engines_journal_has_the_name_that_is_looked_for() {
        let dir = tempfile::tempdir().unwrap();
        let engine = crate::Engine::open(dir.path(), &crate::EngineOptions::default()).unwrap();
        assert!(newest_journal(dir.path()).is_some(), "fjall has renamed its journals");
        drop(engine);
    }

    #[test]
    fn ends_when_dropped_also_while_it_gathers() {
        let dir = tempfile::tempdir().unwrap();
        let db = fjall::Database::builder(dir.path()).open().unwrap();
        let buffers = Buffers::new(db.clone(), dir.path().to_owned(), Vec::new(), u64::MAX);
        let writeback =
            Writeback::start(dir.path().to_owned(), buffers, Arc::default(), Failing::new(db)).unwrap();
        writeback.committed();
        writeback.committed();
        drop(writeback);
    }
}
