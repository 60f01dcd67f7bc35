//! Decodes HPACK's Huffman code (RFC 7541, section 5.2).

use super::tables::CODE_BITS;

const BITS_MIN: usize = 5;
const BITS_MAX: usize = 30;

/// The canonical Huffman code. The codes of one length are consecutive numbers, in the order of their
/// symbols.
struct Codes {
    /// For each code length: the first code, the number of codes, and the offset of their symbols.
    lengths: [(u32, u32, usize); BITS_MAX + 1],
    symbols: [u16; CODE_BITS.len()],
}

static CODES: Codes = {
    let mut codes = Codes { lengths: [(0, 0, 0); BITS_MAX + 1], symbols: [0; CODE_BITS.len()] };
    let (mut bits, mut first, mut at) = (BITS_MIN, 0, 0);
    while bits <= BITS_MAX {
        let (begin, mut symbol) = (at, 0);
        while symbol < CODE_BITS.len() {
            if CODE_BITS[symbol] as usize == bits {
                codes.symbols[at] = symbol as u16;
                at += 1;
            }
            symbol += 1;
        }
        let count = (at - begin) as u32;
        codes.lengths[bits] = (first, count, begin);
        first = (first + count) << 1;
        bits += 1;
    }
    codes
};

/// Appends the decoded bytes to `text`. Returns `None` if the input contains EOS or has invalid padding.
pub(super) fn decode(coded: &[u8], text: &mut Vec<u8>) -> Option<()> {
    // `held` is a bit buffer, whose lowest `have` bits are input that has not been decoded yet.
    let (mut bytes, mut held, mut have) = (coded.iter(), 0_u64, 0);
    loop {
        while have < BITS_MAX
            && let Some(byte) = bytes.next()
        {
            (held, have) = (held << 8 | u64::from(*byte), have + 8);
        }
        let found = (BITS_MIN..=have.min(BITS_MAX)).find_map(|bits| {
            let (first, count, begin) = CODES.lengths[bits];
            let nth = ((held >> (have - bits)) as u32).wrapping_sub(first);
            (nth < count).then(|| (CODES.symbols[begin + nth as usize], bits))
        });
        let Some((symbol, bits)) = found else {
            return (have < 8 && held == (1 << have) - 1).then_some(());
        };
        text.push(u8::try_from(symbol).ok()?);
        have -= bits;
        held &= (1 << have) - 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(coded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        decode(coded, &mut text).map(|()| text)
    }

    #[test]
    fn padding_is_at_most_seven_one_bits() {
        // The character `0` has the code 00000; the remaining bits are padding.
        assert_eq!(text(&[0b0000_0111]), Some(b"0".to_vec()));
        assert_eq!(text(&[]), Some(Vec::new()));
        for bad in [&[0b0000_0110][..], &[0b0000_0111, 0xff], &[0xff; 4], &[0xff; 9]] {
            assert_eq!(text(bad), None, "{bad:?}");
        }
    }
}
