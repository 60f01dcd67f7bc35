//! Apply workers: threads that own the state machines and apply committed entries in order.
//!
//! A state machine may block on its disk, so a shard runs it only in a mode that cannot (`apply/in_place.rs`). All other
//! entries, snapshots and restores of a group go through one worker, in the order in which the shard requested them.
//! The queue holds index ranges rather than entries, so a lagging state machine costs no memory: its backlog stays in the
//! log. A large backlog is applied in batches, round-robin with the worker's other groups. State machines that share an
//! engine combine the writes of one round. A slow state machine is offloaded to a second thread (`apply/slow_thread.rs`).
//!
//! **Snapshots.** When a follower needs compacted entries, the core emits `InstallSnapshot`. The worker takes a
//! snapshot without blocking writes, and the transport streams it. A store receives one large snapshot and several
//! small ones at a time. The receiver stages it next to the live state. When the snapshot is complete, the receiver's core
//! processes `InstallSnapshot`, the log is reset in one durable batch, and the snapshot becomes the state
//! (`Work::Activate`). After a crash between the last two steps, `Node::prepare` completes the activation. Until the
//! transfer ends, the sender retains its log from the snapshot's index.

mod entries;
mod in_place;
mod slow_thread;

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, Weak};
use std::time::Duration;

use pontoon_platform::mpsc::{Receiver, Sender, channel};
use pontoon_platform::sync::Mutex;
use pontoon_platform::thread::{Builder, JoinHandle};
use pontoon_platform::time::Instant;
use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, SnapshotMeta, Term};
use pontoon_storage::LogStore;

use self::entries::{ApplyBatch, Applying, Remainder};
pub(crate) use self::in_place::Applies;
use self::slow_thread::Offloaded;
pub(crate) use self::slow_thread::{ApplyLag, SlowCallCounter};
use crate::error::{StopReason, describe};
use crate::monitoring::latency::NodeTimes;
use crate::monitoring::log_digest::LogDigest;
use crate::peers::link_timers::LinkTimers;
use crate::repair::failure_monitor::FailureMonitor;
use crate::requests::proposals::EntryIds;
use crate::shared::GroupShared;
use crate::state_machine::{MachineError, SnapshotReader, SnapshotSink, StateMachine};

/// The maximum number of queued work items that a worker handles before it applies the next batch of a
/// lagging group's committed entries.
const WORK_BETWEEN_BATCHES_MAX: usize = 64;
/// A worker publishes (makes visible) the entries that its state machines have prepared once there are this
/// many, even if more work is queued. This bounds the added latency of the first entry.
const PREPARED_ENTRIES_MAX: usize = 64;
/// A slow state machine is moved to the slow-apply thread only to protect fast ones. It stays on the worker
/// if no fast state machine has applied anything for this long.
const LIGHT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

static STOPPED: LogDigest = LogDigest::new("more replicas stopped because their state machines failed");
static UNSYNCED: LogDigest = LogDigest::new("more state machines failed to sync");

/// The worker's state for one group.
pub(crate) struct Applier {
    pub(crate) shared: Arc<GroupShared>,
    pub(crate) machine: Box<dyn StateMachine>,
    /// Reports to the group's shard.
    pub(crate) report: Arc<dyn Fn(Done) + Send + Sync>,
    /// The snapshot metadata (index, term, configuration) of the state at its applied index.
    pub(crate) meta: SnapshotMeta,
    pub(crate) weight: SlowCallCounter,
    pub(crate) lag: ApplyLag,
    /// An entry could not be read, so nothing is applied until a snapshot is activated.
    pub(crate) awaits_snapshot: bool,
}

