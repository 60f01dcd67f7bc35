//! A non-blocking semaphore that limits both the number of requests and their total bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit on the number and total bytes of waiting requests. A request takes a permit before it is queued, and
/// releases it when its wait ends.
#[derive(Debug)]
pub(crate) struct Budget {
    count: AtomicUsize,
    bytes: AtomicUsize,
    count_max: usize,
    bytes_max: usize,
}

impl Budget {
    pub(crate) fn new(count_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { count: AtomicUsize::new(0), bytes: AtomicUsize::new(0), count_max, bytes_max })
    }

    /// Takes a permit for one request of `bytes`, or returns `None` if the budget is exhausted.
    pub(crate) fn take(self: &Arc<Self>, bytes: usize) -> Option<Permit> {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let held = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = Permit { budget: Arc::clone(self), bytes };
        // A command larger than the whole budget is allowed when it is alone, or it could never run.
        (count < self.count_max && (held == 0 || held + bytes <= self.bytes_max)).then_some(permit)
    }

    /// Returns the byte limit.
    pub(crate) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the number and total bytes of the outstanding permits.
    pub(crate) fn held(&self) -> (usize, usize) {
        (self.count.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// A share of a [`Budget`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let count = self.budget.count.fetch_sub(1, Ordering::Relaxed);
        let bytes = self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_assert!(count > 0 && bytes >= self.bytes, "a permit was released twice");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_request_does_not_use_up_the_budget() {
        let budget = Budget::new(2, 100);
        let first = budget.take(60).expect("room");
        assert!(budget.take(60).is_none(), "bytes");
        assert_eq!(budget.held(), (1, 60), "a refusal holds nothing");
        let second = budget.take(40).expect("room");
        assert!(budget.take(0).is_none(), "count");
        drop((first, second));
        assert_eq!(budget.held(), (0, 0));
        assert!(budget.take(1000).is_some(), "one that is too large for the bound may go alone");
    }
}
