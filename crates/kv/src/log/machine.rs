//! The state machine of a log: appends each committed entry once.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use pontoon_node::internal::UnknownCommand;
use pontoon_node::state_machine::{
    Admitted, Committed, MachineError, SnapshotReader, SnapshotSink, StateMachine, SyncDone,
};
use pontoon_raft_core::types::{EntryId, GroupId, LogIndex};

use super::command::{Append, AppendRefused, Appended, Conditions, encode_reply, expired_reply};
use super::control::{Control, Step, used_bytes};
use super::records::{
    Head, encode_entry, entry_key, fingerprint, id_key, last_id, last_of, remembered_key, split_record,
};
use super::snapshot_records::LogRecords;
use super::state::LogState;
use super::trim_command::{Remember, Trim, TrimOutcome};
use crate::access::{self, Admission, OUTDATED};
use crate::accounts::Applied;
use crate::db::{Batch, Table};
use crate::engine::durable_index::DurableIndex;
use crate::engine::slots;
use crate::engine::staging::{SnapshotReceiver, StagingFlag};
use crate::engine::stop::Stop;
use crate::engine::{Engine, machine_error};
use crate::error::StoreError;
use crate::mvcc::control::stored_access_revision;
use crate::mvcc::keys;
use crate::mvcc::slot::{self, SlotMeta};
use crate::ownership::Ownership;

mod control;
mod trim;

/// The state machine of a plain replicated log, to which clients append entries. The apply worker owns it;
/// all other tasks read through [`LogState`].
pub struct LogMachine {
    engine: Engine,
    shared: Arc<LogState>,
    slot: u64,
    meta: SlotMeta,
    head: Head,
    control: Control,
    /// Whether the engine is known to have none of the records that `head` has trimmed or forgotten.
    is_swept: bool,
    /// The id of the last entry, with which prerequisites are compared.
    last: EntryId,
    /// The entries of the current batch, which are not in the engine yet.
    fresh: HashMap<EntryId, (LogIndex, Bytes)>,
    /// An engine failure left a batch half applied in memory, so no further entry may be applied.
    broken: bool,
    /// The snapshot that is being received, if any.
    staging: Option<StagingFlag>,
    /// The number of the database commit that includes all applied entries.
    last_commit: u64,
    durable: DurableIndex,
    /// The revision of the last access barrier.
    access_revision: u64,
}

impl fmt::Debug for LogMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogMachine")
            .field("meta", &self.meta)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}

impl Drop for LogMachine {
    fn drop(&mut self) {
        self.shared.end();
    }
}

impl Engine {
    /// Opens a log's state machine, creating an empty one if the group has none on this store. A group may have only
    /// one open at a time.
    ///
    /// # Errors
    /// The engine fails.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn open_log(&self, group: GroupId) -> Result<LogMachine, MachineError> {
        LogMachine::open(self, group).map_err(|e| machine_error(group, e))
    }
}

impl LogMachine {
    fn open(engine: &Engine, group: GroupId) -> Result<Self, StoreError> {
        let (slot, meta) = slots::live_or_new(engine, group)?;
        let tables = engine.tables();
        let last = last_id(&tables.snapshot(), slot, last_of(&meta))?;
        let head = Head::read(&tables.snapshot(), slot)?;
        let control = Control::read(&tables.snapshot(), slot)?;
        let shared = LogState::new(engine.clone(), group);
        shared.publish(&meta, &head, &control);
        let access_revision = stored_access_revision(&tables.snapshot(), slot)?;
        shared.gate().raise(access_revision);
        Ok(Self {
            engine: engine.clone(),
            shared,
            slot,
            meta,
            head,
            control,
            is_swept: head.through == 0,
            last,
            fresh: HashMap::new(),
            broken: false,
            staging: None,
            last_commit: tables.db.last_commit(),
            durable: DurableIndex::default(),
            access_revision,
        })
    }

    /// Returns the handle through which other tasks read the log.
    #[must_use]
    pub fn state(&self) -> Arc<LogState> {
        Arc::clone(&self.shared)
    }

