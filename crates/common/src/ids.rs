//! Matches ids as users type them.

/// Returns whether `text` denotes this store or group id: in hexadecimal, with or without leading zeros and `0x`, or in decimal,
/// as some programs print it.
#[must_use]
pub fn is_id(text: &str, id: u64) -> bool {
    let text = text.trim();
    let hex = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    let is_hex = |digits: &str| {
        digits.chars().all(|c| c.is_ascii_hexdigit()) && u64::from_str_radix(digits, 16) == Ok(id)
    };
    let is_decimal = || text.chars().all(|c| c.is_ascii_digit()) && text.parse() == Ok(id);
    is_hex(hex.unwrap_or(text)) || is_decimal()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_known_however_it_is_written() {
        let id = 0x00ab_cdef_0123_4567;
        for text in
            ["00abcdef01234567", "abcdef01234567", "ABCDEF01234567", "0xabcdef01234567", "48358647417488743 "]
        {
            assert!(is_id(text, id), "{text:?}");
        }
        for text in ["", "0x", "abcdef", "-1", "+abcdef01234567", "4835864741748874", "n1"] {
            assert!(!is_id(text, id), "{text:?}");
        }
        assert!(is_id("10", 10) && is_id("10", 16), "both readings");
    }
}
