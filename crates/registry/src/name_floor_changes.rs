//! Applies the changes of the registry that concern the floors of reused names. `name_floors.rs` has the records and the design.

use prost::Message as _;

use super::commands::MetaReply;
use super::group_record::GroupRecord;
use super::name_floors::{NameFloor, RecordPositions};
use super::records::{GroupKind, Registry};

impl GroupRecord {
    /// The name under which the group's position is recorded. Indexes and revisions are unrelated, so logs have their own names.
    #[must_use]
    pub fn floor_name(&self) -> Option<String> {
        match self.kind() {
            GroupKind::Kv => Some(self.name.clone()),
            GroupKind::Log => Some(format!("log/{}", self.name)),
            GroupKind::Meta => None,
        }
    }
}

impl Registry {
    /// The floor of a keyspace or log; `None` if none of its names has led to another one.
    #[must_use]
    pub fn name_floor(&self, group: u64) -> Option<NameFloor> {
        self.groups.name_floors.of_group(group)
    }

    /// Gives a keyspace or log the floor of its name, after it was created or undeleted.
    pub(super) fn take_name(&mut self, group: u64, is_new: bool) {
        let Some(record) = self.groups.get(&group) else { return };
        let Some(name) = record.floor_name() else { return };
        let aliases = record.aliases().to_vec();
        let floors = &mut self.groups.name_floors;
        floors.take_name(group, &name);
        for alias in &aliases {
            floors.take_alias(group, alias);
        }
        if is_new {
            floors.guess(group, &name);
        }
    }

    /// Returns `None` if the bytes are not a [`RecordPositions`].
    pub(super) fn apply_positions(&mut self, command: &[u8]) -> Option<MetaReply> {
        let command = RecordPositions::decode(command).ok().filter(|it| !it.positions.is_empty())?;
        for position in command.positions {
            self.groups.name_floors.record(position);
        }
        Some(MetaReply::default())
    }
}