impl Applier {
    /// Handles [`Work::Sync`].
    fn sync(&mut self, enough: Option<LogIndex>) {
        let (group, report, index) = (self.shared.id, Arc::clone(&self.report), self.machine.durable_index());
        if enough.is_some_and(|enough| enough <= index) {
            return report(Done::Synced { index });
        }
        self.machine.start_sync(Box::new(move |synced| {
            let index = synced.unwrap_or_else(|error| {
                // A failed sync is not fatal, because the log is kept. A broken state machine reports its failure at the
                // next `apply`.
                if UNSYNCED.should_log() {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(%group, error, "cannot sync the state machine; keeping its log");
                }
                LogIndex::ZERO
            });
            report(Done::Synced { index });
        }));
    }
}

/// A received snapshot that replaces the log and the state.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    pub(crate) meta: SnapshotMeta,
    /// The local proposals that were in flight when the snapshot arrived, and that it may therefore include;
    /// see [`Waiters::give_up`](crate::requests::proposals::Waiters::give_up).
    pub(crate) attempts: Vec<(EntryId, u64)>,
}

/// A worker's report to the shard about one group.
pub(crate) enum Done {
    /// The state machine has applied the entries up to `index`.
    Applied { index: LogIndex, term: Term },
    /// The state machine has made its state durable up to `index`.
    Synced { index: LogIndex },
    /// A snapshot for the replica `to` is ready to be sent.
    SnapshotMade { to: ReplicaId, meta: SnapshotMeta, reader: Box<dyn SnapshotReader> },
    /// The committed entry at `index` cannot be read from the log.
    Unreadable { index: LogIndex },
    /// The state machine has failed.
    Failed,
}

/// A request to a worker.
pub(crate) enum Work {
    Open(Box<Applier>),
    /// Apply the group's committed entries in this index range to its state machine.
    Apply(GroupId, Range<LogIndex>),
    /// Make the state durable, so that the log can be compacted. With an index, any durable state that includes it suffices.
    Sync(GroupId, Option<LogIndex>),
    /// Take a snapshot of the group's state machine, to be sent to this replica.
    Snapshot(GroupId, ReplicaId),
    /// Take a snapshot of the group's state machine, and send it with its index to the caller.
    Export(GroupId, tokio::sync::oneshot::Sender<(LogIndex, Box<dyn SnapshotReader>)>),
    /// Open a staging area for a received snapshot.
    Stage(GroupId, LogIndex, Sender<Result<Box<dyn SnapshotSink>, MachineError>>),
    /// Activate the staged snapshot; the log has been reset to it.
    Activate(GroupId, Restore),
    /// Discard the state machine's state, which is lost or corrupt. Reads block until this index is applied
    /// again.
    GiveUp(GroupId, LogIndex),
    /// Drop the state machine, then drop the sender to signal completion.
    Close(GroupId, Option<tokio::sync::oneshot::Sender<()>>),
    /// All work from one iteration of a shard's event loop, batched so that the worker is woken once.
    Round(Vec<Self>),
    /// End the thread after the work that is already queued.
    Stop,
    /// The slow-apply thread hands a state machine back, with the index range that remains to be applied.
    Returned(Box<Applier>, Result<Remainder, MachineError>),
}

impl Work {
    /// Returns the group whose state machine this work needs.
    fn group(&self) -> Option<GroupId> {
        match self {
            Self::Open(applier) => Some(applier.shared.id),
            Self::Apply(group, _)
            | Self::Sync(group, _)
            | Self::Snapshot(group, _)
            | Self::Export(group, _)
            | Self::Stage(group, ..)
            | Self::Activate(group, _)
            | Self::GiveUp(group, _)
            | Self::Close(group, _) => Some(*group),
            Self::Round(_) | Self::Stop | Self::Returned(..) => None,
        }
    }
}

/// The sending side of a worker's queue.
#[derive(Debug)]
struct Queue {
    sender: Sender<Work>,
    /// The number of work items sent so far. The worker is idle if it has received as many.
    sent: AtomicU64,
    /// The worker's thread owns its state, and locks it while it has work.
    worker: OnceLock<Weak<Mutex<Worker>>>,
}

