//! Caches the key counts of paginated lists.
//!
//! Each page reports the number of keys from its start to the end of the range. A client usually asks for the next page
//! at the same revision, whose count follows from this one. That saves a scan of the remaining range for each page.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// The number of concurrent paginated lists that are cached. Beyond it, some pages are counted again.
const LISTS_MAX: usize = 16;

/// A range's key count is not cached if its start and end keys together are longer than this, to save memory.
const KEYS_BYTES_MAX: usize = 1 << 10;

/// The next page of a paginated list, which a client will probably request.
struct Expected {
    slot: u64,
    revision: i64,
    key: Bytes,
    range_end: Bytes,
    count: i64,
}

/// A cache for paginated lists: for each expected next request, the number of keys left in its range.
#[derive(Default)]
pub(crate) struct Counts(Mutex<VecDeque<Expected>>);

impl fmt::Debug for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Counts").finish_non_exhaustive()
    }
}

impl Counts {
    fn expected(&self) -> MutexGuard<'_, VecDeque<Expected>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the cached key count of a range at a revision.
    pub(crate) fn take(&self, slot: u64, revision: i64, key: &[u8], range_end: &[u8]) -> Option<i64> {
        let mut expected = self.expected();
        let place = expected.iter().position(|page| {
            (page.slot, page.revision) == (slot, revision) && page.key == key && page.range_end == range_end
        })?;
        expected.remove(place).map(|page| page.count)
    }

    pub(crate) fn put(&self, slot: u64, revision: i64, key: Bytes, range_end: Bytes, count: i64) {
        if key.len() + range_end.len() > KEYS_BYTES_MAX {
            return;
        }
        // Copy the range end, because a slice would keep the request's whole buffer alive in the cache.
        let range_end = Bytes::copy_from_slice(&range_end);
        let mut expected = self.expected();
        if expected.len() == LISTS_MAX {
            expected.pop_front();
        }
        expected.push_back(Expected { slot, revision, key, range_end, count });
    }
}
