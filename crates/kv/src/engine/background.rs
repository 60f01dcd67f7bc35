//! Runs slow work on a background thread, in small steps: removing compacted versions, and deleting the
//! records of replaced or destroyed states.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_platform::sync::{Condvar, Mutex};
use pontoon_platform::thread::{self, JoinHandle};
use pontoon_platform::time::Instant;
use pontoon_storage::background::Priority;

use crate::db::{Batch, Table};
use crate::engine::layout;
use crate::engine::tables::{EngineOptions, Tables};
use crate::error::StoreError;
use crate::mvcc::{keys, slot};

/// Removing records as one range is about this many times cheaper than removing them one by one, so one
/// background step may remove that many times more.
const RANGE_RECORDS_FACTOR: u64 = 64;

/// If a deleted group's state took more than 1/N of the database's live bytes, the engine runs a full cleaning
/// of the segment files to return the space to the file system.
const THOROUGH_CLEANING_DIVISOR: u64 = 16;

/// For a smaller state above 1/N, the engine returns only as much space as the state took. A full cleaning would rewrite
/// most files for the garbage of other groups.
const PARTIAL_CLEANING_DIVISOR: u64 = 1024;

/// The interval at which the background thread checks whether a parked job can continue.
const PARKED_POLL: Duration = Duration::from_millis(100);

/// A job that the engine's background thread runs in small steps, such as removing compacted versions.
pub(crate) trait Job: fmt::Debug + Send {
    /// Does one step of the job, which processes at most `records_max` records. Returns `true` if there is
    /// more to do.
    fn step(&mut self, tables: &Tables, records_max: usize) -> Result<bool, StoreError>;

    /// Whether a client waits for this background job to finish. Then there is no pause between its steps.
    fn is_awaited(&self) -> bool {
        false
    }

    /// Whether the job's backlog is growing: new work arrives before the old is done. The job then gets the
    /// shortest pause between steps.
    fn is_behind(&self) -> bool {
        false
    }

    /// Whether the unfinished job has nothing to do for now. The thread polls this, so it must be cheap.
    fn is_parked(&self, _tables: &Tables) -> bool {
        false
    }
}

/// Removes the table's first records in `from..end`, as many as one background step allows. Returns `false`
/// if there were none.
pub(crate) fn remove_first(
    tables: &Tables,
    table: Table,
    from: &[u8],
    end: &[u8],
    records_max: usize,
) -> Result<bool, StoreError> {
    let snapshot = tables.snapshot();
    let records = snapshot.totals(table, from..end)?.records.min(records_max as u64 * RANGE_RECORDS_FACTOR);
    let Some(skip) = records.checked_sub(1) else { return Ok(false) };
    let Some(last) = snapshot.nth_key(table, from, skip)? else { return Ok(false) };
    let mut batch = Batch::default();
    batch.remove_range(table, from, &last);
    tables.db.commit_step(&batch).map(|_| true)
}

/// A job that deletes all records with one key prefix (slot), its metadata records last, and returns their
/// space to the file system.
#[derive(Debug)]
pub(crate) struct Clear {
    slot: u64,
    /// The size of the pages that held the records to delete, before the job's first step.
    bytes: Option<u64>,
}

impl Clear {
    pub(crate) fn new(slot: u64) -> Self {
        Self { slot, bytes: None }
    }
}

impl Job for Clear {
    fn step(&mut self, tables: &Tables, records_max: usize) -> Result<bool, StoreError> {
        if !layout::damaged_files(&tables.snapshot(), self.slot).is_empty() {
            let mut batch = Batch::default();
            layout::records_of(self.slot).for_each(|(table, range)| batch.forget(table, &range));
            tables.db.commit(&batch)?;
        }
        let found = tables.db.health().damage_found();
        self.clear_some(tables, records_max).or_else(|error| {
            tables.db.isolate_suspects()?;
            // The next step ends the new holes.
            let has_new_holes = !layout::damaged_files(&tables.snapshot(), self.slot).is_empty();
            if has_new_holes || tables.db.health().damage_found() > found { Ok(true) } else { Err(error) }
        })
    }
}

