//! Labels: the bytes before a stored page that describe it without its parent.
//!
//! ```text
//! label = 0xd5 (0x80 + table) checksum      the low 4 bytes, little-endian, of the stored page's XXH3, seeded with the table
//! ```
//! A salvage uses the label to tell a page's table, and whether the page is intact. A read uses it to confirm the correction
//! of a flipped bit.
//!
//! No reference covers a label, so it counts as garbage, and earlier releases ignore it. Their pages have none.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::table::Table;

pub(super) const LABEL_BYTES: usize = 6;

/// A smaller page gets no label. That keeps a new segment's garbage below the sixteenth at which the cleaner rewrites it.
pub(super) const LABELED_BYTES_MIN: usize = 16 * LABEL_BYTES;

const MAGIC: u8 = 0xd5;
const FIRST_TABLE: u8 = 0x80;

pub(super) fn label(table: Table, stored: &[u8]) -> [u8; LABEL_BYTES] {
    let [a, b, c, d, ..] = xxh3_64_with_seed(stored, table as u64).to_le_bytes();
    [MAGIC, FIRST_TABLE + table as u8, a, b, c, d]
}

/// Returns the table that `bytes` name, if they begin like a label.
pub(super) fn table_in(bytes: &[u8]) -> Option<Table> {
    let &[MAGIC, table, ..] = bytes.first_chunk::<LABEL_BYTES>()? else { return None };
    Table::ALL.get(usize::from(table.checked_sub(FIRST_TABLE)?)).copied()
}

/// Corrects one flipped bit of a stored page, which its CRC locates. `before` are the bytes before the page.
///
/// Other damage has the CRC of a flipped bit with a probability of 2^-32 for each bit of the page. The label must therefore
/// confirm the result, unless the page is too small to have one.
pub(super) fn corrected(before: &[u8], mut stored: Vec<u8>, crc: u32) -> Option<Vec<u8>> {
    let table = if stored.len() < LABELED_BYTES_MIN { None } else { Some(table_in(before)?) };
    let (at, mask) =
        pontoon_platform::internal::disk::flipped_bit(crc32c::crc32c(&stored) ^ crc, stored.len())?;
    stored[at] ^= mask;
    table.is_none_or(|table| label(table, &stored) == before).then_some(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_correction_needs_the_confirmation_of_the_label() {
        let page: Vec<u8> = (0..200).collect();
        let (own, crc) = (label(Table::Lease, &page), crc32c::crc32c(&page));
        for bit in 0..8 * page.len() {
            let mut flipped = page.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(corrected(&own, flipped.clone(), crc).as_ref(), Some(&page));
            assert_eq!(corrected(&[0; LABEL_BYTES], flipped, crc), None, "an earlier release wrote the page");
        }
        // Adding the CRC's polynomial keeps the CRC, so this damage looks like one flipped bit.
        let mut disguised = page.clone();
        disguised[10..15].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, it)| *byte ^= it);
        assert_eq!(crc32c::crc32c(&disguised), crc);
        disguised[0] ^= 1;
        assert_eq!(corrected(&own, disguised, crc), None);
    }
}
