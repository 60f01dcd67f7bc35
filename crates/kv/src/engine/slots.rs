//! The lifecycle of slots, the key prefixes under which copies of a group's state are stored: creating a
//! group's first slot, staging a received snapshot in a new one, and activating it. Keyspaces and logs both
//! use this.

use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::db::{Batch, Table};
use crate::engine::Engine;
use crate::engine::background::Clear;
use crate::error::StoreError;
use crate::mvcc::slot::{self, SlotMeta, SlotState};

/// Returns the slot (key prefix) of a group's live state, creating an empty state if it has none on this
/// store.
pub(crate) fn live_or_new(engine: &Engine, group: GroupId) -> Result<(u64, SlotMeta), StoreError> {
    let tables = engine.tables();
    engine.dormant().remove(&group);
    if let Some(found) = tables.live_slot(group)? {
        return Ok(found);
    }
    let slot = engine.take_slot();
    let meta = SlotMeta::new(group, SlotState::Live);
    let mut batch = Batch::default();
    batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
    batch.insert(Table::Meta, slot::group_key(group), slot.to_be_bytes());
    tables.db.commit(&batch)?;
    Ok((slot, meta))
}

/// Whether the log entry at `index` is the next one to apply; `false` if it was applied before the restart.
///
/// # Errors
/// Entries before `index` are missing.
pub(crate) fn is_next(meta: &SlotMeta, index: LogIndex) -> Result<bool, StoreError> {
    let next = meta.applied.next();
    if index > next {
        // The engine's files are intact, so this is not reported as damage.
        let gap = format!("the log has a gap: expected entry {next}, got {index}");
        return Err(std::io::Error::other(gap).into());
    }
    Ok(index == next)
}

/// Durably replaces the group's live state with an empty one. The old state is deleted in the background.
pub(crate) fn reset_to_empty(
    engine: &Engine,
    old: u64,
    old_meta: &SlotMeta,
) -> Result<(u64, SlotMeta), StoreError> {
    let tables = engine.tables();
    let slot = engine.take_slot();
    let meta = SlotMeta::new(old_meta.group, SlotState::Live);
    let dead = SlotMeta { state: SlotState::Dead, ..old_meta.clone() };
    let mut batch = Batch::default();
    batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
    batch.insert(Table::Meta, slot::meta_key(old), dead.encode());
    batch.insert(Table::Meta, slot::group_key(meta.group), slot.to_be_bytes());
    tables.db.commit(&batch)?;
    tables.db.persist()?;
    engine.submit(Clear::new(old));
    Ok((slot, meta))
}

/// Discards the snapshots that a group has received but not activated, if its live state has already applied
/// their last entry. `applied` is the live state's applied index.
pub(crate) fn discard_overtaken(
    engine: &Engine,
    group: GroupId,
    applied: LogIndex,
) -> Result<(), StoreError> {
    let tables = engine.tables();
    for (slot, mut meta) in engine.images_of(group)? {
        // Discard only received snapshots that the live state has caught up with. A newer one must be kept
        // until a snapshot is activated, because the Raft log may already be compacted up to it.
        if meta.state == SlotState::Staged && meta.applied <= applied {
            meta.state = SlotState::Dead;
            tables.put_slot(slot, &meta)?;
            engine.submit(Clear::new(slot));
        }
    }
    Ok(())
}

/// The result of activating a snapshot: the slot (key prefix) that has become live, and the slots that it
/// made obsolete.
pub(crate) struct Activated {
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
    outdated: Vec<u64>,
}

impl Activated {
    /// Deletes the records of the obsolete states in the background. Call it once readers use the new state.
    pub(crate) fn clear_outdated(self, engine: &Engine) {
        for slot in self.outdated {
            engine.submit(Clear::new(slot));
        }
    }
}

/// Durably makes the staged snapshot at `index` the group's state, in place of the slot `old`. Returns `None` if `old`
/// already includes that entry.
pub(crate) fn activate(
    engine: &Engine,
    old: u64,
    old_meta: &SlotMeta,
    index: LogIndex,
) -> Result<Option<Activated>, StoreError> {
    let (group, tables) = (old_meta.group, engine.tables());
    let staged = |(_, m): &(u64, SlotMeta)| m.state == SlotState::Staged && m.applied == index;
    let Some((slot, mut meta)) = engine.images_of(group)?.into_iter().find(staged) else {
        if old_meta.applied >= index {
            // The snapshot was already activated, just before a crash that kept the caller from recording
            // that.
            return Ok(None);
        }
        return Err(StoreError::damaged(format!("no complete snapshot as of entry {index} is staged")));
    };
    meta.state = SlotState::Live;
    let dead = SlotMeta { state: SlotState::Dead, ..old_meta.clone() };
    let mut batch = Batch::default();
    batch.insert(Table::Meta, slot::meta_key(slot), meta.encode());
    batch.insert(Table::Meta, slot::meta_key(old), dead.encode());
    batch.insert(Table::Meta, slot::group_key(group), slot.to_be_bytes());
    let mut outdated = vec![old];
    for (other, mut meta) in engine.images_of(group)? {
        if meta.state == SlotState::Staged && meta.applied <= index && other != slot {
            meta.state = SlotState::Dead;
            batch.insert(Table::Meta, slot::meta_key(other), meta.encode());
            outdated.push(other);
        }
    }
    tables.db.commit(&batch)?;
    tables.db.persist()?;
    Ok(Some(Activated { slot, meta, outdated }))
}
