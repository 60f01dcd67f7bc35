//! Apply workers: threads that own the state machines and feed them committed entries in order.
//!
//! A state machine may wait for its disk, so it never runs on a shard. A group's entries, snapshots and restores all go
//! through one worker, in the order in which the shard asked for them. The queue holds index ranges, not entries, so a
//! state machine that lags costs no memory: its backlog stays in the log. Whoever has much to apply does it in parts, and the other
//! groups of the worker have their turns in between. Machines that share an engine write what one round brings together.
//! A machine whose calls take long gets out of their way (`apply/aside.rs`).
//!
//! **Snapshots.** A follower asks for entries that are cut, and the core emits `InstallSnapshot`. The worker makes
//! an image of the state, without stopping writes, and the transport streams it: at most two at a time from a
//! store, one at a time to a store. The receiver stages it beside the live state. When the image is whole, its
//! `InstallSnapshot` enters the receiver's core, the log is reset in one durable batch, and then the image becomes
//! the state (`Work::Activate`). A crash between these two is finished when the group is opened (`Node::prepare`).
//! The sender keeps its log from the image's index on until all this is over.

mod aside;
mod entries;

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex, ReplicaId, SnapshotMeta, Term};
use pontoon_storage::LogStore;

use self::aside::Lent;
pub(crate) use self::aside::Weight;
use self::entries::{Applying, Part, Rest};
use crate::digest::LogDigest;
use crate::error::StopReason;
use crate::link_timers::LinkTimers;
use crate::proposals::EntryIds;
use crate::shared::GroupShared;
use crate::state_machine::{MachineError, SnapshotReader, SnapshotSink, StateMachine};
use crate::times::NodeTimes;
use crate::vitals::Vitals;

/// So much of the other groups' work is done between two parts of one group's, if it is there.
const BETWEEN_PARTS: usize = 64;
/// What machines have prepared is published when it has so many entries, though more work is there: the first of them waits meanwhile.
const PREPARED_ENTRIES_MAX: usize = 64;
/// A heavy machine is in nobody's way when no light one has applied anything for so long.
const ALONE_AFTER: Duration = Duration::from_secs(1);

static STOPPED: LogDigest = LogDigest::new("further replicas stop: their state machines failed");
static UNSYNCED: LogDigest = LogDigest::new("further states cannot be synced now");

/// A group as its worker keeps it.
pub(crate) struct Applier {
    pub(crate) shared: Arc<GroupShared>,
    pub(crate) machine: Box<dyn StateMachine>,
    /// Tells the group's shard.
    pub(crate) report: Arc<dyn Fn(Done) + Send + Sync>,
    /// Describes the state as of `shared.applied()`.
    pub(crate) meta: SnapshotMeta,
    pub(crate) weight: Weight,
}

/// A snapshot that takes the place of the log and the state.
#[derive(Clone, Debug)]
pub(crate) struct Restore {
    pub(crate) meta: SnapshotMeta,
    /// Which commands may be in it; see [`Waiters::give_up`](crate::proposals::Waiters::give_up).
    pub(crate) attempts: Vec<(EntryId, u64)>,
}

/// What a worker tells of a group.
pub(crate) enum Done {
    /// The state machine has the entries up to here.
    Applied { index: LogIndex, term: Term },
    /// Its state is durable up to here.
    Synced { index: LogIndex },
    /// An image for this replica can be read.
    SnapshotMade { to: ReplicaId, meta: SnapshotMeta, reader: Box<dyn SnapshotReader> },
    /// The replica cannot go on.
    Failed,
}

