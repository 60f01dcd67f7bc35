//! The life of slots: a new group's first one, images that are staged, the one that becomes live. For every kind of
//! state machine that the engine holds.

use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::background::Clear;
use crate::db::{Batch, Table};
use crate::engine::Engine;
use crate::error::StoreError;
use crate::mvcc::slot::{self, SlotMeta, SlotState};

/// The live slot of a group; a new and empty one if it has none here.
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

/// Whether an entry is the next one for a state; `false` if it was applied before the restart.
///
/// # Errors
/// Entries are missing.
pub(crate) fn is_next(meta: &SlotMeta, index: LogIndex) -> Result<bool, StoreError> {
    let next = meta.applied.next();
    if index > next {
        // What is on the disk is as it should be, so this is no damage.
        let gap = format!("the log has a gap: expected entry {next}, got {index}");
        return Err(std::io::Error::other(gap).into());
    }
    Ok(index == next)
}

/// A new and empty state takes the place of the group's live one, durably. The old slot is emptied in the background.
pub(crate) fn begin_anew(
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

/// Gives up the finished images of a group that its live state, at `applied`, has overtaken.
pub(crate) fn discard_overtaken(
    engine: &Engine,
    group: GroupId,
    applied: LogIndex,
) -> Result<(), StoreError> {
    let tables = engine.tables();
    for (slot, mut meta) in engine.images_of(group)? {
        // A finished image that is newer than the state may be what the log begins after already: it stays until one is
        // activated.
        if meta.state == SlotState::Staged && meta.applied <= applied {
            meta.state = SlotState::Dead;
            tables.put_slot(slot, &meta)?;
            engine.submit(Clear::new(slot));
        }
    }
    Ok(())
}

/// A slot that has become live, and those that nobody needs any more.
pub(crate) struct Activated {
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
    outdated: Vec<u64>,
}

impl Activated {
    /// Empties the slots of before. Call it when nobody reads them any more.
    pub(crate) fn clear_outdated(self, engine: &Engine) {
        for slot in self.outdated {
            engine.submit(Clear::new(slot));
        }
    }
}

/// Makes the finished image as of `index` the state of the group whose live slot is `old`, durably; `None` if it is what
/// `old` has already.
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
            // Activated before a crash that came before the caller could note it.
            return Ok(None);
        }
        return Err(StoreError::damaged(format!("no finished image as of entry {index} is staged")));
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
