//! The state machine: applies batches of entries, commits and publishes them, and installs snapshots.

mod execute;
mod non_blocking;

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pontoon_node::state_machine::{
    Admitted, Committed as Entry, MachineError, NonBlocking, SnapshotReader, SnapshotSink, StateMachine,
    SyncDone,
};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, LogIndex, Term};

use self::execute::frees_space;
use crate::access::Admission;
use crate::command::Deletions;
use crate::db::is_page_error;
use crate::engine::slots;
use crate::engine::staging::{SnapshotReceiver, StagingFlag};
use crate::engine::stop::Stop;
use crate::engine::{Engine, machine_error};
use crate::error::StoreError;
use crate::leases::LeaseNote;
use crate::mvcc::compaction::{self, Removal};
use crate::mvcc::snapshot_records::{KeyspaceRecords, KeyspaceSource};
use crate::mvcc::state::Keyspace;
use crate::mvcc::writer::Writer;

/// An etcd keyspace as a state machine. The apply worker owns it; all other tasks read through [`Keyspace`].
pub struct KeyspaceMachine {
    engine: Engine,
    shared: Arc<Keyspace>,
    writer: Writer,
    replies: BytesMut,
    /// Whether the current batch of log entries has applied a compaction.
    compacted: bool,
    /// This batch's events for the lessor.
    lease_changes: Vec<LeaseChange>,
    /// The term in which a restore finished, if the current batch finished one. The restored leases still
    /// have to be loaded into the lessor.
    restored: Option<Term>,
    /// An engine failure left a batch half applied in memory, so no further entry may be applied.
    broken: bool,
    /// The snapshot that is being received, if any.
    staging: Option<StagingFlag>,
    admitted: Admitted,
}

/// An event that is passed to the lessor once its entry is committed to the engine.
enum LeaseChange {
    Granted { id: i64, ttl_seconds: i64 },
    Ended { id: i64 },
    Note(LeaseNote),
    NewTerm(Term),
}

impl fmt::Debug for KeyspaceMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyspaceMachine")
            .field("meta", &self.writer.meta)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}

impl Drop for KeyspaceMachine {
    fn drop(&mut self) {
        self.shared.end();
    }
}

impl Engine {
    /// Opens a group's state machine, creating an empty one if the group has none on this store. A group may have only
    /// one open at a time.
    ///
    /// # Errors
    /// The engine fails.
    pub fn open_keyspace(&self, group: GroupId) -> Result<KeyspaceMachine, MachineError> {
        KeyspaceMachine::open(self, group).map_err(|e| machine_error(group, e))
    }
}

impl KeyspaceMachine {
    fn open(engine: &Engine, group: GroupId) -> Result<Self, StoreError> {
        let tables = engine.tables();
        let (slot, meta) = slots::live_or_new(engine, group)?;
        let writer = Writer::open(tables.clone(), slot, meta, Arc::default())?;
        let freed = compaction::cursor(&tables.snapshot(), slot)?.freed_bytes;
        let shared = Keyspace::new(
            tables.clone(),
            slot,
            &writer.meta,
            writer.once.floor(),
            freed,
            writer.view.clone(),
        );
        let mut machine = Self {
            engine: engine.clone(),
            shared: Arc::new(shared),
            writer,
            replies: BytesMut::new(),
            compacted: false,
            lease_changes: Vec::new(),
            restored: None,
            broken: false,
            staging: None,
            admitted: Admitted::Some(|command| Admission::fits_full_disk(command, frees_space)),
        };
        if machine.writer.lease_count() > 0 {
            machine.load_leases(None)?;
        } else {
            machine.shared.leases().enter(machine.writer.meta.term, Instant::now());
        }
        machine.show();
        machine.engine.note_open(&machine.shared);
        machine.compact_in_background();
        Ok(machine)
    }