/// What a worker is asked to do.
pub(crate) enum Work {
    Open(Box<Applier>),
    /// Apply these committed entries.
    Apply(GroupId, Range<LogIndex>),
    /// Make the state durable, so that the log may be cut.
    Sync(GroupId),
    /// Make an image for this replica.
    Snapshot(GroupId, ReplicaId),
    /// Open a staging place for a received image.
    Stage(GroupId, LogIndex, Sender<Result<Box<dyn SnapshotSink>, MachineError>>),
    /// The log begins after this snapshot now: make the staged image the state.
    Activate(GroupId, Restore),
    /// The state is lost or wrong: forget it. What is read waits until the machine has everything up to this index again.
    GiveUp(GroupId, LogIndex),
    /// Drop the state machine; the sender is dropped when that is done.
    Close(GroupId, Option<tokio::sync::oneshot::Sender<()>>),
    /// What the groups of one round have to do: the worker is woken once.
    Round(Vec<Self>),
    /// The node stops: the thread ends after what it was given before.
    Stop,
    /// A machine that was lent out has applied something, and has so much left.
    Back(Box<Applier>, Result<Rest, MachineError>),
}

impl Work {
    /// The group whose machine it needs.
    fn group(&self) -> Option<GroupId> {
        match self {
            Self::Open(applier) => Some(applier.shared.id),
            Self::Apply(group, _)
            | Self::Sync(group)
            | Self::Snapshot(group, _)
            | Self::Stage(group, ..)
            | Self::Activate(group, _)
            | Self::GiveUp(group, _)
            | Self::Close(group, _) => Some(*group),
            Self::Round(_) | Self::Stop | Self::Back(..) => None,
        }
    }
}

/// The threads, and the way to them.
#[derive(Debug)]
pub(crate) struct ApplyPool {
    queues: Arc<[Sender<Work>]>,
    threads: Vec<JoinHandle<()>>,
}

impl ApplyPool {
    pub(crate) fn start(
        threads: usize,
        log: &LogStore,
        ids: &Arc<EntryIds>,
        link_timers: &LinkTimers,
        vitals: &Arc<Vitals>,
        times: &NodeTimes,
    ) -> std::io::Result<Self> {
        let (queues, works): (Vec<_>, Vec<_>) = (0..threads.max(1)).map(|_| channel()).unzip();
        let mut pool = Self { queues: queues.into(), threads: Vec::new() };
        let applying = Applying {
            log: log.clone(),
            ids: Arc::clone(ids),
            link_timers: link_timers.clone(),
            times: times.clone(),
        };
        for (n, work) in works.into_iter().enumerate() {
            let (aside, thread) = aside::start(format!("apply-aside-{n}"), applying.clone())?;
            pool.threads.push(thread);
            let worker = Worker {
                applying: applying.clone(),
                vitals: Arc::clone(vitals),
                groups: GroupMap::default(),
                rests: VecDeque::new(),
                prepared: Vec::new(),
                aside,
                home: (Arc::downgrade(&pool.queues), n),
                lent: GroupMap::default(),
                light_at: None,
                stops: false,
            };
            let thread =
                std::thread::Builder::new().name(format!("apply-{n}")).spawn(move || worker.run(&work))?;
            pool.threads.push(thread);
        }
        Ok(pool)
    }

    pub(crate) fn handle(&self) -> ApplyHandle {
        ApplyHandle { queues: Arc::clone(&self.queues) }
    }

