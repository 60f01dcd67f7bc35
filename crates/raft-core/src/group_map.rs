//! Maps and sets keyed by group id, for stores with many groups. They use a fast hash, because each message
//! needs several lookups. HashDoS resistance is unnecessary: the cluster assigns group ids sequentially, and
//! clients cannot choose them.

#![expect(
    clippy::disallowed_types,
    reason = "only their default hasher is random, and this module replaces it"
)]

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use crate::types::GroupId;

/// A `HashMap` keyed by group id, with a fast hash.
pub type GroupMap<V> = HashMap<GroupId, V, BuildHasherDefault<GroupHasher>>;
/// A `HashSet` of group ids, with a fast hash.
pub type GroupSet = HashSet<GroupId, BuildHasherDefault<GroupHasher>>;

/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio. It spreads consecutive ids far apart.
const FIBONACCI_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A multiplicative hasher. Not suitable for keys that an attacker can choose.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupHasher(u64);

impl Hasher for GroupHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(FIBONACCI_MULTIPLIER);
    }

    fn finish(&self) -> u64 {
        // `HashMap` uses both the low and the high bits, but a product's low bits do not depend on the id's high bits.
        // Mix the two halves.
        self.0 ^ self.0.rotate_left(32)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::hash::BuildHasher as _;

    use super::*;

    /// Ids with any power-of-two stride must spread over the bits that a map of 1,024 buckets uses: the lowest ten and
    /// the highest seven.
    #[test]
    fn groups_spread_over_both_ends_of_the_hash() {
        let hasher = BuildHasherDefault::<GroupHasher>::default();
        for shift in 0..16 {
            let hashes: Vec<u64> = (0..1024_u64).map(|n| hasher.hash_one(GroupId(n << shift))).collect();
            let low: BTreeSet<_> = hashes.iter().map(|hash| hash % 1024).collect();
            let high: BTreeSet<_> = hashes.iter().map(|hash| hash >> 57).collect();
            assert!(low.len() > 500, "{} buckets for multiples of 2^{shift}", low.len());
            assert!(high.len() > 100, "{} tags for multiples of 2^{shift}", high.len());
        }
    }
}
