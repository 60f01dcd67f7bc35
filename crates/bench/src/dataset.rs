//! The prebuilt keys, values and keyspace names of a run, and random selection among them.

use bytes::Bytes;
use http::HeaderValue;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::Load;

/// Number of distinct values. They are overlapping slices of one buffer, to save memory.
const VALUES: usize = 1024;

/// The SplitMix64 generator: one addition and a few shifts per number.
#[derive(Clone, Debug)]
pub(super) struct Random(SplitMix64);

impl Random {
    /// Returns a generator for stream number `stream` of `seed`.
    pub(super) fn new(seed: u64, stream: u64) -> Self {
        let mut first = SplitMix64::seed_from_u64(seed ^ stream.wrapping_mul(0xd134_2543_de82_ef95));
        // Advance once, because the initial states of neighbouring streams differ in only a few bits.
        Self(SplitMix64::seed_from_u64(first.next_u64()))
    }

    fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number in `[0, below)`.
    pub(super) fn below(&mut self, below: usize) -> usize {
        // Multiply and keep the upper 64 bits. This maps to the range without a division, with a bias below
        // `below / 2^64`.
        ((u128::from(self.next()) * below as u128) >> 64) as usize
    }
}

/// Returns the key with this number. Keys sort in numeric order.
pub(super) fn key(number: usize) -> Bytes {
    Bytes::from(format!("bench/{number:08}"))
}

/// Keys, values and keyspaces to choose from.
#[derive(Debug)]
pub(super) struct Dataset {
    pub(super) keys: Vec<Bytes>,
    /// Names of the keyspaces. If empty, requests do not name a keyspace.
    pub(super) keyspaces: Vec<String>,
    values: Bytes,
    value_size: usize,
    headers: Vec<HeaderValue>,
}

impl Dataset {
    pub(super) fn new(load: &Load) -> anyhow::Result<Self> {
        let keyspaces: Vec<_> = (0..load.args.keyspaces).map(|i| format!("bench-{i}")).collect();
        let keys = (load.args.keys / load.args.keyspaces.max(1)).max(1);
        let mut random = Random::new(load.args.seed, u64::MAX);
        let values = (0..load.args.value_size + VALUES).map(|_| random.next() as u8).collect();
        Ok(Self {
            keys: (0..keys as usize).map(key).collect(),
            headers: keyspaces.iter().map(|name| name.parse()).collect::<Result<_, _>>()?,
            keyspaces,
            values,
            value_size: load.args.value_size,
        })
    }

    pub(super) fn key(&self, random: &mut Random) -> Bytes {
        self.keys[random.below(self.keys.len())].clone()
    }

    /// Returns the exclusive end of the range of keys with the prefix `bench/`. In ASCII, `0` follows `/`.
    pub(super) fn end(&self) -> Bytes {
        Bytes::from_static(b"bench0")
    }

    /// Returns the start key of each page of a full list, which is just after the previous page's last key.
    pub(super) fn pages(&self, page_size: Option<u32>) -> impl Iterator<Item = Bytes> {
        let keys = page_size.map_or(self.keys.len(), |size| size as usize).max(1);
        let behind = |page: &[Bytes]| page.last().map(|key| Bytes::from([&key[..], &[0]].concat()));
        let pages = self.keys.len().div_ceil(keys);
        let first = Bytes::from_static(b"bench/");
        std::iter::once(first).chain(self.keys.chunks(keys).filter_map(behind)).take(pages)
    }

    pub(super) fn value(&self, random: &mut Random) -> Bytes {
        let start = random.below(VALUES);
        self.values.slice(start..start + self.value_size)
    }

    /// Returns the header value of a random keyspace, or `None` if requests do not name one.
    pub(super) fn keyspace(&self, random: &mut Random) -> Option<&HeaderValue> {
        if self.headers.is_empty() { None } else { self.headers.get(random.below(self.headers.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_stay_in_bounds_and_spread() {
        let mut random = Random::new(1, 0);
        let mut seen = [0_u32; 10];
        for _ in 0..10_000 {
            seen[random.below(10)] += 1;
        }
        assert!(seen.iter().all(|n| (800..1200).contains(n)), "{seen:?}");
        assert_eq!(random.below(1), 0);
    }

    #[test]
    fn streams_differ() {
        let first = |stream| Random::new(7, stream).next();
        assert_ne!(first(0), first(1));
        assert_eq!(first(3), first(3));
    }
}
