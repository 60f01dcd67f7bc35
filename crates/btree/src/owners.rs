//! Tells an erasure which keys to remove from the files.

use std::collections::BTreeSet;

/// The owners of keys. An owner is a key prefix, which the caller identifies by a number.
#[derive(Debug)]
pub struct Owners {
    /// Returns the owner of a key in any table, or of a prefix of such a key. It must be the same function in each erasure.
    pub of_key: fn(&[u8]) -> Option<u64>,
    /// The owners that have records. All others count as deleted.
    pub kept: BTreeSet<u64>,
}

impl Owners {
    pub(super) fn is_deleted(&self, key: &[u8]) -> bool {
        (self.of_key)(key).is_some_and(|owner| !self.kept.contains(&owner))
    }
}
