//! PCG-XSH-RR 64/32 (O'Neill 2014), the core's only source of randomness. The algorithm is fixed, so that a seed
//! produces the same sequence in every version.

use rand_pcg::Pcg32;
use rand_pcg::rand_core::Rng as _;

#[derive(Clone, Debug)]
pub(crate) struct Pcg(Pcg32);

impl Pcg {
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        Self(Pcg32::new(seed, stream))
    }

    /// The first draw is the upper half, unlike in `Pcg32::next_u64`.
    pub(crate) fn next_u64(&mut self) -> u64 {
        (u64::from(self.0.next_u32()) << 32) | u64::from(self.0.next_u32())
    }

    /// A number in `[low, high)`; `low` if the range is empty. The modulo bias (2^-32 of the range) does not matter for
    /// timeouts.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        if high <= low { low } else { low + self.next_u64() % (high - low) }
    }
}

#[cfg(test)]
mod tests {
    use super::Pcg;

    #[test]
    fn matches_the_reference_stream() {
        // The expected values are those of the pcg32 reference demo, with seed 42 and stream 54.
        let mut pcg = Pcg::new(42, 54);
        let first = [(); 3].map(|()| pcg.next_u64());
        assert_eq!(first, [0xa15c_02b7_7b47_f409, 0xba1d_3330_83d2_f293, 0xbfa4_784b_cbed_606e]);
    }

    #[test]
    fn stays_in_its_range() {
        let mut pcg = Pcg::new(1, 1);
        assert!((0..1000).all(|_| (10..20).contains(&pcg.between(10, 20))));
        assert_eq!(pcg.between(7, 7), 7);
        assert_eq!(pcg.between(7, 3), 7);
    }
}
