//! Tracks the group's last command, with which prerequisites are compared, through truncations, compactions and restarts.
//!
//! A truncation stops at the commit index. The last committed command and the uncommitted ones therefore suffice, and the log is
//! never read.

use std::collections::VecDeque;

use crate::types::{Entry, EntryId, LogIndex, Payload, SnapshotMeta, Term};

/// The last command of a group, committed or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastCommand {
    /// The log has no command after this index. It is the command's own index, unless the replica has started from a later
    /// snapshot.
    pub index: LogIndex,
    /// The only prerequisite that holds; [`EntryId::NONE`] if the group has had no command. If the command has no id, or its
    /// snapshot does not record it, this is an id that the core derives from the position in the log.
    pub id: EntryId,
}

/// Returns a substitute for a missing id. It differs for each position, so a stale prerequisite never matches it.
fn positional_id(term: Term, index: LogIndex) -> EntryId {
    EntryId(!((u128::from(term.0) << 64) | u128::from(index.0)))
}

#[derive(Clone, Debug)]
pub(crate) struct LastCommands {
    committed: LastCommand,
    /// The commands after the commit index, in log order.
    uncommitted: VecDeque<LastCommand>,
}

impl LastCommands {
    pub(crate) fn new(snapshot: &SnapshotMeta) -> Self {
        let id = match snapshot.last_command {
            Some(id) => id,
            None if snapshot.index == LogIndex::ZERO => EntryId::NONE,
            None => positional_id(snapshot.term, snapshot.index),
        };
        Self { committed: LastCommand { index: snapshot.index, id }, uncommitted: VecDeque::new() }
    }

    pub(crate) fn last(&self) -> LastCommand {
        self.uncommitted.back().copied().unwrap_or(self.committed)
    }

    /// Returns [`SnapshotMeta::last_command`] for a snapshot at a committed index.
    pub(crate) fn in_snapshot(&self, index: LogIndex) -> Option<EntryId> {
        (self.committed.index <= index).then_some(self.committed.id)
    }

    pub(crate) fn append(&mut self, entry: &Entry) {
        if matches!(entry.payload, Payload::Command(_)) {
            let id =
                if entry.id == EntryId::NONE { positional_id(entry.term, entry.index) } else { entry.id };
            self.uncommitted.push_back(LastCommand { index: entry.index, id });
        }
    }

    pub(crate) fn commit(&mut self, index: LogIndex) {
        let count = self.uncommitted.partition_point(|command| command.index <= index);
        self.committed = self.uncommitted.drain(..count).next_back().unwrap_or(self.committed);
    }

    /// Forgets the commands at and after `from`.
    pub(crate) fn truncate(&mut self, from: LogIndex) {
        self.uncommitted.truncate(self.uncommitted.partition_point(|command| command.index < from));
    }

    pub(crate) fn shrink(&mut self) {
        self.uncommitted.shrink_to_fit();
    }
}
