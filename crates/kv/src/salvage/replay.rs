//! Applies the Raft log of a stopped store to a copy of a state, in a scratch engine.

use std::ops::Range;
use std::path::Path;

use pontoon_node::state_machine::{Committed, StateMachine};
use pontoon_raft_core::types::{Entry, GroupId, Payload};

use super::{StoppedEngine, StoppedState};
use crate::db::{Batch, Snapshot, Table};
use crate::engine::layout;
use crate::error::StoreError;
use crate::mvcc::keys;
use crate::mvcc::records::{Current, Revision};
use crate::mvcc::slot::{self, SlotMeta, SlotState};
use crate::{Engine, EngineOptions};

const BATCH_BYTES: usize = 1 << 20;

impl StoppedEngine {
    /// Applies a group's `entries` to a copy of `base`, or to an empty state, up to the first that is missing or needs a lost
    /// record. Returns `None` if no entry can be applied, or if the result would lack a version of `base`. The result reads the
    /// files in the empty directory `scratch`.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn replay(
        base: Option<(&Self, &StoppedState)>,
        group: GroupId,
        is_log: bool,
        entries: &[Entry],
        scratch: &Path,
    ) -> Result<Option<(Self, StoppedState)>, StoreError> {
        let engine = Engine::open(scratch, &EngineOptions::default())?;
        if let Some((stopped, state)) = base
            && !stopped.copy_state(state, &engine)?
        {
            return Ok(None);
        }
        let machine = match is_log {
            true => engine.open_log(group).map(|machine| Box::new(machine) as Box<dyn StateMachine>),
            false => engine.open_keyspace(group).map(|machine| Box::new(machine) as Box<dyn StateMachine>),
        };
        let Ok(mut machine) = machine else { return Ok(None) };
        let before = machine.applied();
        let later = entries.iter().filter(|entry| entry.index > before).zip(before.0 + 1..);
        for (Entry { index, term, id, payload }, _) in
            later.take_while(|(entry, next)| entry.index.0 == *next)
        {
            let command = if let Payload::Command(command) = payload { Some(command.clone()) } else { None };
            let entry = Committed { index: *index, term: *term, id: *id, command, wants_reply: false };
            // The caller sees from the applied index which entries are left.
            if machine.apply(&[entry]).is_err() {
                break;
            }
        }
        let live = engine.tables().live_slot(group)?;
        let Some((slot, meta)) = live.filter(|(_, meta)| meta.applied > before) else { return Ok(None) };
        let snapshot = engine.tables().snapshot();
        if let Some((stopped, state)) = base
            && !stopped.are_later_versions_in(state, &snapshot, meta.compact_revision)?
        {
            return Ok(None);
        }
        let snapshot = base.map(|(stopped, _)| snapshot.with_holes_of(&stopped.snapshot)).unwrap_or(snapshot);
        let is_scavenged = base.is_some_and(|(stopped, _)| stopped.is_scavenged);
        let state = StoppedState {
            slot,
            applied: Some(meta.applied),
            meta: Some(meta),
            ..StoppedState::absent(group)
        };
        Ok(Some((
            Self {
                snapshot,
                is_scavenged,
                checked_bytes: 0,
                manifest_error: None,
                corrected: Vec::new(),
                lost_manifest: None,
                _lock: None,
            },
            state,
        )))
    }

    /// Returns the keys of the versions that follow the revision of scavenged metadata. A checkpoint writes the versions first, so an
    /// interrupted one leaves some. The replay writes them again.
    fn later_versions(&self, state: &StoppedState) -> Option<Range<Vec<u8>>> {
        let meta =
            state.meta.as_ref().filter(|_| layout::is_lost(&self.snapshot, &slot::meta_key(state.slot)))?;
        let first = keys::history_key(state.slot, Revision { main: meta.revision + 1, sub: 0 });
        Some(first.to_vec()..layout::keys_of(state.slot).end)
    }

    fn are_later_versions_in(
        &self,
        state: &StoppedState,
        replayed: &Snapshot,
        compact_revision: i64,
    ) -> Result<bool, StoreError> {
        let Some(later) = self.later_versions(state) else { return Ok(true) };
        for record in self.snapshot.range(Table::History, later) {
            let (key, version) = record?;
            let is_compacted = keys::revision_of(&key)?.main <= compact_revision;
            if !replayed.get(Table::History, &key)?.map_or(is_compacted, |again| again == version) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the readable records of `state` the live state in `engine`. Returns `false` if its applied index is unknown.
    fn copy_state(&self, state: &StoppedState, engine: &Engine) -> Result<bool, StoreError> {
        let Some(meta) = state.meta.clone() else { return Ok(false) };
        let later = self.later_versions(state);
        let (db, mut batch) = (&engine.tables().db, Batch::default());
        for (table, range) in layout::records_of(state.slot) {
            let mut records = self.snapshot.range(table, range);
            while let Some((key, value)) = records.next_ref()? {
                match (table, &later) {
                    (Table::History, Some(later)) if *key >= *later.start => break,
                    // The scavenged metadata is outdated, and the key's earlier record is gone.
                    (Table::Current, Some(_))
                        if Current::decode(value).is_ok_and(|it| it.revision.main > meta.revision) =>
                    {
                        return Ok(false);
                    }
                    _ => batch.insert(table, key, value),
                }
                if batch.bytes() >= BATCH_BYTES {
                    db.load(&std::mem::take(&mut batch))?;
                }
            }
        }
        db.load(&std::mem::take(&mut batch))?;
        batch.insert(Table::Meta, slot::group_key(meta.group), state.slot.to_be_bytes());
        batch.insert(
            Table::Meta,
            slot::meta_key(state.slot),
            SlotMeta { state: SlotState::Live, ..meta }.encode(),
        );
        db.load(&batch).map(|_| true)
    }
}
