//! Applies the changes of the registry that concern the floors of reused names. `name_floors.rs` has the records and the design.

use prost::Message as _;

use super::commands::MetaReply;
use super::name_floors::{NameFloor, RecordPositions};
use super::records::{GroupKind, Registry};

impl Registry {
    /// The floor of a keyspace; `None` if none of its names has led to another keyspace.
    #[must_use]
    pub fn name_floor(&self, group: u64) -> Option<NameFloor> {
        self.groups.name_floors.of_group(group)
    }

    /// Gives a keyspace the floor of its name, after it was created or undeleted.
    pub(super) fn take_name(&mut self, group: u64, is_new: bool) {
        let Some(record) = self.groups.get(&group).filter(|it| it.kind() == GroupKind::Kv) else { return };
        let (name, aliases) = (record.name.clone(), record.aliases().to_vec());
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
