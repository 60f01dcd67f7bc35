//! The seeded random number generator.

use std::time::Duration;

use pontoon_testing::Random;

/// The SplitMix64 generator. It is small, and a seed yields the same numbers in every version of this program.
#[derive(Clone, Debug)]
pub(crate) struct SplitMix64(Random);

impl SplitMix64 {
    /// Creates a generator. Different values of `lane` give independent streams for one seed.
    pub(crate) fn new(seed: u64, lane: u64) -> Self {
        let mut random = Self(Random(seed ^ lane.wrapping_mul(0xd134_2543_de82_ef95)));
        random.next();
        random
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number in `[0, bound)`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound.max(1))
    }

    /// A duration in `[from, to)` milliseconds.
    pub(crate) fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.next() % (to - from).max(1))
    }
}
