//! Opens replicas in bulk. A cluster may get thousands of keyspaces at once, and a disk sync for each would be too
//! slow.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use pontoon_raft_core::types::{GroupId, ReplicaId};

use super::Node;
use super::opening::Creation;
use crate::error::OpenGroupError;
use crate::state_machine::StateMachine;

/// Up to this many new groups elect their leaders immediately. In a larger batch, elections are staggered, or start
/// with a group's first request.
const IMMEDIATE_ELECTIONS_MAX: usize = 16;

/// The arguments of [`Node::open_group`], for [`Node::open_groups`].
pub struct Opening {
    /// The group.
    pub group: GroupId,
    /// The group's initial voters.
    pub voters: Vec<ReplicaId>,
    /// The replica's state machine.
    pub machine: Box<dyn StateMachine>,
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opening").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Node {
    /// Opens several replicas like [`Node::open_group`], and creates the new ones in a single write. Returns one
    /// result per opening, in order. Blocks on disk I/O.
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn open_groups(&self, openings: Vec<Opening>) -> Vec<Result<(), OpenGroupError>> {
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
                first_records.push(self.first_record(
                    *group,
                    Creation::Bootstrap(voters),
                    machine.as_ref(),
                )?);
                Ok(true)
            });
        let first: Vec<_> = first.collect();
        if !first_records.is_empty() {
            // The result can be ignored: if the write fails, opening each of these groups below
            // (`open_known`) returns an error.
            self.write_first(first_records);
        }
        let are_many = openings.len() > IMMEDIATE_ELECTIONS_MAX;
        let open = |opening: Opening, is_new: bool| {
            let Opening { group, voters, machine } = opening;
            if self.shared(group).is_some() {
                return Ok(());
            }
            self.open_known(group, Creation::Bootstrap(&voters), machine, is_new, !is_new || are_many)
        };
        openings.into_iter().zip(first).map(|(opening, is_new)| open(opening, is_new?)).collect()
    }
}
