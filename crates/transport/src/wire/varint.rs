//! Decodes protobuf varints, for the hand-written decoders.

/// Removes a varint from the front of `input`. Returns `None` if it is truncated or exceeds 64 bits.
#[inline]
pub(super) fn take(input: &mut &[u8]) -> Option<u64> {
    let (first, rest) = input.split_first()?;
    if *first < 0x80 {
        *input = rest;
        return Some(u64::from(*first));
    }
    take_multi_byte(input)
}

fn take_multi_byte(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for (i, byte) in input.iter().take(10).enumerate() {
        // The tenth byte of a varint may hold only the value's 64th bit.
        if i == 9 && *byte > 1 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            *input = &input[i + 1..];
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::take;

    #[test]
    fn agrees_with_prost_at_the_limits() {
        let ten_bytes = |last| [[0xff; 9].as_slice(), &[last]].concat();
        for input in
            [vec![], vec![0x7f, 1], vec![0x80], vec![0x80, 1, 2], ten_bytes(1), ten_bytes(2), vec![0xff; 11]]
        {
            let (mut ours, mut theirs) = (input.as_slice(), input.as_slice());
            let value = take(&mut ours);
            assert_eq!(value, prost::encoding::decode_varint(&mut theirs).ok(), "{input:?}");
            assert!(value.is_none() || ours == theirs, "{input:?}");
        }
    }
}
