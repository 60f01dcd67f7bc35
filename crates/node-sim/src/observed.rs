//! A wrapper around the application's state machine that reports every change to the checker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use pontoon_node::state_machine::{Admitted, SyncDone};
use pontoon_node::{
    Committed, GroupId, LogIndex, MachineError, ReplicaId, SnapshotReader, SnapshotSink, StateMachine,
};
use pontoon_platform::thread;

use crate::application::Application;
use crate::checker::{Checker, split_id, with_id};
use crate::profile::GroupProfile;
use crate::world::{Life, World};

/// An open replica, as its clients see it.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) group: GroupId,
    pub(crate) id: ReplicaId,
    /// The applied index of the state that a read would see, or `DISCARDED`.
    visible: AtomicU64,
    /// The number of snapshots whose installation has begun.
    snapshots: AtomicU64,
}

/// The value of `Replica::visible` while the replica's state has been discarded and not yet rebuilt.
const DISCARDED: u64 = u64::MAX;

impl Replica {
    pub(crate) fn new(group: GroupId, id: ReplicaId) -> Arc<Self> {
        Arc::new(Self { group, id, visible: AtomicU64::new(0), snapshots: AtomicU64::new(0) })
    }

    pub(crate) fn snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::Relaxed)
    }

    /// Returns the applied index of the state that a read would see, or `None` if the state was discarded.
    pub(crate) fn visible(&self) -> Option<LogIndex> {
        Some(self.visible.load(Ordering::Relaxed)).filter(|index| *index != DISCARDED).map(LogIndex)
    }
}

/// Everything that [`Observed`] needs besides the state machine.
pub(crate) struct Observer {
    pub(crate) world: Arc<World>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) life: Life,
    pub(crate) replica: Arc<Replica>,
    pub(crate) profile: GroupProfile,
}

pub(crate) struct Observed<A: Application> {
    application: Arc<A>,
    machine: A::Machine,
    observer: Observer,
    /// Whether the application's state machine has prepared a batch that it must publish.
    is_prepared: bool,
}

impl<A: Application> Observed<A> {
    pub(crate) fn new(application: Arc<A>, machine: A::Machine, observer: Observer) -> Self {
        let observed = Self { application, machine, observer, is_prepared: false };
        observed.make_visible();
        observed
    }

    /// Checks the current state, and lets reads see it.
    fn make_visible(&self) {
        let Observer { checker, life, replica, .. } = &self.observer;
        if life.is_alive() {
            let index = self.machine.applied();
            checker.state(replica.group, replica.id, index, self.application.digest(&self.machine));
            replica.visible.store(index.0, Ordering::Relaxed);
        }
    }

    /// Passes a batch to `execute` without the write ids, then checks the replies and adds the ids to them.
    fn execute(
        &mut self,
        batch: &[Committed],
        execute: impl FnOnce(&mut Self, &[Committed]) -> Result<Option<Vec<Bytes>>, MachineError>,
    ) -> Result<Option<Vec<Bytes>>, MachineError> {
        // Request a reply for every entry, even if no caller waits, so that the checker can compare the
        // replies of all replicas.
        let without_id = |entry: &Committed| {
            let command = entry.command.as_ref().and_then(split_id).map(|(_, body)| body);
            Committed { command, wants_reply: true, ..entry.clone() }
        };
        let mut previous = self.machine.applied();
        let Some(mut replies) = execute(self, &batch.iter().map(without_id).collect::<Vec<_>>())? else {
            return Ok(None);
        };
        let Observer { world, checker, life, replica, profile } = &self.observer;
        for (entry, reply) in batch.iter().zip(&mut replies) {
            if let Some((id, _)) = entry.command.as_ref().and_then(split_id) {
                *reply = with_id(id, reply);
            }
            if life.is_alive() {
                checker.applied(replica.group, replica.id, previous, entry, reply);
            }
            previous = entry.index;
            if !entry.wants_reply {
                *reply = Bytes::new();
            }
        }
        if profile.apply_ms_max > 0 {
            thread::sleep(world.millis(1, profile.apply_ms_max));
        }
        Ok(Some(replies))
    }

    fn event(&self, kind: &'static str) {
        let Observer { world, life, replica, .. } = &self.observer;
        if life.is_alive() {
            world
                .event(kind, format_args!("group {} on {} at {}", replica.group, replica.id, self.applied()));
        }
    }

    /// Fails the run if the node finds the state unusable although no fault can have caused that.
    fn check_state_loss(&self, detail: &dyn std::fmt::Display) {
        let Observer { world, life, replica, profile, .. } = &self.observer;
        let may_lose_state =
            [profile.discards_state_on, profile.damages_log_on].contains(&Some(replica.id.store));
        if life.is_alive() && !may_lose_state {
            world.violate(
                "state and log agree",
                format!("group {} on {}: {detail}", replica.group, replica.id),
            );
        }
    }
}

impl<A: Application> StateMachine for Observed<A> {
    fn applied(&self) -> LogIndex {
        self.machine.applied()
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let replies = self.execute(batch, |this, batch| this.machine.apply(batch).map(Some))?;
        self.make_visible();
        Ok(replies.unwrap_or_default())
    }

    fn prepare(&mut self, batch: &[Committed]) -> Result<Option<Vec<Bytes>>, MachineError> {
        self.execute(batch, |this, batch| {
            let replies = this.machine.prepare(batch)?;
            this.is_prepared = replies.is_some();
            if replies.is_none() && this.observer.profile.applies_in_two_phases {
                return this.machine.apply(batch).map(Some);
            }
            Ok(replies)
        })
    }

    fn publish(&mut self) -> Result<(), MachineError> {
        if std::mem::take(&mut self.is_prepared) {
            self.machine.publish()?;
        }
        self.make_visible();
        Ok(())
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.machine.sync()
    }

    fn start_sync(&mut self, done: SyncDone) {
        self.event("state synced");
        self.machine.start_sync(done);
    }

    fn admitted_on_full_disk(&self) -> Admitted {
        // Ignore the application's predicate for commands that a full disk accepts. It would misread them,
        // because the simulation prefixes each command with a write id.
        match self.machine.admitted_on_full_disk() {
            Admitted::All => Admitted::All,
            _ => Admitted::None,
        }
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        self.event("snapshot taken");
        self.machine.snapshot()
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.machine.stage(index)
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let Observer { world, replica, profile, .. } = &self.observer;
        replica.snapshots.fetch_add(1, Ordering::Relaxed);
        if profile.install_ms_max > 0 {
            thread::sleep(world.millis(1, profile.install_ms_max));
        }
        self.machine.activate(index).inspect_err(|error| self.check_state_loss(error))?;
        self.event("snapshot installed");
        self.make_visible();
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.check_state_loss(&"the node discarded the state");
        self.event("state discarded");
        self.observer.replica.visible.store(DISCARDED, Ordering::Relaxed);
        self.machine.give_up()
    }

    fn withhold(&mut self, index: LogIndex) {
        self.machine.withhold(index);
    }
}