impl Clear {
    fn clear_some(&mut self, tables: &Tables, records_max: usize) -> Result<bool, StoreError> {
        let (from, end) = (keys::slot_prefix(self.slot), keys::slot_prefix(self.slot + 1));
        if self.bytes.is_none() {
            self.bytes = Some(tables.snapshot().page_bytes(&from)?);
        }
        for table in Table::BY_SLOT {
            if remove_first(tables, table, &from, &end, records_max)? {
                return Ok(true);
            }
        }
        let mut batch = Batch::default();
        batch.remove(Table::Meta, slot::cursor_key(self.slot));
        batch.remove(Table::Meta, slot::meta_key(self.slot));
        let next_slot = slot::next_slot(&tables.snapshot())?.max(self.slot + 1);
        batch.forget(Table::Meta, &layout::only(slot::NEXT_SLOT_KEY));
        batch.insert(Table::Meta, slot::NEXT_SLOT_KEY, next_slot.to_be_bytes());
        tables.db.commit(&batch)?;
        let (bytes, live_bytes) = (self.bytes.unwrap_or_default(), tables.db.disk_usage().live_bytes);
        if bytes > live_bytes / THOROUGH_CLEANING_DIVISOR {
            tables.db.reclaim(|_| ());
        } else if bytes > live_bytes / PARTIAL_CLEANING_DIVISOR {
            tables.db.reclaim_bytes(bytes);
        }
        Ok(false)
    }
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Box<dyn Job>>,
    parked: Vec<Box<dyn Job>>,
    /// The time at which the parked jobs were last polled.
    polled: Option<Instant>,
    stop: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

/// The background thread and its queue. Dropping it stops the thread after its current step. The next start resumes
/// unfinished work.
pub(crate) struct Background {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    pub(crate) fn start(tables: Arc<Tables>, options: &EngineOptions) -> Self {
        let shared = Arc::new(Shared::default());
        let worker = Worker {
            tables,
            shared: Arc::clone(&shared),
            step: options.background_step_records.max(1),
            pause: Duration::from_millis(options.background_pause_ms),
        };
        let thread = thread::Builder::new().name("kv-background".into()).spawn(move || worker.run());
        let thread = match thread {
            Ok(thread) => Some(thread),
            Err(e) => {
                tracing::error!(error = %e, "cannot start the background thread: compacted versions stay on disk until a restart");
                None
            }
        };
        Self { shared, thread }
    }

    pub(crate) fn submit(&self, job: impl Job + 'static) {
        let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue.jobs.push_back(Box::new(job));
        self.shared.changed.notify_one();
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner).stop = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take()
            && thread::join_in_drop(thread).is_err()
        {
            tracing::error!("the background thread of the key-value engine panicked");
        }
    }
}

struct Worker {
    tables: Arc<Tables>,
    shared: Arc<Shared>,
    step: usize,
    pause: Duration,
}

impl Worker {
    fn run(&self) {
        while let Some(mut job) = self.next() {
            let (began, was_awaited) = (Instant::now(), job.is_awaited());
            let step = AssertUnwindSafe(|| job.step(&self.tables, self.step));
            let unfinished = catch_unwind(step)
                .unwrap_or_else(|_| Err(StoreError::damaged("the background job panicked")));
            match unfinished {
                Ok(true) if job.is_parked(&self.tables) => {
                    self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner).parked.push(job);
                }
                Ok(false) if was_awaited => {}
                // The last step counts too, or the single steps of many small jobs would run without a pause.
                Ok(has_more) => {
                    let is_awaited = job.is_awaited();
                    let priority =
                        if is_awaited || job.is_behind() { Priority::Urgent } else { Priority::Maintenance };
                    let pause = self.tables.db.background().charge(priority, began.elapsed());
                    let (job, pause) = if has_more {
                        (Some(job), pause.max(self.pause))
                    } else {
                        drop(job);
                        (None, pause)
                    };
                    let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
                    queue.jobs.extend(job);
                    if !is_awaited && !queue.stop {
                        // A newly submitted background job ends the pause early, so a growing queue speeds
                        // the work up.
                        drop(self.shared.changed.wait_timeout(queue, pause));
                    }
                }
                Err(e) => {
                    tracing::error!(error = %e, ?job, "background work failed; it is retried at the next start");
                }
            }
        }
    }

    fn next(&self) -> Option<Box<dyn Job>> {
        let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if queue.stop {
                return None;
            }
            if !queue.parked.is_empty() && queue.polled.is_none_or(|at| at.elapsed() >= PARKED_POLL) {
                let Queue { jobs, parked, polled, .. } = &mut *queue;
                jobs.extend(parked.extract_if(.., |job| !job.is_parked(&self.tables)));
                *polled = Some(Instant::now());
            }
            if let Some(job) = queue.jobs.pop_front() {
                return Some(job);
            }
            queue = if queue.parked.is_empty() {
                self.shared.changed.wait(queue).unwrap_or_else(PoisonError::into_inner)
            } else {
                self.shared.changed.wait_timeout(queue, PARKED_POLL).unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::Engine;

    /// A job of one step, during which the store is busy.
    #[derive(Debug)]
    struct OneStep(mpsc::Sender<Duration>);

    impl Job for OneStep {
        fn step(&mut self, tables: &Tables, _: usize) -> Result<bool, StoreError> {
            thread::sleep(Duration::from_millis(1));
            tables.db.background().note_delay();
            self.0.send(tables.db.background().paused(Priority::Maintenance)).expect("the test waits");
            Ok(false)
        }
    }

    #[test]
    fn jobs_of_one_step_are_charged_to_the_budget() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = Engine::open(dir.path(), &EngineOptions::default()).expect("opened");
        let (sender, paused) = mpsc::channel();
        for _ in 0..10 {
            engine.submit(OneStep(sender.clone()));
        }
        let last = paused.iter().nth(9).expect("ten steps");
        assert!(last >= Duration::from_millis(15), "nine steps of 1 ms paused for {last:?}");
    }
}