    fn apply_batch(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, Stop> {
        let mut replies = Vec::with_capacity(batch.len());
        let mut writes = Batch::default();
        self.sweep()?;
        for entry in batch {
            if !slots::is_next(&self.meta, entry.index)? {
                replies.push(Bytes::new());
                continue;
            }
            let reply = match entry.command.as_ref().map(|it| Admission::of(it, self.access_revision)) {
                None => Bytes::new(),
                Some(Admission::Execute(command)) => self.execute(&command, entry, &mut writes)?,
                Some(Admission::Outdated) => OUTDATED,
                Some(Admission::Barrier(revision)) => {
                    let key = [&keys::slot_prefix(self.slot)[..], &[access::RECORD]].concat();
                    writes.insert(Table::Control, key, revision.to_le_bytes());
                    self.access_revision = revision;
                    self.shared.gate().raise(revision);
                    Bytes::new()
                }
            };
            replies.push(reply);
            self.meta.applied = entry.index;
            self.meta.term = entry.term;
            if !self.is_swept {
                self.commit(&mut writes)?;
                self.sweep()?;
            }
        }
        self.commit(&mut writes)?;
        self.durable.record(self.last_commit, self.meta.applied, self.engine.tables().db.durable_commit());
        Ok(replies)
    }

    fn execute(&mut self, command: &Bytes, entry: &Committed, writes: &mut Batch) -> Result<Bytes, Stop> {
        let (index, ownership) =
            (LogIndex(entry.index.0 + self.control.offset), self.control.ownership(false));
        if let Some((append, Conditions { since, quota_bytes })) = Append::decode(command) {
            let result = match ownership {
                Ownership::Incoming(_) => Err(AppendRefused::Incoming),
                Ownership::Left(_) => Err(AppendRefused::Fenced),
                Ownership::Serving => {
                    if since.is_some_and(|since| since < self.head.forgotten) && self.find(&append)?.is_none()
                    {
                        return Ok(expired_reply());
                    }
                    self.append(append, quota_bytes, index, writes)?
                }
            };
            return Ok(if entry.wants_reply { encode_reply(&result) } else { Bytes::new() });
        }
        self.commit(writes)?;
        let effect = match (Step::of(command), Trim::of(command), Remember::of(command)) {
            (Some(step), ..) => (self.change_control(step, index, writes), 0),
            (None, None, None) => return Err(UnknownCommand(entry.index).into()),
            _ if ownership != Ownership::Serving => (TrimOutcome::NotServed, 0),
            (_, Some(trim), _) => self.trim(&trim, index, writes)?,
            (.., Some(remember)) => self.remember(&remember, index, writes)?,
        };
        Ok(self.trim_reply(effect))
    }

    /// Takes `writes`, commits them with the applied index, and shows them to readers.
    fn commit(&mut self, writes: &mut Batch) -> Result<(), StoreError> {
        writes.insert(Table::Meta, slot::meta_key(self.slot), self.meta.encode());
        self.last_commit = self.engine.tables().db.commit(&std::mem::take(writes))?;
        self.fresh.clear();
        self.shared.publish(&self.meta, &self.head, &self.control);
        Ok(())
    }

    fn append(
        &mut self,
        append: Append,
        quota_bytes: Option<u64>,
        index: LogIndex,
        writes: &mut Batch,
    ) -> Result<Result<Appended, AppendRefused>, StoreError> {
        if let Some((index, same)) = self.find(&append)? {
            // A retried append is recognized before its prerequisite (the expected last entry) is checked,
            // because the prerequisite held when the entry was first appended.
            return Ok(if same {
                Ok(Appended { index, repeated: true })
            } else {
                Err(AppendRefused::IdTaken { index })
            });
        }
        if append.prerequisite.is_some_and(|wanted| wanted != self.last) {
            return Ok(Err(AppendRefused::BadPrerequisite { last: self.last }));
        }
        let bytes = used_bytes(&self.meta, &self.head, &self.control) + append.stored_bytes();
        if quota_bytes.is_some_and(|quota| bytes > quota) {
            return Ok(Err(AppendRefused::OverQuota));
        }
        self.put_entry(index, append.id, &append.data, writes);
        self.fresh.insert(append.id, (index, append.data));
        Ok(Ok(Appended { index, repeated: false }))
    }

    fn put_entry(&mut self, index: LogIndex, id: EntryId, data: &[u8], writes: &mut Batch) {
        let record = encode_entry(id, data);
        self.meta.written_bytes += record.len() as u64;
        (self.last, self.meta.revision) = (id, index.0.cast_signed());
        writes.insert(Table::History, &entry_key(self.slot, index)[..], record);
        writes.insert(Table::Index, id_key(self.slot, id), index.0.to_be_bytes());
    }

    /// Looks up an existing entry with the id of `append`. Returns its index, and whether it has the same
    /// payload.
    fn find(&self, append: &Append) -> Result<Option<(LogIndex, bool)>, StoreError> {
        if let Some((index, data)) = self.fresh.get(&append.id) {
            return Ok(Some((*index, *data == append.data)));
        }
        let tables = self.engine.tables();
        let Some(index) = tables.get(Table::Index, id_key(self.slot, append.id))? else { return Ok(None) };
        let index = index.as_ref().try_into().map(u64::from_be_bytes);
        let index =
            LogIndex(index.map_err(|_| StoreError::damaged("index: a log's index has a wrong length"))?);
        let missing = || StoreError::damaged(format!("entry {index} of a log is missing"));
        if index.0 <= self.head.through {
            let known = tables.get(Table::Index, remembered_key(self.slot, index, append.id))?;
            return Ok(Some((index, known.ok_or_else(missing)? == fingerprint(&append.data)[..])));
        }
        let record = tables.get(Table::History, entry_key(self.slot, index))?.ok_or_else(missing)?;
        Ok(Some((index, split_record(&record)?.1 == append.data)))
    }

    fn activate_image(&mut self, index: LogIndex) -> Result<(), StoreError> {
        let Some(activated) = slots::activate(&self.engine, self.slot, &self.meta, index)? else {
            return Ok(());
        };
        self.staging = None;
        self.slot = activated.slot;
        (self.meta, self.durable) = (activated.meta.clone(), DurableIndex::default());
        let tables = self.engine.tables();
        self.access_revision = stored_access_revision(&tables.snapshot(), self.slot)?;
        self.shared.gate().raise(self.access_revision);
        self.last = last_id(&tables.snapshot(), self.slot, last_of(&self.meta))?;
        self.head = Head::read(&tables.snapshot(), self.slot)?;
        self.control = Control::read(&tables.snapshot(), self.slot)?;
        self.is_swept = self.head.through == 0;
        self.fresh.clear();
        self.shared.publish(&self.meta, &self.head, &self.control);
        activated.clear_outdated(&self.engine);
        Ok(())
    }

    /// Replaces the state with an empty one. Readers do not see the empty state: they wait until the state
    /// has been fetched again from another replica.
    fn reset_to_empty(&mut self) -> Result<(), StoreError> {
        if let Some(staging) = self.staging.take() {
            staging.cancel();
        }
        (self.slot, self.meta) = slots::reset_to_empty(&self.engine, self.slot, &self.meta)?;
        (self.last, self.durable) = (EntryId::NONE, DurableIndex::default());
        self.access_revision = 0;
        (self.head, self.control, self.is_swept) = (Head::default(), Control::default(), true);
        self.fresh.clear();
        self.shared.applied(self.meta.applied);
        Ok(())
    }

    fn fail(&mut self, stop: impl Into<Stop>) -> MachineError {
        self.broken = true;
        self.engine.stop_machine(self.meta.group, stop.into())
    }

    fn usable(&self) -> Result<(), MachineError> {
        if self.broken {
            return Err(MachineError::new(format!(
                "log of group {}: an earlier failure left it unusable until a restart",
                self.meta.group
            )));
        }
        Ok(())
    }
}

impl StateMachine for LogMachine {
    fn applied(&self) -> LogIndex {
        self.meta.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        self.usable()?;
        let bytes = batch.iter().filter_map(|entry| entry.command.as_ref()).map(Bytes::len).sum();
        crate::Tenant::account(&*self.shared).count_applied(Applied {
            commands: batch.len(),
            bytes,
            ..Applied::default()
        });
        self.apply_batch(batch).map_err(|e| self.fail(e))
    }

