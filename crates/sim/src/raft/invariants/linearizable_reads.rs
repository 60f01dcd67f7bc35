//! Linearizable reads (thesis 6.4): a read index is at least the highest index that any replica knew to be committed
//! when the read was requested. Each request gets exactly one response.

use std::collections::BTreeMap;

use pontoon_raft_core::{LogIndex, ReadOutcome, ReplicaId};

use super::{Violation, violated};

/// Tracks the pending reads.
#[derive(Clone, Debug, Default, Hash)]
pub struct LinearizableReads {
    /// Per id (context) of a pending read: the replica that received the request, and the group's highest
    /// commit index at that time.
    waiting: BTreeMap<u64, (ReplicaId, LogIndex)>,
    asked: u64,
    /// The number of reads that received a read index.
    pub served: u64,
}

impl LinearizableReads {
    /// Records a read request at replica `id`. Returns a new id (context) for the read.
    pub fn ask(&mut self, id: ReplicaId, committed: LogIndex) -> u64 {
        self.asked += 1;
        self.waiting.insert(self.asked, (id, committed));
        self.asked
    }

    /// Checks the outcome of a read.
    pub fn ends(&mut self, id: ReplicaId, outcome: ReadOutcome) -> Result<(), Violation> {
        let Some((asked, floor)) = self.waiting.remove(&outcome.context) else {
            return violated("one answer per read", format!("{id} answers {} again", outcome.context));
        };
        if asked != id {
            return violated("one answer per read", format!("{id} responds to a read that {asked} received"));
        }
        if let Some(index) = outcome.index {
            self.served += 1;
            if index < floor {
                let detail = format!("{id} reads at {index}, though {floor} was committed when it was asked");
                return violated("linearizable reads", detail);
            }
        }
        Ok(())
    }

    /// Drops the pending reads of a crashed replica.
    pub fn died(&mut self, id: ReplicaId) {
        self.waiting.retain(|_, (asked, _)| *asked != id);
    }

    /// The number of pending reads.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }
}