    /// Makes the keyspace accept all commands on a nearly full disk, not only those that free space. The audit
    /// log needs this, because deleting a keyspace to free space requires an audit record. Use it only for
    /// small keyspaces, and call it before the group is opened.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn admit_all_on_full_disk(&mut self) {
        self.admitted = Admitted::All;
    }

    /// Returns the handle through which other tasks read the keyspace.
    #[must_use]
    pub fn keyspace(&self) -> Arc<Keyspace> {
        Arc::clone(&self.shared)
    }

    fn compact_in_background(&self) {
        let revision = self.writer.meta.compact_revision;
        if revision > 0 {
            self.engine.submit(Removal::new(&self.shared.physical, revision));
        }
    }

    /// Executes a batch of log entries, and leaves the final database commit to the caller.
    fn execute_batch(&mut self, batch: &[Entry]) -> Result<Vec<Bytes>, Stop> {
        let mut replies = Vec::with_capacity(batch.len());
        for entry in batch {
            if !slots::is_next(&self.writer.meta, entry.index)? {
                replies.push(Bytes::new());
                continue;
            }
            if entry.term != self.writer.meta.term {
                self.lease_changes.push(LeaseChange::NewTerm(entry.term));
            }
            let reply = match &entry.command {
                Some(command) => self.execute_once(command, entry)?,
                None => Bytes::new(),
            };
            replies.push(reply);
            self.writer.meta.applied = entry.index;
            self.writer.meta.term = entry.term;
            if std::mem::take(&mut self.writer.commit_soon) {
                self.writer.commit()?;
            }
            if self.shared.is_marked(entry.index) {
                self.commit()?;
                self.shared.take_marked()?;
            }
        }
        Ok(replies)
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        self.writer.commit()?;
        self.committed()
    }

    fn committed(&mut self) -> Result<(), StoreError> {
        if !self.lease_changes.is_empty() {
            let now = Instant::now();
            let mut leases = self.shared.leases();
            for change in self.lease_changes.drain(..) {
                match change {
                    LeaseChange::Granted { id, ttl_seconds } => leases.granted(id, ttl_seconds, now),
                    LeaseChange::Note(note) => leases.apply(&note, now),
                    LeaseChange::NewTerm(term) => leases.enter(term, now),
                    LeaseChange::Ended { id } => leases.ended(id),
                }
            }
            drop(leases);
            self.engine.note_leased(&self.shared);
        }
        if let Some(term) = self.restored.take() {
            self.load_leases(Some(term))?;
            self.shared.reset_recent(self.writer.meta.revision);
        }
        self.show();
        self.shared.account.count_applied(std::mem::take(&mut self.writer.unbilled));
        self.writer.record_commit();
        if let Some(forgotten) = self.writer.once.take_expired() {
            self.engine.submit(forgotten);
        }
        if std::mem::take(&mut self.compacted) {
            self.compact_in_background();
        }
        Ok(())
    }

    /// Publishes the committed state to readers and watchers.
    fn show(&mut self) {
        let control = self.writer.take_changed_control();
        self.shared.publish(&self.writer.meta, self.writer.once.floor(), control);
        let records = std::mem::take(&mut self.writer.unannounced);
        self.shared.announce(&self.writer.meta, &records);
        self.engine.note_changed(&self.shared);
    }

    /// Loads the stored leases into the lessor. If a restore has just finished, `restored` is its term, and the
    /// leases keep their imported deadlines.
    fn load_leases(&mut self, restored: Option<Term>) -> Result<(), StoreError> {
        let stored = self.writer.leases()?;
        let deadlines = std::mem::take(&mut self.writer.lease_deadlines);
        let mut leases = self.shared.leases();
        leases.load(stored.into_iter(), self.writer.meta.term, Instant::now());
        if let Some(term) = restored {
            leases.take_over(deadlines, term);
        }
        drop(leases);
        self.engine.note_leased(&self.shared);
        Ok(())
    }

    fn fail(&mut self, stop: impl Into<Stop>) -> MachineError {
        let (group, stop) = (self.writer.meta.group, stop.into());
        self.broken = true;
        if matches!(&stop, Stop::Store(e) if is_page_error(e)) {
            self.engine.tables().spared_from_replacement().insert(group);
        }
        self.engine.stop_machine(group, stop)
    }

    fn usable(&self) -> Result<(), MachineError> {
        if self.broken {
            return Err(MachineError::new(format!(
                "keyspace of group {}: an earlier failure left it unusable until a restart",
                self.writer.meta.group
            )));
        }
        Ok(())
    }

    fn activate_image(&mut self, index: LogIndex) -> Result<(), StoreError> {
        let activated = slots::activate(&self.engine, self.writer.slot, &self.writer.meta, index)?;
        let Some(activated) = activated else { return Ok(()) };
        let (tables, slot) = (self.engine.tables(), activated.slot);
        self.staging = None;
        self.writer = Writer::open(tables.clone(), slot, activated.meta.clone(), self.writer.view.clone())?;
        let freed = compaction::cursor(&tables.snapshot(), slot)?.freed_bytes;
        self.shared.physical.moved(slot, self.writer.meta.compact_revision, freed);
        self.load_leases(None)?;
        self.shared.reset_recent(self.writer.meta.revision);
        self.show();
        self.compact_in_background();
        activated.clear_outdated(&self.engine);
        Ok(())
    }

    /// Replaces the state with an empty one. Readers do not see the empty state: they wait until the state
    /// has been fetched again from another replica.
    fn reset_to_empty(&mut self) -> Result<(), StoreError> {
        if let Some(staging) = self.staging.take() {
            staging.cancel();
        }
        let (slot, meta) = slots::reset_to_empty(&self.engine, self.writer.slot, &self.writer.meta)?;
        self.shared.forget_applied();
        self.shared.physical.moved(slot, meta.compact_revision, 0);
        self.writer = Writer::open(self.engine.tables().clone(), slot, meta, self.writer.view.clone())?;
        Ok(())
    }
}

