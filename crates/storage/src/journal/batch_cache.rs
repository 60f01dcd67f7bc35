//! A FIFO cache of encoded batches. It holds all batches that are not yet durable, plus recent durable ones
//! that readers are likely to need.
//!
//! Entire batches are inserted and evicted in order, so neither operation does per-group or per-entry work.

use std::collections::VecDeque;

use bytes::Bytes;

/// Memory overhead per batch: its queue slot, plus the bookkeeping of the allocator and of `Bytes`.
const BATCH_OVERHEAD_BYTES: u64 = 96;

/// The most recent batches, indexed by sequence number.
#[derive(Debug)]
pub(crate) struct BatchCache {
    /// Sequence number of the oldest cached batch.
    first: u64,
    batches: VecDeque<Bytes>,
    bytes: u64,
}

impl BatchCache {
    /// Creates an empty cache whose first batch will have the number `next`.
    pub(crate) fn new(next: u64) -> Self {
        Self { first: next, batches: VecDeque::new(), bytes: 0 }
    }

    /// Caches the encoded write batch with the next sequence number.
    pub(crate) fn push(&mut self, batch: Bytes) {
        self.bytes += batch.len() as u64 + BATCH_OVERHEAD_BYTES;
        self.batches.push_back(batch);
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Bytes> {
        self.batches.get(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Returns the cache's memory usage.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Evicts the oldest batches until at most `bytes_max` remain, but none after `durable`, which may not be
    /// in the journal yet. Returns the evicted batches, so that the caller can free them outside the store's
    /// lock.
    pub(crate) fn evict(&mut self, durable: u64, bytes_max: u64) -> Vec<Bytes> {
        let mut gone = Vec::new();
        while self.bytes > bytes_max && self.first <= durable {
            let Some(batch) = self.batches.pop_front() else { break };
            self.bytes -= batch.len() as u64 + BATCH_OVERHEAD_BYTES;
            self.first += 1;
            gone.push(batch);
        }
        debug_assert_eq!(self.batches.is_empty(), self.bytes == 0, "the cache's bytes have leaked");
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_is_fifo_and_keeps_unsynced_batches() {
        let mut recent = BatchCache::new(10);
        for n in 10..20u8 {
            recent.push(vec![n; 100].into());
        }
        assert_eq!(recent.bytes(), 10 * (100 + BATCH_OVERHEAD_BYTES));
        assert!(recent.evict(19, recent.bytes()).is_empty());
        assert_eq!(recent.evict(19, recent.bytes() - 1).len(), 1);
        assert_eq!((recent.get(10), recent.get(9), recent.get(20)), (None, None, None));
        assert_eq!(recent.get(11).unwrap()[0], 11);
        assert_eq!(recent.evict(14, 0).len(), 4, "11 to 14");
        assert_eq!(recent.get(15).unwrap()[0], 15);
        assert_eq!(recent.evict(19, 0).len(), 5);
        assert_eq!(recent.bytes(), 0);
        recent.push(Bytes::from_static(b"x"));
        assert_eq!(recent.get(20).unwrap(), "x");
    }
}