impl Queue {
    fn send(&self, work: Work) {
        self.sent.fetch_add(1, Ordering::SeqCst);
        // Fails only if the worker panicked, which `Node::failed` reports as a failure of the store.
        let _ = self.sender.send(work);
    }
}

/// The worker threads and their queues.
#[derive(Debug)]
pub(crate) struct ApplyPool {
    queues: Arc<[Arc<Queue>]>,
    threads: Vec<JoinHandle<()>>,
}

impl ApplyPool {
    pub(crate) fn start(
        threads: usize,
        log: &LogStore,
        ids: &Arc<EntryIds>,
        link_timers: &LinkTimers,
        vitals: &Arc<FailureMonitor>,
        times: &NodeTimes,
    ) -> std::io::Result<Self> {
        let queue =
            |(sender, work)| (Arc::new(Queue { sender, sent: 0.into(), worker: OnceLock::new() }), work);
        let (queues, works): (Vec<_>, Vec<_>) = (0..threads.max(1)).map(|_| queue(channel())).unzip();
        let mut pool = Self { queues: queues.into(), threads: Vec::new() };
        let applying = Applying {
            log: log.clone(),
            ids: Arc::clone(ids),
            link_timers: link_timers.clone(),
            times: times.clone(),
        };
        for (n, work) in works.into_iter().enumerate() {
            let mut start = |name: &str, is_low_priority, long_running| {
                let name = format!("apply-{name}-{n}");
                let (queue, thread) =
                    slow_thread::start(name, is_low_priority, long_running, applying.clone())?;
                pool.threads.push(thread);
                std::io::Result::Ok(queue)
            };
            let long_running = start("long", false, None)?;
            let aside = start("aside", true, Some(long_running.clone()))?;
            let lagging = start("lagging", false, Some(long_running.clone()))?;
            let worker = Worker {
                applying: applying.clone(),
                vitals: Arc::clone(vitals),
                groups: GroupMap::default(),
                backlogs: VecDeque::new(),
                prepared: Vec::new(),
                aside,
                lagging,
                long_running,
                snapshot_threads: Vec::new(),
                home: Arc::downgrade(&pool.queues[n]),
                received: 0,
                offloaded: GroupMap::default(),
                light_at: None,
                stops: false,
            };
            let worker = Arc::new(Mutex::new(worker));
            pool.queues[n].worker.get_or_init(|| Arc::downgrade(&worker));
            let thread =
                Builder::new().name(format!("apply-{n}")).spawn(move || Worker::run(&worker, &work))?;
            pool.threads.push(thread);
        }
        Ok(pool)
    }

    pub(crate) fn handle(&self) -> ApplyHandle {
        ApplyHandle { queues: Arc::clone(&self.queues) }
    }

    /// Returns whether a thread has exited unexpectedly.
    pub(crate) fn has_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Lets the threads finish their queued work, and joins them.
    pub(crate) fn stop(self) {
        for queue in self.queues.iter() {
            queue.send(Work::Stop);
        }
        for thread in self.threads {
            // Ignore a panic of the worker thread: its message is already on standard error.
            let _ = thread.join();
        }
    }
}

/// Sends work to the apply worker that owns a group's state machine.
#[derive(Clone, Debug)]
pub(crate) struct ApplyHandle {
    queues: Arc<[Arc<Queue>]>,
}

