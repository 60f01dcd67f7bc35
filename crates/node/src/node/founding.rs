//! Many replicas are opened at once: a cluster gets thousands of keyspaces in one go, and each would wait for a sync of the disk.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use pontoon_raft_core::types::{GroupId, ReplicaId};

use super::Node;
use super::opening::Birth;
use crate::error::OpenGroupError;
use crate::state_machine::StateMachine;

/// So many new groups elect their leaders at once; more do it some at a time, or when somebody needs them.
const FEW: usize = 16;

/// A replica that is to be opened as [`Node::open_group`] does it.
pub struct Opening {
    /// Its group.
    pub group: GroupId,
    /// The group's first configuration.
    pub voters: Vec<ReplicaId>,
    /// Its state machine.
    pub machine: Box<dyn StateMachine>,
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opening").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Node {
    /// Opens replicas as [`Node::open_group`] does one; the first records of those that are new are written together. Returns what
    /// became of each, in their order. Blocks on the disk.
    pub fn open_groups(&self, openings: Vec<Opening>) -> Vec<Result<(), OpenGroupError>> {
        let _one_at_a_time = self.inner.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut seen, mut first_records) = (BTreeSet::new(), Vec::new());
        let first =
            openings.iter().map(|Opening { group, voters, machine }| -> Result<bool, OpenGroupError> {
                if !seen.insert(*group)
                    || self.shared(*group).is_some()
                    || self.inner.log.replica(*group).is_some()
                {
                    return Ok(false);
                }
                first_records.push(self.first_record(*group, Birth::Founding(voters), machine.as_ref())?);
                Ok(true)
            });
        let first: Vec<_> = first.collect();
        if !first_records.is_empty() {
            // If that fails, each of them is missed when it is opened.
            self.write_first(first_records);
        }
        let are_many = openings.len() > FEW;
        let open = |opening: Opening, is_new: bool| {
            let Opening { group, voters, machine } = opening;
            if self.shared(group).is_some() {
                return Ok(());
            }
            self.open_known(group, Birth::Founding(&voters), machine, is_new, !is_new || are_many)
        };
        openings.into_iter().zip(first).map(|(opening, is_new)| open(opening, is_new?)).collect()
    }
}
