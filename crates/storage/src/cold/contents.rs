//! A digest of all contents of the cold tier (the sled database). It is stored in the database, updated
//! atomically with each change, and verified by a full scan when the store is opened.
//!
//! sled checksums individual records, so it does not notice when an entire record is lost. On a disk that
//! reorders unsynced writes, it may also overwrite a record whose replacement never reached the disk. With
//! the digest, a group that vanished or rolled back is reported as corruption, instead of silently losing
//! acknowledged writes.

use crate::codec::{self, DecodeError, Decoder};

/// A sum of hashes over all key-value pairs except the digest's own. It is order-independent, so each change
/// can update it incrementally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    hash: u64,
    pub(crate) keys: u64,
    /// Total size of the keys and values that the digest covers.
    pub(crate) bytes: u64,
}

/// Hashes one key-value pair. Part of the on-disk format. It detects accidental corruption and is not
/// cryptographic.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    let mut h = key.len() as u64;
    let mut mix = |word: u64| {
        h = (h ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        h ^= h >> 32;
    };
    for part in [key, value] {
        let (words, rest) = part.as_chunks::<8>();
        for word in words {
            mix(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        mix(u64::from_le_bytes(last) ^ (part.len() as u64) << 56);
    }
    h
}

impl Contents {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.hash = self.hash.wrapping_add(hash(key, value));
        self.keys += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    pub(crate) fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.hash = self.hash.wrapping_sub(hash(key, value));
        // Only key-value pairs that were added to the digest are ever removed from it. If a bug breaks that
        // rule, wrap instead of panicking: the digest check reports it when the store is next opened.
        self.keys = self.keys.wrapping_sub(1);
        self.bytes = self.bytes.wrapping_sub((key.len() + value.len()) as u64);
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(24);
        codec::put_u64(&mut out, self.hash);
        codec::put_u64(&mut out, self.keys);
        codec::put_u64(&mut out, self.bytes);
        codec::with_checksum(&out)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let mut d = Decoder::new(codec::strip_checksum(value)?);
        Ok(Self { hash: d.u64()?, keys: d.u64()?, bytes: d.u64()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_changes_does_not_matter_and_every_difference_does() {
        let (mut a, mut b) = (Contents::default(), Contents::default());
        a.add(b"k", b"1");
        a.add(b"other", b"");
        a.remove(b"k", b"1");
        a.add(b"k", b"2");
        b.add(b"k", b"2");
        b.add(b"other", b"");
        assert_eq!(a, b);
        assert_eq!(Contents::decode(&a.encode()), Ok(a));
        // The hash must differ if the same bytes are split differently into key and value, are swapped, or
        // get trailing zeroes.
        for (key, value) in
            [(&b"k2"[..], &b""[..]), (b"", b"k2"), (b"k", b"2\0"), (b"k\0", b"2"), (b"2", b"k")]
        {
            assert_ne!(hash(key, value), hash(b"k", b"2"));
        }
    }

    /// The hash is stored on disk, so it must not change.
    #[test]
    fn the_hash_is_that_of_the_format() {
        assert_eq!(hash(b"e\0\0\0\0\0\0\0\x01", b"value"), GOLDEN);
    }
    const GOLDEN: u64 = 1_970_374_842_226_669_197;
}
