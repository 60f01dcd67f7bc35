//! No acknowledged command is lost, and none is executed twice, even though clients retry commands that were reported
//! as overwritten.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_raft_core::{EntryId, ReplicaId};

use super::{Violation, violated};
use crate::raft::machine::Machine;

/// The commands that were acknowledged to clients.
#[derive(Clone, Debug, Default, Hash)]
pub struct Acknowledged {
    acknowledged: BTreeSet<EntryId>,
    /// Each command's position in the execution order, as first observed.
    places: BTreeMap<EntryId, usize>,
}

impl Acknowledged {
    /// Records that a client received a success response.
    pub fn acknowledge(&mut self, id: EntryId) {
        self.acknowledged.insert(id);
    }

    /// The number of acknowledged commands.
    pub fn len(&self) -> usize {
        self.acknowledged.len()
    }

    /// Whether no command was acknowledged to a client.
    pub fn is_empty(&self) -> bool {
        self.acknowledged.is_empty()
    }

    /// Checks that a replica executes command `id` at the same position, `place`, as every earlier execution of it.
    pub fn executes(&mut self, replica: ReplicaId, id: EntryId, place: usize) -> Result<(), Violation> {
        let first = *self.places.entry(id).or_insert(place);
        if first != place {
            let detail = format!("{replica} executes command {id} as number {place}; it was number {first}");
            return violated("executed once", detail);
        }
        Ok(())
    }

    /// Checks that a fully caught-up state machine has executed every acknowledged command, and no command twice.
    pub fn check(&self, machine: &Machine) -> Result<(), Violation> {
        let mut executed = BTreeSet::new();
        for id in &machine.executed {
            if !executed.insert(*id) {
                return violated("executed once", format!("command {id} was executed twice"));
            }
        }
        match self.acknowledged.iter().find(|id| !executed.contains(id)) {
            Some(lost) => violated("no acknowledged command lost", format!("command {lost} is gone")),
            None => Ok(()),
        }
    }
}
