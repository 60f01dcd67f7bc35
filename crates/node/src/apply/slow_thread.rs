//! A worker's slow-apply threads. An entry cannot be applied in parts, so a transaction of 128 puts would block all of
//! the worker's other groups. The worker therefore offloads a slow state machine to such a thread for one call at a
//! time. [Long-running](crate::StateMachine::is_long_running) batches, which may take seconds, have a thread of their
//! own, so that they do not block the merely slow state machines either. A
//! [slow snapshot](crate::StateMachine::has_slow_snapshots) gets a temporary thread, so that it does not block the
//! snapshots of other groups.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::mpsc::{Sender, channel};
use pontoon_platform::thread;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::{Applier, Applying, Queue, Work, Worker, call};
use crate::state_machine::MachineError;

/// A call that applies entries to a state machine counts as slow if it takes longer than this.
const SLOW_CALL: Duration = Duration::from_micros(300);
/// A state machine is moved to the slow-apply thread once its slow calls outnumber its fast calls by this
/// many. One slow call is not enough, because its thread may just have been preempted.
const HEAVY_WEIGHT: u8 = 3;
const WEIGHT_MAX: u8 = 6;

/// The most temporary threads of one worker. Further snapshots queue for the thread of the long-running batches.
const SNAPSHOT_THREADS_MAX: usize = 8;

/// A saturating counter of a state machine's recent slow calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlowCallCounter(u8);

impl SlowCallCounter {
    pub(super) fn note(&mut self, took: Duration) {
        self.0 = if took > SLOW_CALL { (self.0 + 1).min(WEIGHT_MAX) } else { self.0.saturating_sub(1) };
    }

    pub(super) fn is_heavy(self) -> bool {
        self.0 >= HEAVY_WEIGHT
    }
}

/// If a slow state machine's committed entries wait longer than this, it moves from the low-priority thread
/// to one of normal priority. Its linearizable reads and lease renewals wait for those entries, and the
/// group's other stores keep adding more.
const LAG_MAX: Duration = Duration::from_millis(100);

/// Measures how long a group's committed entries wait to be applied, by following one entry at a time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ApplyLag {
    /// The running measurement, as (the log index at which the backlog ended when it began, its start time).
    sample: Option<(LogIndex, Instant)>,
    was_lagging: bool,
}

impl ApplyLag {
    /// Returns whether entries wait longer than [`LAG_MAX`]. `backlog` is the range that remains to be applied.
    pub(super) fn is_lagging(&mut self, backlog: &Range<LogIndex>, now: Instant) -> bool {
        let is_late = |since: Instant| now.saturating_duration_since(since) > LAG_MAX;
        match self.sample {
            Some((end, since)) if backlog.start < end => self.was_lagging |= is_late(since),
            // The measured entries have been applied. Their delay may include time in which the group was
            // idle, so use it only to clear the lagging flag, never to set it.
            sample => {
                self.was_lagging &= sample.is_some_and(|(_, since)| is_late(since));
                self.sample = Some((backlog.end, now));
            }
        }
        self.was_lagging
    }
}

/// A call that syncs, serializes or replaces a whole state.
type SnapshotJob = Box<dyn FnOnce(&Applying, &mut Applier) -> Result<(), MachineError> + Send>;

/// A job for the slow-apply thread: apply the first batch of a range of entries to a state machine, then
/// return the state machine to its worker's queue.
pub(super) struct Offloaded {
    pub(super) applier: Box<Applier>,
    pub(super) range: Range<LogIndex>,
    pub(super) home: Arc<Queue>,
    /// If set, the thread runs this instead, and returns the whole range.
    pub(super) snapshot: Option<SnapshotJob>,
}

impl Worker {
    /// Syncs, serializes or replaces a group's state, on another thread if the state machine has slow snapshots.
    pub(super) fn with_snapshot(
        &mut self,
        group: GroupId,
        job: impl FnOnce(&Applying, &mut Applier) -> Result<(), MachineError> + Send + 'static,
    ) {
        let mut is_slow = false;
        self.with(group, |_, applier| {
            is_slow = applier.machine.has_slow_snapshots();
            Ok(())
        });
        let Some(home) = self.home.upgrade().filter(|_| is_slow) else {
            return self.with(group, |worker, applier| job(&worker.applying, applier));
        };
        let Some(applier) = self.groups.remove(&group) else { return };
        // The backlog leaves and returns with the state machine, because the worker cannot apply it meanwhile.
        let backlog = self.backlogs.iter().position(|(other, _)| *other == group);
        let backlog = backlog.and_then(|at| self.backlogs.remove(at));
        let range = backlog.map_or(LogIndex::ZERO..LogIndex::ZERO, |(_, range)| range);
        let job = Offloaded { applier, range, home, snapshot: Some(Box::new(job)) };
        // Fails only if the thread panicked, which fails the store.
        if self.snapshot_thread().send(job).is_ok() {
            self.offloaded.insert(group, Vec::new());
        }
    }

    /// Returns the queue of a new thread, which exits when the queue is dropped and empty.
    fn snapshot_thread(&mut self) -> Sender<Offloaded> {
        self.snapshot_threads.retain(|thread| !thread.is_finished());
        if self.snapshot_threads.len() < SNAPSHOT_THREADS_MAX
            && let Ok((queue, thread)) =
                start("apply-snapshot".to_owned(), false, None, self.applying.clone())
        {
            self.snapshot_threads.push(thread);
            return queue;
        }
        self.long_running.clone()
    }
}

/// Starts the thread on which an apply worker runs its slow state machines. It exits when the returned sender
/// is dropped. It forwards long-running batches to `long_running`, if that is given.
pub(super) fn start(
    name: String,
    is_low_priority: bool,
    long_running: Option<Sender<Offloaded>>,
    applying: Applying,
) -> std::io::Result<(Sender<Offloaded>, thread::JoinHandle<()>)> {
    let (queue, offloaded) = channel();
    let thread = thread::Builder::new().name(name).spawn(move || {
        if is_low_priority {
            thread::lower_priority(pontoon_platform::nice::BULK);
        }
        while let Ok(Offloaded { mut applier, range, home, snapshot }) = offloaded.recv() {
            let mut forward_to = None;
            let remainder = call(|| {
                if let Some(job) = snapshot {
                    job(&applying, &mut applier)?;
                    return Ok(Some(range.clone()).filter(|range| !range.is_empty()));
                }
                let Some(part) = applying.read(&mut applier, range.clone())? else { return Ok(None) };
                forward_to = long_running.as_ref().filter(|_| part.is_long_running(&applier));
                if forward_to.is_some() { Ok(None) } else { applying.finish(&mut applier, part) }
            });
            // A send fails only if the receiving thread panicked, which fails the store.
            match forward_to {
                Some(thread) => drop(thread.send(Offloaded { applier, range, home, snapshot: None })),
                None => home.send(Work::Returned(applier, remainder)),
            }
        }
    })?;
    Ok((queue, thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_lags_from_a_late_entry_until_one_is_applied_in_time() {
        let (mut lag, start) = (ApplyLag::default(), Instant::now());
        let mut at =
            |ms, from, to| lag.is_lagging(&(LogIndex(from)..LogIndex(to)), start + Duration::from_millis(ms));
        assert!(!at(0, 1, 2));
        assert!(!at(5_000, 2, 50), "an idle group does not lag");
        assert!(!at(5_100, 30, 80));
        assert!(at(5_101, 31, 80));
        assert!(at(5_200, 50, 90));
        assert!(!at(5_290, 90, 95));
    }
}
