//! The seeded random number generator of tests.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// A SplitMix64 generator. The field is its state, which begins as the seed.
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        let mut generator = SplitMix64::seed_from_u64(self.0);
        let number = generator.next_u64();
        self.0 = u64::from_le_bytes(generator.state());
        number
    }

    /// Returns a number below `bound`, or 0 if that is 0.
    ///
    /// # Panics
    /// `bound` is negative.
    pub fn below<N: TryInto<u64> + TryFrom<u64>>(&mut self, bound: N) -> N {
        let below = bound.try_into().ok().map(|bound| if bound == 0 { 0 } else { self.next_u64() % bound });
        below.and_then(|number| number.try_into().ok()).expect("the bound is not negative")
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with a probability of `permille` in 1000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns one of `items`, or `None` if there are none.
    pub fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut all = Vec::from_iter(items);
        (!all.is_empty()).then(|| all.swap_remove(self.below(all.len())))
    }

    /// Returns incompressible bytes.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(len);
        bytes
    }
}

/// Returns text that LZ4 cannot compress.
#[must_use]
pub fn noise(len: usize) -> String {
    Random(0).bytes(len).into_iter().map(|byte| char::from(b'0' + byte % 64)).collect()
}
