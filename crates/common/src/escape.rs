//! Escapes characters in client-supplied text that would control a terminal or disguise what it shows.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns whether a character is a control character, or an invisible one that reorders or breaks the text around it.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Replaces [unprintable](is_unprintable) characters, except line feeds and tabs, with JSON's escape sequences, such as
/// `\u001b`, so a JSON document keeps its meaning.
#[must_use]
pub fn escape_unprintable(text: &str) -> Cow<'_, str> {
    let is_escaped = |character: char| is_unprintable(character) && !matches!(character, '\n' | '\t');
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if is_escaped(character) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_and_bidirectional_overrides_are_escaped() {
        assert_eq!(escape_unprintable("a\u{202e}b\u{9b}2J\x1b\r\x7f"), r"a\u202eb\u009b2J\u001b\u000d\u007f");
        assert_eq!(escape_unprintable("Grüße\tשלום\n"), "Grüße\tשלום\n");
    }
}
