//! Locates errors with CRC-32C. The *syndrome* is the XOR of the stored and the computed checksum. It depends
//! only on the bits that changed, and is different for each single bit of a message below 256 MiB.
//!
//! Other damage has the syndrome of one of `n` candidate bits with probability `n / 2^32`. Callers therefore
//! correct only small structures, or confirm the result with a second checksum.

/// The CRC-32C polynomial, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Returns the byte offset and the mask of the bit whose flip gives a message of `len` bytes this syndrome.
#[must_use]
pub fn flipped_bit(syndrome: u32, len: usize) -> Option<(usize, u8)> {
    let mut candidate = 1u32;
    (0..len * 8).rev().find_map(|bit| {
        candidate = (candidate >> 1) ^ if candidate & 1 == 1 { POLYNOMIAL } else { 0 };
        (candidate == syndrome).then_some((bit / 8, 1 << (bit % 8)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_single_bit_is_located_and_no_pair_is() {
        let good: Vec<u8> = (0..40).collect();
        let syndrome = |bad: &[u8], len| crc32c::crc32c(&good[..len]) ^ crc32c::crc32c(&bad[..len]);
        for bit in 0..160 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(flipped_bit(syndrome(&bad, 40), 40), Some((bit / 8, 1 << (bit % 8))));
            bad[30] ^= 4;
            assert_eq!(flipped_bit(syndrome(&bad, 40), 40), None);
        }
    }
}