impl ApplyHandle {
    pub(crate) fn workers(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn send(&self, worker: usize, work: Work) {
        self.queues[worker].send(work);
    }

    /// Sends the work items of one event-loop iteration to their workers, as one message per worker.
    fn send_all(&self, mut round: Vec<(usize, Work)>) {
        while let Some(&(worker, _)) = round.first() {
            let own = round.extract_if(.., |(other, _)| *other == worker).map(|(_, work)| work);
            self.send(worker, Work::Round(own.collect()));
        }
    }
}

struct Worker {
    applying: Applying,
    vitals: Arc<FailureMonitor>,
    groups: GroupMap<Box<Applier>>,
    /// The groups that have committed entries left to apply, with one index range each, in round-robin order.
    backlogs: VecDeque<(GroupId, Range<LogIndex>)>,
    /// Batches that state machines have prepared but not yet published (made visible). They are published
    /// together once the work that is already queued for other groups is done.
    prepared: Vec<(GroupId, ApplyBatch)>,
    /// The queues of the two threads that run slow state machines. `aside` feeds the low-priority thread, and
    /// `lagging` the normal-priority thread for groups whose entries have waited too long.
    aside: Sender<Offloaded>,
    lagging: Sender<Offloaded>,
    /// The queue of the thread that applies [long-running](StateMachine::is_long_running) batches.
    long_running: Sender<Offloaded>,
    /// The temporary threads of [slow snapshots](StateMachine::has_slow_snapshots).
    snapshot_threads: Vec<JoinHandle<()>>,
    /// This worker's own queue. The reference is weak, so that the worker does not keep its queue open.
    home: Weak<Queue>,
    /// The number of work items taken from the queue so far.
    received: u64,
    /// The groups whose state machines are on the slow-apply thread, and the work deferred until they return.
    offloaded: GroupMap<Vec<Work>>,
    /// The last group with a fast state machine that applied entries, and when it did. Slow state machines
    /// are offloaded only while a fast one is active; see `LIGHT_IDLE_TIMEOUT`.
    light_at: Option<(GroupId, Instant)>,
    /// The worker is stopping: it exits as soon as the slow-apply thread has returned all its state machines.
    stops: bool,
}

/// Drops a state machine, and catches a panic in its destructor.
fn end(applier: Box<Applier>) -> Result<(), MachineError> {
    call(|| {
        drop(applier);
        Ok(())
    })
}

/// Calls a state machine. A panic stops its replica, but not the worker or its other groups.
fn call<T>(f: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
    catch_unwind(AssertUnwindSafe(f)).unwrap_or_else(|_| {
        Err(MachineError::new("the state machine panicked; see standard error for the message"))
    })
}

impl Worker {
    fn run(worker: &Mutex<Self>, work: &Receiver<Work>) {
        while let Ok(next) = work.recv()
            && worker.lock().unwrap_or_else(PoisonError::into_inner).work_until_idle(next, work)
        {}
        let threads =
            std::mem::take(&mut worker.lock().unwrap_or_else(PoisonError::into_inner).snapshot_threads);
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }

    /// Handles `first`, and more work until no entries are left to apply. Returns `false` if the worker should exit.
    fn work_until_idle(&mut self, first: Work, work: &Receiver<Work>) -> bool {
        let mut first = Some(first);
        loop {
            // The groups whose work is already queued share one write.
            for next in first.take().into_iter().chain(work.try_iter().take(WORK_BETWEEN_BATCHES_MAX)) {
                self.received += 1;
                if !self.work(next) {
                    return false;
                }
            }
            self.publish();
            let Some((group, remainder)) = self.backlogs.pop_front() else { return true };
            self.apply_some(group, remainder);
        }
    }

