//! A Bloom filter of the clients whose sessions were evicted, so that a late retry is rejected instead of applied again.
//!
//! The filter is replicated state, so its size and its hash function must not change. It can mistake a new client for an evicted
//! one, but never the reverse. The chance of that is 4 in a million after 500,000 evictions, 0.04 % after a million, and 2 % after
//! two million.

const FILTER_BYTES: usize = 2 << 20;
const BITS_PER_CLIENT: u64 = 8;

/// The filter's bits. It is empty until the first eviction.
#[derive(Debug, Default)]
pub(super) struct Evicted(pub(super) Vec<u8>);

/// Returns the byte and the mask of each of a client's bits, from the outputs of SplitMix64.
fn bits(client: u64) -> impl Iterator<Item = (usize, u8)> {
    (1..=BITS_PER_CLIENT).map(move |n| {
        let mut hash = client.wrapping_add(n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^= hash >> 31;
        (((hash >> 3) % FILTER_BYTES as u64) as usize, 1 << (hash & 7))
    })
}

impl Evicted {
    pub(super) fn insert(&mut self, client: u64) {
        self.0.resize(FILTER_BYTES, 0);
        bits(client).for_each(|(byte, mask)| self.0[byte] |= mask);
    }

    pub(super) fn may_contain(&self, client: u64) -> bool {
        bits(client).all(|(byte, mask)| self.0.get(byte).is_some_and(|byte| byte & mask != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_has_every_evicted_client_and_hardly_any_other() {
        let mut evicted = Evicted::default();
        (0..200_000).for_each(|client| evicted.insert(client));
        assert!((0..200_000).all(|client| evicted.may_contain(client)));
        assert!(!(200_000..400_000).any(|client| evicted.may_contain(client)));
    }

    #[test]
    fn the_hash_function_is_stable() {
        // The first output of SplitMix64 for the seed 0 is 0xe220a8397b1dcdaf.
        assert_eq!(bits(0).next(), Some((0x0003_b9b5, 1 << 7)));
    }
}