    /// Whether a thread has ended that was not told to.
    pub(crate) fn has_ended(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Ends the threads after what they have been given, and waits for that.
    pub(crate) fn stop(self) {
        for queue in self.queues.iter() {
            let _ = queue.send(Work::Stop);
        }
        for thread in self.threads {
            // A worker that panicked has said so on standard error already.
            let _ = thread.join();
        }
    }
}

/// Sends work to the worker that owns a group.
#[derive(Clone, Debug)]
pub(crate) struct ApplyHandle {
    queues: Arc<[Sender<Work>]>,
}

impl ApplyHandle {
    pub(crate) fn workers(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn send(&self, worker: usize, work: Work) {
        // Fails only if the worker panicked; the store has failed then, as `vitals.rs` finds out.
        let _ = self.queues[worker].send(work);
    }

    /// Sends each worker its part of a round.
    pub(crate) fn send_all(&self, mut round: Vec<(usize, Work)>) {
        while let Some(&(worker, _)) = round.first() {
            let own = round.extract_if(.., |(other, _)| *other == worker).map(|(_, work)| work);
            self.send(worker, Work::Round(own.collect()));
        }
    }
}

struct Worker {
    applying: Applying,
    vitals: Arc<Vitals>,
    groups: GroupMap<Box<Applier>>,
    /// Groups that have more to apply, and what: one range each, in the order of their turns.
    rests: VecDeque<(GroupId, Range<LogIndex>)>,
    /// What machines have prepared and not published. It waits for nothing but work of other groups that is there already.
    prepared: Vec<(GroupId, Part)>,
    aside: Sender<Lent>,
    /// Its own queue, which it must not keep open.
    home: (Weak<[Sender<Work>]>, usize),
    /// The groups whose machines are lent out, and the work that waits for them.
    lent: GroupMap<Vec<Work>>,
    /// Which light machine has applied something last, and when.
    light_at: Option<(GroupId, Instant)>,
    /// It ends when all machines are back.
    stops: bool,
}

/// Drops a state machine, which may panic as any call.
fn end(applier: Box<Applier>) -> Result<(), MachineError> {
    call(|| {
        drop(applier);
        Ok(())
    })
}

/// Calls a state machine. A panic ends its replica, and neither the worker nor the other groups that it has.
fn call<T>(f: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
    catch_unwind(AssertUnwindSafe(f))
        .unwrap_or_else(|_| Err(MachineError::new("it panicked, and said why on standard error")))
}

impl Worker {
    fn run(mut self, work: &Receiver<Work>) {
        loop {
            let Ok(next) = work.recv() else { return };
            if !self.work(next) {
                return;
            }
            loop {
                self.publish();
                let Some((group, rest)) = self.rests.pop_front() else { break };
                self.apply_some(group, rest);
                for next in work.try_iter().take(BETWEEN_PARTS) {
                    if !self.work(next) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns whether there will be more.
    fn work(&mut self, next: Work) -> bool {
        if let Some(waiting) = next.group().and_then(|group| self.lent.get_mut(&group)) {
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
            Work::Apply(group, range) => match self.rests.iter_mut().find(|(other, _)| *other == group) {
                Some((_, rest)) => rest.end = rest.end.max(range.end),
                None => self.apply_some(group, range),
            },
            Work::Sync(group) => self.with(group, |_, applier| {
                let report = Arc::clone(&applier.report);
                applier.machine.start_sync(Box::new(move |synced| {
                let index = synced.unwrap_or_else(|error| {
                    // The log keeps what is not durable. A machine that is broken says so when it is to apply something.
                    if UNSYNCED.tells() {
                        tracing::warn!(%group, error = &error as &dyn std::error::Error, "a state cannot be synced now");
                    }
                    LogIndex::ZERO
                });
                report(Done::Synced { index });
                }));
                Ok(())
            }),
            Work::Snapshot(group, to) => self.with(group, |_, applier| {
                let reader = applier.machine.snapshot()?;
                let meta = applier.meta.clone();
                (applier.report)(Done::SnapshotMade { to, meta, reader });
                Ok(())
            }),
            Work::Stage(group, index, answer) => {
                let staged = match self.groups.get_mut(&group) {
                    Some(applier) => call(|| applier.machine.stage(index)),
                    None => Err(MachineError::new(format!("group {group} is not open"))),
                };
                let _ = answer.send(staged);
            }
            Work::Activate(group, Restore { meta, attempts }) => self.with(group, |worker, applier| {
                if meta.index > applier.shared.applied() {
                    applier.machine.activate(meta.index)?;
                    applier.meta = meta;
                    worker.applying.link_timers.set(group, applier.meta.election_timer_ms);
                    applier.shared.waiters.give_up(&attempts, applier.meta.term);
                    applier.shared.set_applied(applier.meta.index);
                }
                let (index, term) = (applier.meta.index, applier.meta.term);
                (applier.report)(Done::Applied { index, term });
                Ok(())
            }),
            Work::GiveUp(group, until) => self.with(group, |_, applier| {
                applier.machine.withhold(until);
                applier.shared.nothing_applied();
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
                return !self.lent.is_empty();
            }
            Work::Back(applier, rest) => {
                let group = applier.shared.id;
                self.groups.insert(group, applier);
                self.note_rest(group, |_, _| rest);
                for waiting in self.lent.remove(&group).unwrap_or_default() {
                    self.work(waiting);
                }
                return !self.stops || self.work(Work::Stop);
            }
        }
        true
    }

    /// Runs `f` on a group; an error is the end of the replica, not of the worker.
    fn with(&mut self, group: GroupId, f: impl FnOnce(&Self, &mut Applier) -> Result<(), MachineError>) {
        let Some(mut applier) = self.groups.remove(&group) else { return };
        match call(|| f(self, &mut applier)) {
            Ok(()) => {
                self.groups.insert(group, applier);
            }
            Err(error) => {
                if STOPPED.tells() {
                    tracing::error!(%group, error = &error as &dyn std::error::Error, "the replica stops: its state machine failed");
                }
                applier.shared.stop(StopReason::MachineFailed);
                (applier.report)(Done::Failed);
                // It is told when the machine is gone, so that another one can be opened.
                let _ = end(applier);
                self.vitals.replica_stopped(group);
            }
        }
    }

    /// Applies what a group has left if this work is for the same group and comes after it.
    fn finish_before(&mut self, work: &Work) {
        let is_before = |group: GroupId| match work {
            // What is applied by now can be synced.
            Work::Apply(..) | Work::Sync(_) => false,
            Work::Stop => true,
            _ => work.group() == Some(group),
        };
        while let Some(at) = self.rests.iter().position(|(group, _)| is_before(*group))
            && let Some((group, rest)) = self.rests.remove(at)
        {
            self.note_rest(group, |worker, applier| worker.applying.apply(applier, rest));
        }
    }

    /// Applies the beginning of a range. The rest has its turn after the others.
    fn apply_some(&mut self, group: GroupId, range: Range<LogIndex>) {
        let is_heavy = self.groups.get(&group).is_some_and(|applier| applier.weight.is_heavy());
        if !is_heavy {
            self.light_at = Some((group, Instant::now()));
        } else if self.light_at.is_some_and(|(light, at)| light != group && at.elapsed() < ALONE_AFTER)
            && let Some(home) = self.home.0.upgrade().map(|queues| queues[self.home.1].clone())
            && let Some(applier) = self.groups.remove(&group)
        {
            // Fails only if that thread panicked; the store has failed then.
            if self.aside.send(Lent { applier, range, home }).is_ok() {
                self.lent.insert(group, Vec::new());
            }
            return;
        }
        let mut read = None;
        if is_heavy {
            self.publish();
        }
        self.with(group, |worker, applier| {
            if let Some(mut part) = worker.applying.read(applier, range)? {
                read = Some((!is_heavy && part.prepare(applier)?, part));
            }
            Ok(())
        });
        let Some((is_prepared, part)) = read else { return };
        // One that is not prepared is applied after the others, and now.
        self.prepared.push((group, part));
        if !is_prepared
            || self.prepared.iter().map(|(_, part)| part.entries()).sum::<usize>() >= PREPARED_ENTRIES_MAX
        {
            self.publish();
        }
    }

    fn publish(&mut self) {
        for (group, part) in std::mem::take(&mut self.prepared) {
            self.note_rest(group, |worker, applier| worker.applying.finish(applier, part));
        }
    }

    /// As [`Worker::with`], for something that returns what is left to apply.
    fn note_rest(
        &mut self,
        group: GroupId,
        f: impl FnOnce(&Self, &mut Applier) -> Result<Rest, MachineError>,
    ) {
        let mut rest = None;
        self.with(group, |worker, applier| {
            rest = f(worker, applier)?;
            Ok(())
        });
        self.rests.extend(rest.map(|rest| (group, rest)));
    }
}