    fn is_long_running(&self, batch: &[Committed]) -> bool {
        let trims =
            |command| matches!(Admission::of(command, 0), Admission::Execute(it) if Trim::frees_space(&it));
        !self.is_swept || batch.iter().filter_map(|entry| entry.command.as_ref()).any(trims)
    }

    fn admitted_on_full_disk(&self) -> Admitted {
        Admitted::Some(|command| {
            Admission::fits_full_disk(command, |it| Trim::frees_space(it) || Step::is_urgent(it))
        })
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        self.usable()?;
        let applied = self.meta.applied;
        self.engine
            .tables()
            .db
            .persist_through(self.last_commit)
            .map_err(|e| machine_error(self.meta.group, e))?;
        Ok(applied)
    }

    fn start_sync(&mut self, done: SyncDone) {
        match self.usable() {
            Ok(()) => self.engine.start_sync(&self.meta, self.last_commit, done),
            Err(error) => done(Err(error)),
        }
    }

    fn durable_index(&mut self) -> LogIndex {
        if self.broken {
            return LogIndex::ZERO;
        }
        self.durable.get(self.last_commit, self.meta.applied, self.engine.tables().db.durable_commit())
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        self.usable()?;
        let reader = self.shared.unguarded_image().map_err(|e| machine_error(self.meta.group, e))?;
        Ok(Box::new(reader.with_size_hint(self.meta.written_bytes)))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        let sink = SnapshotReceiver::<LogRecords>::begin(&self.engine, &self.meta, &mut self.staging, index);
        Ok(Box::new(sink.map_err(|e| machine_error(self.meta.group, e))?))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        if let Err(e) = self.activate_image(index) {
            // Mark only this state machine as broken, not the engine: a missing snapshot does not mean that
            // the engine's files are damaged.
            self.broken = true;
            return Err(machine_error(self.meta.group, e));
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