impl StateMachine for KeyspaceMachine {
    fn applied(&self) -> LogIndex {
        self.writer.meta.applied
    }

    fn apply(&mut self, batch: &[Entry]) -> Result<Vec<Bytes>, MachineError> {
        self.usable()?;
        let replies = self.execute_batch(batch).map_err(|e| self.fail(e))?;
        self.commit().map_err(|e| self.fail(e))?;
        Ok(replies)
    }

    fn prepare(&mut self, batch: &[Entry]) -> Result<Option<Vec<Bytes>>, MachineError> {
        self.usable()?;
        let replies = self.execute_batch(batch).map_err(|e| self.fail(e))?;
        self.writer.join_shared_batch();
        Ok(Some(replies))
    }

    fn publish(&mut self) -> Result<(), MachineError> {
        self.writer.settle().and_then(|()| self.committed()).map_err(|e| self.fail(e))
    }

    fn non_blocking(&mut self) -> Option<&mut dyn NonBlocking> {
        Some(self)
    }

    fn durable_index(&mut self) -> LogIndex {
        if self.broken { LogIndex::ZERO } else { self.writer.durable_index() }
    }

    fn is_long_running(&self, batch: &[Entry]) -> bool {
        let found = Deletions::of(batch.iter().filter_map(|entry| entry.command.as_deref()));
        found.ends_rewind || (!found.is_empty() && self.writer.is_long_running(&found.ranges, &found.leases))
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.usable()?;
        let applied = self.writer.meta.applied;
        self.engine
            .tables()
            .db
            .persist_through(self.writer.last_commit)
            .map_err(|e| machine_error(self.writer.meta.group, e))?;
        Ok(applied)
    }

    fn start_sync(&mut self, done: SyncDone) {
        match self.usable() {
            Ok(()) => self.engine.start_sync(&self.writer.meta, self.writer.last_commit, done),
            Err(error) => done(Err(error)),
        }
    }

    fn admitted_on_full_disk(&self) -> Admitted {
        self.admitted
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        self.usable()?;
        let read_snapshot = self.shared.unguarded_read_snapshot();
        let reader = read_snapshot.and_then(|read_snapshot| KeyspaceSource::image(&read_snapshot));
        let reader = reader.map_err(|e| machine_error(self.writer.meta.group, e))?;
        Ok(Box::new(reader.with_size_hint(self.shared.size_bytes())))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        let live = &self.writer.meta;
        let sink = SnapshotReceiver::<KeyspaceRecords>::begin(&self.engine, live, &mut self.staging, index);
        Ok(Box::new(sink.map_err(|e| machine_error(live.group, e))?))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        if let Err(e) = self.activate_image(index) {
            // Mark only this state machine as broken, not the engine: a missing snapshot does not mean that
            // the engine's files are damaged.
            self.broken = true;
            return Err(machine_error(self.writer.meta.group, e));
        }
        self.broken = false;
        Ok(())
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        self.reset_to_empty().map_err(|e| self.fail(e))?;
        self.broken = false;
        Ok(())
    }

    fn withhold(&mut self, index: LogIndex) {
        self.shared.withhold(index);
    }
}
