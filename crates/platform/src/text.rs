//! The reader of the text files that users write: configuration, lists, tokens, passwords, keys and certificates.

use std::io;
use std::path::Path;

/// Decodes UTF-8, or UTF-16 with a byte order mark. Every line of the result ends with `\n`.
///
/// Invalid bytes become U+FFFD, so a comment in another encoding does no harm. A caller that takes a value literally must refuse
/// that character.
///
/// # Errors
/// The bytes contain NUL, as binary files and UTF-16 without a mark do.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    if text.contains('\0') {
        let why = "it is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    // Concatenated files have a mark in the middle, which would hide the line that it begins.
    Ok(text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

/// Reads a file, and [decodes](decode) it.
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_and_line_ends_decode_to_the_same_text() {
        let text = "# Größe\nname = \"n1\"\n";
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [
            text.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            text.replace("name", "\u{feff}name").into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            marked.into_bytes(),
        ] {
            assert_eq!(decode(&bytes).expect("text"), text, "{bytes:?}");
        }
    }

    #[test]
    fn invalid_bytes_are_replaced_and_utf16_without_a_mark_is_refused() {
        assert_eq!(decode(b"# Gr\xf6\xdfe\na").expect("text"), "# Gr\u{fffd}\u{fffd}e\na");
        let error = decode(&utf16("name", u16::to_le_bytes)).expect_err("it has NUL");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
