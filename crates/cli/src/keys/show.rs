//! Parsing and formatting of keys and values.

use std::fmt::Write as _;

use anyhow::{Context as _, bail};
use pontoon_common::{UsageError, is_unprintable};
use pontoon_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::Encoding;

impl Encoding {
    /// Parses a key from the command line.
    pub(super) fn key(self, text: &str) -> anyhow::Result<Vec<u8>> {
        match self {
            Self::Text | Self::Json => Ok(text.as_bytes().to_vec()),
            Self::Hex => unhex(text),
        }
    }

    /// Parses a value from the command line.
    pub(super) fn value(self, text: &str) -> anyhow::Result<Vec<u8>> {
        if self == Self::Json
            && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text)
        {
            bail!(UsageError::new(format!(
                "the value is not valid JSON: {error}; correct it, or leave out `--as json`"
            )));
        }
        if self == Self::Hex { unhex(text) } else { Ok(text.as_bytes().to_vec()) }
    }

    /// Formats bytes on one line.
    pub(super) fn shown(self, bytes: &[u8]) -> String {
        if self == Self::Hex { hex::encode(bytes) } else { printable(bytes, false) }
    }
}

fn unhex(text: &str) -> anyhow::Result<Vec<u8>> {
    let digits: String = text.split_whitespace().collect();
    let bytes = hex::decode(digits).ok();
    bytes.with_context(|| {
        UsageError::new(format!("{text:?} is not hexadecimal; give two digits for each byte"))
    })
}

/// Escapes unprintable characters and invalid UTF-8 as `\xNN`. With `lines`, newlines and tabs are kept.
pub(super) fn printable(bytes: &[u8], lines: bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\n' | '\t' if lines => text.push(c),
                c if is_unprintable(c) => {
                    let mut buffer = [0; 4];
                    c.encode_utf8(&mut buffer).bytes().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
                }
                c => text.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    }
    text
}

/// Pretty-prints JSON, preserving numbers and the order of members; `None` if the value is not JSON.
pub(super) fn pretty_json(value: &[u8]) -> Option<String> {
    serde_json::from_slice::<serde::de::IgnoredAny>(value).ok()?;
    let json = std::str::from_utf8(value).ok()?;
    let (mut out, mut depth, mut in_text, mut escaped) = (String::new(), 0_usize, false, false);
    let mut chars = json.chars().filter(|c| *c >= ' ').peekable();
    let line = |out: &mut String, depth: usize| {
        out.push('\n');
        out.push_str(&"  ".repeat(depth));
    };
    while let Some(c) = chars.next() {
        if in_text {
            out.push(c);
            in_text = escaped || c != '"';
            escaped = !escaped && c == '\\';
            continue;
        }
        match c {
            ' ' => {}
            '{' | '[' => {
                out.push(c);
                while chars.next_if_eq(&' ').is_some() {}
                if let Some(end) = chars.next_if(|c| matches!(c, '}' | ']')) {
                    out.push(end);
                } else {
                    depth += 1;
                    line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            c => {
                in_text = c == '"';
                out.push(c);
            }
        }
    }
    Some(out)
}

/// Bytes in JSON output: a string, or `{"hex": "00ff"}` for invalid UTF-8 and with `--as hex`.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum JsonBytes {
    Text(String),
    Hex { hex: String },
}

impl JsonBytes {
    pub(super) fn new(bytes: &[u8], encoding: Encoding) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) if encoding != Encoding::Hex => Self::Text(text.to_owned()),
            _ => Self::Hex { hex: hex::encode(bytes) },
        }
    }
}

/// A key in a JSON document.
#[derive(Serialize)]
pub(super) struct KeyRow {
    key: JsonBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

impl KeyRow {
    pub(super) fn new(kv: &KeyValue, encoding: Encoding, keys_only: bool) -> Self {
        Self {
            key: JsonBytes::new(&kv.key, encoding),
            value: (!keys_only).then(|| JsonBytes::new(&kv.value, encoding)),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_bytes_can_be_parsed_and_printed() {
        assert_eq!(unhex("00 ff\n7A").expect("three bytes"), [0, 255, 0x7a]);
        for bad in ["0", "0g", "é0"] {
            assert!(unhex(bad).expect_err(bad).to_string().contains("two digits"));
        }
        assert_eq!(Encoding::Hex.shown(&[0, 255]), "00ff");
        assert_eq!(printable("Grüße\x1b[2J\n\u{9b}".as_bytes(), false), "Grüße\\x1b[2J\\x0a\\xc2\\x9b");
        assert_eq!(printable(b"a\n\tb\xff", true), "a\n\tb\\xff");
    }

    #[test]
    fn json_output_uses_hex_only_when_needed() {
        let json =
            |bytes: &[u8], encoding| serde_json::to_string(&JsonBytes::new(bytes, encoding)).expect("plain");
        assert_eq!(json(b"a\"b", Encoding::Text), r#""a\"b""#);
        assert_eq!(json(b"\xff", Encoding::Text), r#"{"hex":"ff"}"#);
        assert_eq!(json(b"a", Encoding::Hex), r#"{"hex":"61"}"#);
    }

    #[test]
    fn pretty_printing_preserves_numbers_and_order() {
        let json = br#"{"b": [1.50, 12345678901234567890123], "a":{}, "c" : "x: {, \"\\", "d":[ ]}"#;
        let expected = "{\n  \"b\": [\n    1.50,\n    12345678901234567890123\n  ],\n  \"a\": {},\n  \"c\": \"x: {, \\\"\\\\\",\n  \"d\": []\n}";
        assert_eq!(pretty_json(json).as_deref(), Some(expected));
        assert_eq!(pretty_json(b"\"a\"").as_deref(), Some("\"a\""));
        assert_eq!(pretty_json(b"{"), None);
    }

    #[test]
    fn json_values_are_validated() {
        assert!(Encoding::Json.value("{\"a\": 1}").is_ok());
        assert!(Encoding::Json.value("{a}").expect_err("no JSON").to_string().contains("not valid JSON"));
        assert_eq!(Encoding::Text.value("{a}").expect("text"), b"{a}");
    }
}
