//! The reasons why the state machine of a keyspace or a log stops.

use pontoon_node::internal::UnknownCommand;
use pontoon_node::state_machine::MachineError;
use pontoon_raft_core::types::GroupId;

use super::{Engine, machine_error};
use crate::error::StoreError;

/// The reason why a state machine cannot apply an entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stop {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Unknown(#[from] UnknownCommand),
}

impl Engine {
    /// Records why a group's state machine stops, and returns the error for the node.
    pub(crate) fn stop_machine(&self, group: GroupId, stop: Stop) -> MachineError {
        match stop {
            Stop::Store(error) => {
                self.tables().report(group, &error);
                machine_error(group, error)
            }
            Stop::Unknown(unknown) => {
                // The state is intact, and a later release continues from it.
                self.tables().spared_from_replacement().insert(group);
                MachineError::with_source(format!("state of group {group}"), unknown)
            }
        }
    }
}
