//! The set of visited states. A new state is skipped if a visited one *subsumes* it, that is, allows every
//! step sequence that the new one allows.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::model::Bounds;
use super::world::World;

/// An identity hasher for the map of visited states, because its keys are already hashes.
#[derive(Debug, Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only digests are hashed");
    }

    fn write_u64(&mut self, digest: u64) {
        self.0 = digest;
    }
}

/// A state's remaining event bounds and its messages in transit. Two states are compared on this part by
/// inclusion instead of equality: one with more of both allows every step that the other does.
#[derive(Debug)]
struct Remaining {
    left: Bounds,
    /// The sorted hashes of the messages in transit.
    network: Box<[u64]>,
}

impl Remaining {
    /// Whether `self` subsumes `other`: every step sequence that is possible from `other` is also possible from `self`.
    fn covers(&self, other: &Self) -> bool {
        self.left.covers(&other.left) && contains(&self.network, &other.network)
    }
}

/// Whether the multiset `most` contains the multiset `least`. Both must be sorted.
fn contains(most: &[u64], least: &[u64]) -> bool {
    if least.len() > most.len() {
        return false;
    }
    let mut most = most.iter();
    least.iter().all(|wanted| most.find(|found| *found >= wanted) == Some(wanted))
}

/// The visited states, keyed by `World::digest`. Keeps only states that no other state with the same key subsumes.
#[derive(Debug, Default)]
pub(super) struct Seen(HashMap<u64, Vec<Remaining>, BuildHasherDefault<Identity>>);

impl Seen {
    /// Records `world` as visited. Returns `false` if a visited state already subsumes it.
    pub(super) fn insert_if_new(&mut self, world: &World) -> bool {
        let rest = Remaining { left: *world.left(), network: world.network().collect() };
        let known = self.0.entry(world.digest()).or_default();
        if known.iter().any(|known| known.covers(&rest)) {
            return false;
        }
        known.retain(|known| !rest.covers(known));
        known.push(rest);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Tests the multiset inclusion check `contains` against a reference that counts each element's
        /// occurrences.
        #[test]
        fn a_multiset_contains_another(
            mut most in prop::collection::vec(0u64..5, 0..8),
            mut least in prop::collection::vec(0u64..5, 0..6),
        ) {
            most.sort_unstable();
            least.sort_unstable();
            let count = |of: &[u64], n| of.iter().filter(|m| **m == n).count();
            let expected = (0..5).all(|n| count(&least, n) <= count(&most, n));
            prop_assert_eq!(contains(&most, &least), expected);
        }
    }

    #[test]
    fn more_of_anything_covers_less() {
        let rest = |timeouts, crashes, network: &[u64]| Remaining {
            left: Bounds { timeouts, crashes, ..Bounds::default() },
            network: network.into(),
        };
        assert!(rest(1, 1, &[3, 4]).covers(&rest(1, 1, &[3, 4])));
        assert!(rest(2, 1, &[3, 4, 4]).covers(&rest(1, 1, &[4])));
        assert!(!rest(2, 0, &[3, 4]).covers(&rest(1, 1, &[])));
        assert!(!rest(1, 1, &[3, 4]).covers(&rest(1, 1, &[4, 4])));
    }
}
