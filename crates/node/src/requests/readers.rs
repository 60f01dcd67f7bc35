//! Reads whose index is confirmed but not yet applied.
//!
//! A linearizable read starts with a read barrier. The shard batches the readers of a round and requests one read
//! index from the core (`shard/routing.rs`); a follower forwards that request to the leader. The leader records its commit
//! index, and confirms its leadership with a round of heartbeats (Raft thesis 6.4). Once this store has applied that
//! index, the reader reads a snapshot of the state, concurrently with writes. Reads depend on a clock only if leases
//! are enabled (`requests/read_leases.rs`).

use std::collections::BTreeMap;

use pontoon_raft_core::types::LogIndex;
use tokio::sync::oneshot;

use crate::error::ReadError;

/// The result of a read barrier: the index that this store has applied.
pub(crate) type ReadResult = Result<LogIndex, ReadError>;

/// With fewer waiting linearizable reads than this, the cancelled ones are not worth pruning.
const PRUNE_READERS_MIN: usize = 64;

/// The linearizable reads that wait for their read index to be applied, keyed by that index.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    waiting: BTreeMap<LogIndex, Vec<oneshot::Sender<ReadResult>>>,
    len: usize,
    /// The number of waiting reads that remained when the cancelled ones were last pruned.
    len_after_pruning: usize,
}

impl Readers {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds linearizable reads that wait for `index` to be applied. Prunes cancelled ones whenever the total
    /// has doubled, because timed-out reads would otherwise accumulate for as long as nothing is applied.
    pub(crate) fn add(
        &mut self,
        index: LogIndex,
        readers: impl IntoIterator<Item = oneshot::Sender<ReadResult>>,
    ) {
        let at = self.waiting.entry(index).or_default();
        let before = at.len();
        at.extend(readers);
        self.len += at.len() - before;
        if self.len >= PRUNE_READERS_MIN.max(2 * self.len_after_pruning) {
            self.waiting.retain(|_, readers| {
                readers.retain(|reader| !reader.is_closed());
                !readers.is_empty()
            });
            self.len = self.waiting.values().map(Vec::len).sum();
            self.len_after_pruning = self.len;
        }
    }

    /// Removes and returns the readers that wait for `index` or less.
    pub(crate) fn take_to(&mut self, index: LogIndex) -> Vec<oneshot::Sender<ReadResult>> {
        let later = self.waiting.split_off(&index.next());
        let ready: Vec<_> = std::mem::replace(&mut self.waiting, later).into_values().flatten().collect();
        self.len -= ready.len();
        debug_assert_eq!(self.len, self.waiting.values().map(Vec::len).sum::<usize>());
        self.len_after_pruning = self.len_after_pruning.min(self.len);
        ready
    }

    pub(crate) fn into_all(self) -> impl Iterator<Item = oneshot::Sender<ReadResult>> {
        self.waiting.into_values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower whose disk hangs must not keep every read that has timed out.
    #[test]
    fn only_cancelled_readers_are_pruned() {
        let mut readers = Readers::default();
        let mut patient = Vec::new();
        for n in 0..100_000 {
            let (reader, caller) = oneshot::channel();
            readers.add(LogIndex(n), [reader]);
            if n % 1_000 == 0 {
                patient.push(caller);
            }
            assert!(readers.len <= 256, "{} after {n}", readers.len);
        }
        for reader in readers.take_to(LogIndex(100_000)) {
            let _ = reader.send(Ok(LogIndex(100_000)));
        }
        assert!(readers.is_empty() && readers.len == 0);
        assert!(patient.iter_mut().all(|caller| caller.try_recv().is_ok()));
    }
}
