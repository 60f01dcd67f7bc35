//! The methods of [`LogStore`] that remove destroyed replicas from its files.

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, ReplicaId};

use super::LogStore;
use crate::erasure::{Erasure, ErasureStatus};

impl LogStore {
    /// Begins to remove the entries of all replicas that were destroyed so far from the store's files. It replaces an erasure
    /// in progress. The work is background maintenance until `urgent_at`, and urgent from then on.
    ///
    /// It rewrites the cold tier and checkpoints the whole journal, so let one erasure serve many replicas.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn begin_erasure(&self, urgent_at: Instant) {
        let shared = &self.inner.shared;
        shared.lock().erasure = Erasure::Requested { urgent_at };
        shared.checkpoint_work.notify();
    }

    /// Returns the state of the last erasure since the store was opened.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn erasure(&self) -> ErasureStatus {
        let state = self.inner.shared.lock();
        match state.erasure.status() {
            ErasureStatus::Running if !state.takes_writes() => ErasureStatus::Stopped,
            status => status,
        }
    }

    /// Returns every group that has or had a replica on this store, sorted, each with its latest replica.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn known_replicas(&self) -> Vec<(GroupId, ReplicaId)> {
        let state = self.inner.shared.lock();
        let destroyed = state.tombs.iter().filter(|(id, _)| !state.groups.contains_key(id));
        let live = state.groups.iter().map(|(id, group)| (*id, group.replica));
        let mut known: Vec<_> = live.chain(destroyed.map(|(id, tomb)| (*id, tomb.replica))).collect();
        drop(state);
        known.sort_unstable_by_key(|(id, _)| *id);
        known
    }
}