    /// Handles one work item. Returns `false` if the worker should exit.
    fn work(&mut self, next: Work) -> bool {
        if let Some(waiting) = next.group().and_then(|group| self.offloaded.get_mut(&group)) {
            match (waiting.last_mut(), next) {
                (Some(Work::Apply(_, range)), Work::Apply(_, more)) => range.end = range.end.max(more.end),
                (_, next) => waiting.push(next),
            }
            return true;
        }
        let may_wait = match &next {
            Work::Apply(group, _) => self.prepared.iter().all(|(other, _)| other != group),
            other => matches!(other, Work::Round(_)),
        };
        if !may_wait {
            self.publish();
        }
        self.finish_before(&next);
        match next {
            Work::Open(applier) => {
                self.applying.link_timers.set(applier.shared.id, applier.meta.election_timer_ms);
                self.groups.insert(applier.shared.id, applier);
            }
            Work::Apply(group, range) => match self.backlogs.iter_mut().find(|(other, _)| *other == group) {
                Some((_, remainder)) => remainder.end = remainder.end.max(range.end),
                None => self.apply_some(group, range),
            },
            Work::Sync(group, Some(_))
                if self.groups.get(&group).is_some_and(|it| it.machine.is_sync_premature()) =>
            {
                self.with(group, |_, applier| {
                    (applier.report)(Done::Synced { index: LogIndex::ZERO });
                    Ok(())
                });
            }
            Work::Sync(group, enough) => self.with_snapshot(group, move |_, applier| {
                applier.sync(enough);
                Ok(())
            }),
            Work::Snapshot(group, to) => self.with_snapshot(group, move |_, applier| {
                let reader = applier.machine.snapshot()?;
                let meta = applier.meta.clone();
                (applier.report)(Done::SnapshotMade { to, meta, reader });
                Ok(())
            }),
            Work::Export(group, answer) => self.with_snapshot(group, |_, applier| {
                let _ = answer.send((applier.machine.applied(), applier.machine.snapshot()?));
                Ok(())
            }),
            Work::Stage(group, index, answer) => {
                let staged = match self.groups.get_mut(&group) {
                    Some(applier) => call(|| applier.machine.stage(index)),
                    None => Err(MachineError::new(format!("group {group} is not open"))),
                };
                let _ = answer.send(staged);
            }
            Work::Activate(group, Restore { meta, attempts }) => {
                self.with_snapshot(group, move |applying, applier| {
                    applier.awaits_snapshot = false;
                    if meta.index > applier.shared.applied() {
                        applier.machine.activate(meta.index)?;
                        applier.meta = meta;
                        applying.link_timers.set(group, applier.meta.election_timer_ms);
                        applier.shared.waiters.give_up(&attempts, applier.meta.term);
                        applier.shared.set_applied(applier.meta.index);
                    }
                    let (index, term) = (applier.meta.index, applier.meta.term);
                    (applier.report)(Done::Applied { index, term });
                    Ok(())
                });
            }
            Work::GiveUp(group, until) => self.with(group, |_, applier| {
                applier.machine.withhold(until);
                applier.shared.reset_applied();
                applier.machine.give_up()
            }),
            Work::Close(group, done) => {
                if let Some(applier) = self.groups.remove(&group) {
                    let _ = end(applier);
                }
                self.vitals.replica_settled(group);
                self.applying.link_timers.remove(group);
                drop(done);
            }
            Work::Round(all) => {
                for work in all {
                    self.work(work);
                }
            }
            Work::Stop => {
                self.stops = true;
                return !self.offloaded.is_empty();
            }
            Work::Returned(applier, remainder) => {
                let group = applier.shared.id;
                debug_assert!(self.offloaded.contains_key(&group) && !self.groups.contains_key(&group));
                self.groups.insert(group, applier);
                self.with_remainder(group, |_, _| remainder);
                for waiting in self.offloaded.remove(&group).unwrap_or_default() {
                    self.work(waiting);
                }
                return !self.stops || self.work(Work::Stop);
            }
        }
        true
    }

    /// Runs `f` on a group. An error stops the replica, not the worker.
    fn with(&mut self, group: GroupId, f: impl FnOnce(&Self, &mut Applier) -> Result<(), MachineError>) {
        let Some(mut applier) = self.groups.remove(&group) else { return };
        match call(|| f(self, &mut applier)) {
            Ok(()) => {
                self.groups.insert(group, applier);
            }
            Err(error) => {
                if STOPPED.should_log() {
                    tracing::error!(%group, error = &error as &dyn std::error::Error, "the replica stops: its state machine failed");
                }
                applier.shared.stop(StopReason::MachineFailed);
                (applier.report)(Done::Failed);
                // Drop the state machine before notifying the application, so that it can then open a new
                // one.
                let _ = end(applier);
                self.vitals.replica_stopped(group, describe(&error));
            }
        }
    }

