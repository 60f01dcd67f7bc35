//! The send queues that wait for one store's tokens, and their estimated sizes. A *send queue* is one
//! follower's backlog of unsent log entries.

use std::collections::BTreeMap;

use pontoon_raft_core::types::{GroupId, ReplicaId};

use crate::fifo::Fifo;

/// Identifies one follower of one group, and so its backlog of unsent entries.
pub(crate) type StreamKey = (GroupId, ReplicaId);

/// The followers whose backlog (send queue) waits for tokens, in FIFO order. Each appears at most once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queues {
    line: Fifo<StreamKey>,
    /// The size of each follower's backlog when it was last registered, in bytes.
    wants: BTreeMap<StreamKey, u64>,
    total: u64,
}

impl Queues {
    /// Registers a follower's backlog of about `wants` bytes. A follower that is already waiting keeps its
    /// position.
    pub(crate) fn join(&mut self, key: StreamKey, wants: u64) {
        self.line.join(key);
        self.total = self.total.saturating_add(wants);
        let before = self.wants.insert(key, wants).unwrap_or(0);
        self.total = self.total.saturating_sub(before);
    }

    /// Removes the follower that has waited longest for send tokens, and returns it with the size of its
    /// backlog of unsent entries.
    pub(crate) fn pop(&mut self) -> Option<(StreamKey, u64)> {
        let key = self.line.pop()?;
        Some((key, self.forget(key)))
    }

    pub(crate) fn leave(&mut self, key: StreamKey) {
        self.line.leave(key);
        self.forget(key);
    }

    fn forget(&mut self, key: StreamKey) -> u64 {
        let wanted = self.wants.remove(&key).unwrap_or(0);
        self.total = self.total.saturating_sub(wanted);
        wanted
    }

    /// Returns the total size of the followers' backlogs of unsent entries that wait for send tokens, in
    /// bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.total
    }

    pub(crate) fn contains(&self, key: StreamKey) -> bool {
        self.line.contains(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.line.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.line.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = StreamKey> + '_ {
        self.line.iter()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};

    use super::*;

    #[test]
    fn the_total_covers_only_waiting_queues() {
        let key = |group| (GroupId(group), ReplicaId { store: StoreId(2), number: 1 });
        let mut queues = Queues::default();
        queues.join(key(1), 10);
        queues.join(key(2), 20);
        queues.join(key(1), 15);
        assert_eq!((queues.bytes(), queues.len()), (35, 2));
        assert_eq!(queues.pop(), Some((key(1), 15)));
        queues.leave(key(2));
        queues.leave(key(2));
        assert_eq!((queues.bytes(), queues.pop()), (0, None));
    }
}
