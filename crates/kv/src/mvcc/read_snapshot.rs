//! A read snapshot of a group's state.

use std::sync::Arc;

use pontoon_raft_core::types::GroupId;

use crate::db::{Snapshot, Table};
use crate::engine::tables::Tables;
use crate::error::StoreError;
use crate::mvcc::compaction;
use crate::mvcc::slot::{self, SlotMeta};
use crate::mvcc::view::Committed;

/// A consistent read snapshot of a group's live state, with its metadata.
pub(crate) struct ReadSnapshot<'a> {
    pub(crate) tables: &'a Arc<Tables>,
    pub(crate) snapshot: Snapshot,
    pub(crate) slot: u64,
    pub(crate) meta: SlotMeta,
}

impl<'a> ReadSnapshot<'a> {
    /// Looks up the group's live state in a snapshot of the whole database.
    pub(crate) fn of_group(
        tables: &'a Arc<Tables>,
        snapshot: Snapshot,
        group: GroupId,
    ) -> Result<Self, StoreError> {
        let missing = || StoreError::damaged(format!("meta: group {group} has no live slot"));
        let record = snapshot.get(Table::Meta, slot::group_key(group))?.ok_or_else(missing)?;
        let slot = slot::decode_group(&record)?;
        let meta = compaction::meta_in(&snapshot, slot)?.ok_or_else(missing)?;
        Ok(Self { tables, snapshot, slot, meta })
    }

    pub(crate) fn committed(&self) -> Committed<'_> {
        Committed { snapshot: &self.snapshot, slot: self.slot }
    }
}