    /// Applies a group's remaining committed entries now, if `work` is for that group and must be ordered
    /// after them.
    fn finish_before(&mut self, work: &Work) {
        let is_before = |group: GroupId| match work {
            // A sync need not wait for the group's backlog, because it persists only what has been applied so
            // far.
            Work::Apply(..) | Work::Sync(..) => false,
            Work::Stop => true,
            _ => work.group() == Some(group),
        };
        while let Some(at) = self.backlogs.iter().position(|(group, _)| is_before(*group))
            && let Some((group, remainder)) = self.backlogs.remove(at)
        {
            self.with_remainder(group, |worker, applier| worker.applying.apply(applier, remainder));
        }
    }

    /// Applies the first batch of a group's range of committed entries, and queues the remainder behind the
    /// other groups.
    fn apply_some(&mut self, group: GroupId, range: Range<LogIndex>) {
        let is_heavy = self.groups.get(&group).is_some_and(|applier| applier.weight.is_heavy());
        if !is_heavy {
            self.note_light(group);
        } else if self.light_at.is_some_and(|(light, at)| light != group && at.elapsed() < LIGHT_IDLE_TIMEOUT)
            && let Some(home) = self.home.upgrade()
            && let Some(mut applier) = self.groups.remove(&group)
        {
            let thread =
                if applier.lag.is_lagging(&range, Instant::now()) { &self.lagging } else { &self.aside };
            // Fails only if the slow-apply thread panicked, which fails the store.
            if thread.send(Offloaded { applier, range, home, snapshot: None }).is_ok() {
                self.offloaded.insert(group, Vec::new());
            }
            return;
        }
        let (mut read, mut is_long_running) = (None, false);
        if is_heavy {
            self.publish();
        }
        self.with(group, |worker, applier| {
            if let Some(mut part) = worker.applying.read(applier, range.clone())? {
                is_long_running = part.is_long_running(applier);
                if !is_long_running {
                    read = Some((!is_heavy && part.prepare(applier)?, part));
                }
            }
            Ok(())
        });
        if is_long_running
            && let Some(home) = self.home.upgrade()
            && let Some(applier) = self.groups.remove(&group)
            && self.long_running.send(Offloaded { applier, range, home, snapshot: None }).is_ok()
        {
            self.offloaded.insert(group, Vec::new());
        }
        let Some((is_prepared, part)) = read else { return };
        // If the state machine does not support two-phase apply (`prepare`), its batch is applied
        // immediately, after the batches that other groups have prepared.
        debug_assert!(
            self.prepared.iter().all(|(other, _)| *other != group),
            "a group prepares one batch at a time"
        );
        self.prepared.push((group, part));
        if !is_prepared
            || self.prepared.iter().map(|(_, part)| part.entries()).sum::<usize>() >= PREPARED_ENTRIES_MAX
        {
            self.publish();
        }
    }

    fn note_light(&mut self, group: GroupId) {
        self.light_at = Some((group, Instant::now()));
    }

    fn publish(&mut self) {
        for (group, part) in std::mem::take(&mut self.prepared) {
            self.with_remainder(group, |worker, applier| worker.applying.finish(applier, part));
        }
    }

    /// Runs `f` on a group like [`Worker::with`]. `f` returns the index range that remains to be applied,
    /// which is queued.
    fn with_remainder(
        &mut self,
        group: GroupId,
        f: impl FnOnce(&Self, &mut Applier) -> Result<Remainder, MachineError>,
    ) {
        let mut remainder = None;
        self.with(group, |worker, applier| {
            remainder = f(worker, applier)?;
            Ok(())
        });
        debug_assert!(remainder.as_ref().is_none_or(|remainder| !remainder.is_empty()));
        self.backlogs.extend(remainder.map(|remainder| (group, remainder)));
    }
}
