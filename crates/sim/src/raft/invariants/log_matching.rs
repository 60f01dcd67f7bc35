//! Log matching (thesis figure 3.2), in inductive form: on all replicas, entries with the same index and term have the
//! same content and the same preceding term. Unsynced, unsent entries that a sole voter loses in a crash are exempt:
//! its vote is lost with them, so it may lead the same term again.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use pontoon_raft_core::{LogIndex, ReplicaId, Term};

use super::{Violation, violated};
use crate::raft::disk::Written;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct LogMatching(BTreeMap<(LogIndex, Term), (u64, Term)>);

impl LogMatching {
    pub(super) fn written(&mut self, id: ReplicaId, written: &Written) -> Result<(), Violation> {
        let mut prev_term = written.prev_term;
        for entry in &written.entries {
            let mut hasher = DefaultHasher::new();
            entry.hash(&mut hasher);
            let this = (hasher.finish(), prev_term);
            let known = *self.0.entry((entry.index, entry.term)).or_insert(this);
            if known != this {
                let detail = format!(
                    "entry {} of term {} on {id} differs from that of other replicas",
                    entry.index, entry.term
                );
                return violated("log matching", detail);
            }
            prev_term = entry.term;
        }
        Ok(())
    }
}
