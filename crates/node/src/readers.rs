//! Reads whose index is confirmed and not yet applied.
//!
//! A linearizable read begins with a read barrier. The shard gathers all readers of a round and asks the core once
//! for a read index (`routing.rs`). A follower asks the leader. The leader notes its commit index and confirms by a
//! round of heartbeats that it still leads (Raft thesis 6.4). When this store has applied up to that index, the
//! reader looks at a snapshot of the state, beside the writer. No read trusts a clock, unless the store is told
//! to (`leases.rs`).

use std::collections::BTreeMap;

use pontoon_raft_core::types::LogIndex;
use tokio::sync::oneshot;

use crate::error::ReadError;

/// The answer to a read barrier: everything up to here is applied on this store.
pub(crate) type ReadResult = Result<LogIndex, ReadError>;

/// Who is looked for among the first so many is not worth it.
const LOOK_MIN: usize = 64;

/// Callers by the index that they wait for.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    waiting: BTreeMap<LogIndex, Vec<oneshot::Sender<ReadResult>>>,
    len: usize,
    /// How many there were when those who had given up were last forgotten.
    looked_at: usize,
}

impl Readers {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds callers. Those who have given up are forgotten whenever the number of all has doubled: while nothing is applied,
    /// callers come, wait for their time and go, for as long as that lasts.
    pub(crate) fn add(
        &mut self,
        index: LogIndex,
        readers: impl IntoIterator<Item = oneshot::Sender<ReadResult>>,
    ) {
        let at = self.waiting.entry(index).or_default();
        let before = at.len();
        at.extend(readers);
        self.len += at.len() - before;
        if self.len >= LOOK_MIN.max(2 * self.looked_at) {
            self.waiting.retain(|_, readers| {
                readers.retain(|reader| !reader.is_closed());
                !readers.is_empty()
            });
            self.len = self.waiting.values().map(Vec::len).sum();
            self.looked_at = self.len;
        }
    }

    /// Takes those who wait for `index` or less.
    pub(crate) fn take_to(&mut self, index: LogIndex) -> Vec<oneshot::Sender<ReadResult>> {
        let later = self.waiting.split_off(&index.next());
        let ready: Vec<_> = std::mem::replace(&mut self.waiting, later).into_values().flatten().collect();
        self.len -= ready.len();
        self.looked_at = self.looked_at.min(self.len);
        ready
    }

    pub(crate) fn into_all(self) -> impl Iterator<Item = oneshot::Sender<ReadResult>> {
        self.waiting.into_values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (A follower whose disk hung kept every read of every client that had long given up.)
    #[test]
    fn callers_who_have_gone_are_forgotten_and_the_others_are_not() {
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
