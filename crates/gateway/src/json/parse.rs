//! Translates JSON to protobuf in one pass, without an intermediate representation.

use std::borrow::Cow;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

use super::schema::{Field, Kind, Schema, TypeId};

/// The limit on nested arrays and objects. Each of the 128 levels of a nested transaction needs three.
const DEPTH_MAX: u32 = 400;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
const FOR_URLS: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    /// The JSON is malformed, or does not match the call's request type.
    #[error("invalid JSON in the request at byte {at}: expected {expected}")]
    Invalid { at: usize, expected: Cow<'static, str> },
    #[error("a transaction has too many operations")]
    TooManyOps,
}

type Parsed<T = ()> = Result<T, ParseError>;

/// Encodes the first JSON object of `text` as a message of type `shape`. Trailing text is ignored, as in etcd. Parsing stops
/// at a list of more than `ops_max` messages; only transactions have lists of messages.
pub(super) fn message(
    schema: &Schema,
    shape: TypeId,
    text: &[u8],
    ops_max: usize,
    out: &mut Vec<u8>,
) -> Parsed {
    let mut parser = Parser { schema, text, at: 0, depth: 0, ops_max };
    if parser.peek().is_none() {
        // An empty body means `{}`.
        return Ok(());
    }
    parser.object(shape, out)
}

fn put_varint(out: &mut Vec<u8>, value: u64) {
    prost::encoding::encode_varint(value, out);
}

struct Parser<'a> {
    schema: &'a Schema,
    text: &'a [u8],
    at: usize,
    depth: u32,
    ops_max: usize,
}

impl<'a> Parser<'a> {
    fn fail<T>(&self, expected: impl Into<Cow<'static, str>>) -> Parsed<T> {
        Err(ParseError::Invalid { at: self.at, expected: expected.into() })
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        while let Some(byte) = self.text.get(self.at) {
            if !matches!(byte, b' ' | b'\t' | b'\n' | b'\r') {
                return Some(*byte);
            }
            self.at += 1;
        }
        None
    }

    fn consume(&mut self, byte: u8) -> bool {
        let is_match = self.peek() == Some(byte);
        self.at += usize::from(is_match);
        is_match
    }

    fn expect(&mut self, byte: u8, expected: &'static str) -> Parsed {
        if self.consume(byte) { Ok(()) } else { self.fail(expected) }
    }

    fn consume_word(&mut self, word: &[u8]) -> bool {
        self.peek();
        let is_match = self.text[self.at..].starts_with(word);
        self.at += if is_match { word.len() } else { 0 };
        is_match
    }

    fn descend(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > DEPTH_MAX { self.fail("less deeply nested lists and objects") } else { Ok(()) }
    }

    fn object(&mut self, shape: TypeId, out: &mut Vec<u8>) -> Parsed {
        let schema = self.schema;
        self.members(|parser, name| match schema.shape(shape).named(&name) {
            Some(field) => parser.field(field, out),
            None => parser.skip(),
        })
    }

    /// Parses an object, calling `value` for each member.
    fn members(&mut self, mut value: impl FnMut(&mut Self, Cow<'a, [u8]>) -> Parsed) -> Parsed {
        self.expect(b'{', "an object")?;
        self.descend()?;
        if !self.consume(b'}') {
            loop {
                let name = self.string("a name in quotes")?;
                self.expect(b':', "a colon")?;
                value(self, name)?;
                if !self.consume(b',') {
                    break;
                }
            }
            self.expect(b'}', "a comma or the end of the object")?;
        }
        self.depth -= 1;
        Ok(())
    }

    /// Parses an array, calling `value` for each element.
    fn list(&mut self, mut value: impl FnMut(&mut Self) -> Parsed) -> Parsed {
        self.expect(b'[', "a list")?;
        self.descend()?;
        if !self.consume(b']') {
            loop {
                value(self)?;
                if !self.consume(b',') {
                    break;
                }
            }
            self.expect(b']', "a comma or the end of the list")?;
        }
        self.depth -= 1;
        Ok(())
    }

    fn field(&mut self, field: &Field, out: &mut Vec<u8>) -> Parsed {
        if self.consume_word(b"null") {
            return Ok(());
        }
        if !field.is_repeated {
            return self.value(field, out);
        }
        let mut left = if matches!(field.kind, Kind::Message(_)) { self.ops_max } else { usize::MAX };
        self.list(|parser| {
            left = left.checked_sub(1).ok_or(ParseError::TooManyOps)?;
            parser.value(field, out)
        })
    }

    fn value(&mut self, field: &Field, out: &mut Vec<u8>) -> Parsed {
        let is_long = matches!(field.kind, Kind::Text | Kind::Bytes | Kind::Message(_));
        put_varint(out, u64::from(field.number) << 3 | if is_long { 2 } else { 0 });
        match field.kind {
            Kind::Bool => {
                let value = self.consume_word(b"true");
                if !value && !self.consume_word(b"false") {
                    return self.fail("true or false");
                }
                out.push(u8::from(value));
            }
            // A negative varint takes ten bytes, even for `int32`.
            Kind::Int32 => put_varint(out, i64::from(self.integer::<i32>()?) as u64),
            Kind::Int64 => put_varint(out, self.integer::<i64>()? as u64),
            Kind::Uint32 => put_varint(out, u64::from(self.integer::<u32>()?)),
            Kind::Uint64 => put_varint(out, self.integer::<u64>()?),
            Kind::Enum(names) => {
                let number = if self.peek() == Some(b'"') {
                    let name = self.string("a name")?;
                    match self.schema.names(names).number(&name) {
                        Some(number) => number,
                        None => return self.fail("a value of this field's enum"),
                    }
                } else {
                    self.integer()?
                };
                put_varint(out, i64::from(number) as u64);
            }
            Kind::Text => {
                let text = self.string("a string")?;
                if std::str::from_utf8(&text).is_err() {
                    return self.fail("UTF-8");
                }
                put_varint(out, text.len() as u64);
                out.extend_from_slice(&text);
            }
            Kind::Bytes => {
                let text = self.string("a string of base64")?;
                if !put_base64(out, &text) {
                    return self.fail("base64");
                }
            }
            Kind::Message(shape) => {
                let begin = out.len();
                out.push(0);
                self.object(shape, out)?;
                put_length_before(out, begin);
            }
        }
        Ok(())
    }

    /// Parses an integer, quoted or not.
    fn integer<T: TryFrom<i128>>(&mut self) -> Parsed<T> {
        let is_string = self.consume(b'"');
        let begin = self.at;
        while self.text.get(self.at).is_some_and(|b| b.is_ascii_digit() || b"+-.eE".contains(b)) {
            self.at += 1;
        }
        let digits = std::str::from_utf8(&self.text[begin..self.at]).unwrap_or_default();
        let number =
            digits.parse().ok().filter(|_| !digits.starts_with('+')).or_else(|| integral_float(digits));
        if is_string {
            self.expect(b'"', "the end of a string of digits")?;
        }
        match number.and_then(|number: i128| number.try_into().ok()) {
            Some(number) => Ok(number),
            None => {
                self.at = begin;
                self.fail("an integer within the range of this field")
            }
        }
    }

    /// Parses a string, and returns its unescaped bytes.
    fn string(&mut self, expected: &'static str) -> Parsed<Cow<'a, [u8]>> {
        self.expect(b'"', expected)?;
        let text = self.text;
        let begin = self.at;
        let mut copied: Option<Vec<u8>> = None;
        loop {
            let rest = &text[self.at..];
            let Some(n) = memchr::memchr2(b'"', b'\\', rest) else {
                self.at = text.len();
                return self.fail("the end of a string");
            };
            let part = &rest[..n];
            self.at += n + 1;
            if rest[n] == b'"' {
                return Ok(match copied {
                    None => Cow::Borrowed(&text[begin..begin + n]),
                    Some(mut copied) => {
                        copied.extend_from_slice(part);
                        Cow::Owned(copied)
                    }
                });
            }
            let copied = copied.get_or_insert_default();
            copied.extend_from_slice(part);
            self.escape(copied)?;
        }
    }

    /// Decodes the escape sequence after a backslash.
    fn escape(&mut self, out: &mut Vec<u8>) -> Parsed {
        let byte = self.text.get(self.at).copied();
        self.at += 1;
        out.push(match byte {
            Some(b'"' | b'\\' | b'/') => byte.unwrap_or_default(),
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'u') => {
                let first = self.hex()?;
                let is_pair = (0xd800..0xdc00).contains(&first) && self.text[self.at..].starts_with(b"\\u");
                let code = if is_pair {
                    self.at += 2;
                    let second = self.hex()?;
                    0x1_0000 + ((first - 0xd800) << 10) + (second.wrapping_sub(0xdc00) & 0x3ff)
                } else {
                    first
                };
                // An unpaired surrogate is not a character.
                let character = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
                out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return self.fail("a valid escape sequence"),
        });
        Ok(())
    }

    fn hex(&mut self) -> Parsed<u32> {
        let digits = self.text.get(self.at..self.at + 4).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()) {
            Some(code) => {
                self.at += 4;
                Ok(code)
            }
            None => self.fail("four hexadecimal digits"),
        }
    }

    /// Skips the value of an unknown field.
    fn skip(&mut self) -> Parsed {
        match self.peek() {
            Some(b'{') => self.members(|parser, _| parser.skip()),
            Some(b'[') => self.list(Self::skip),
            Some(b'"') => self.string("a string").map(drop),
            _ => {
                let begin = self.at;
                while self.text.get(self.at).is_some_and(|b| b.is_ascii_alphanumeric() || b"+-.".contains(b))
                {
                    self.at += 1;
                }
                let word = std::str::from_utf8(&self.text[begin..self.at]).unwrap_or_default();
                let is_number = word.starts_with(|c: char| c == '-' || c.is_ascii_digit());
                if matches!(word, "true" | "false" | "null") || is_number && word.parse::<f64>().is_ok() {
                    return Ok(());
                }
                self.at = begin;
                self.fail("a value")
            }
        }
    }
}

/// Parses an integer that is written with a decimal point or an exponent, as some libraries write large numbers.
fn integral_float(text: &str) -> Option<i128> {
    let number: f64 = text.parse().ok()?;
    (number.fract() == 0.0 && number.abs() < 2_f64.powi(63)).then_some(number as i128)
}

/// Decodes base64 and appends the bytes with a length prefix. Returns `false` if `text` is not valid base64.
fn put_base64(out: &mut Vec<u8>, text: &[u8]) -> bool {
    let padding = text.iter().rev().take_while(|b| **b == b'=').count();
    let bytes = (text.len() - padding) * 3 / 4;
    let begin = out.len();
    put_varint(out, bytes as u64);
    let first = out.len();
    if STANDARD.decode_vec(text, out).is_ok() && out.len() == first + bytes {
        return true;
    }
    out.truncate(begin);
    // Some base64 encoders use the URL-safe alphabet or insert line breaks.
    let text: Vec<u8> = text.iter().copied().filter(|b| !matches!(b, b'\r' | b'\n')).collect();
    let found = STANDARD.decode(&text).or_else(|_| FOR_URLS.decode(&text));
    found.is_ok_and(|found| {
        put_varint(out, found.len() as u64);
        out.extend_from_slice(&found);
        true
    })
}

/// Writes the length of the bytes after `begin` as a varint at `begin`, where one byte is reserved for it.
fn put_length_before(out: &mut Vec<u8>, begin: usize) {
    let length = out.len() - begin - 1;
    if length < 0x80 {
        out[begin] = length as u8;
        return;
    }
    let mut varint = Vec::with_capacity(5);
    put_varint(&mut varint, length as u64);
    out.splice(begin..=begin, varint);
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::compare::TargetUnion;
    use pontoon_proto::etcdserverpb::request_op::Request;
    use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, WatchRequest};
    use prost::Message;

    use super::*;
    use crate::json::schema::SCHEMA;

    fn parse<M: Message + Default>(path: &str, text: &str) -> Parsed<M> {
        let mut out = Vec::new();
        message(&SCHEMA, SCHEMA.call(path).expect("a call").request, text.as_bytes(), 128, &mut out)?;
        Ok(M::decode(&out[..]).expect("protobuf"))
    }

    fn range(text: &str) -> Parsed<RangeRequest> {
        parse("/v3/kv/range", text)
    }

    #[test]
    fn names_numbers_and_enums_are_accepted_in_each_form() {
        let wanted = RangeRequest {
            key: "foo".into(),
            range_end: "fop".into(),
            limit: 60,
            sort_order: 2,
            serializable: true,
            ..Default::default()
        };
        for text in [
            r#"{"key":"Zm9v","range_end":"Zm9w","limit":60,"sort_order":"DESCEND","serializable":true}"#,
            r#" { "rangeEnd" : "Zm9w" , "key":"Zm9v", "limit":"60", "sortOrder":2, "serializable":true } "#,
            r#"{"key":"Zm9v","x":{"a":[1,-2.5e3,null,true,"}"]},"range_end":"Zm9w","limit":6e1,"sort_order":"DESCEND",
                "serializable":true,"revision":null} and more"#,
        ] {
            assert_eq!(range(text).as_ref(), Ok(&wanted), "{text}");
        }
        assert_eq!(range(""), Ok(RangeRequest::default()));
        assert_eq!(range("{}"), Ok(RangeRequest::default()));
        assert_eq!(range(r#"{"revision":"-9223372036854775808"}"#).expect("a number").revision, i64::MIN);
    }

    #[test]
    fn all_base64_variants_are_accepted() {
        for text in ["+/8/", "-_8_", r"+\/8\/", r"+\u002f8/", r"+/\n8/\n"] {
            let found = range(&format!(r#"{{"key":"{text}"}}"#)).expect(text);
            assert_eq!(&found.key[..], [0xfb, 0xff, 0x3f], "{text}");
        }
        for text in ["Zg==", "Zg", "Zh=="] {
            assert_eq!(range(&format!(r#"{{"key":"{text}"}}"#)).expect(text).key, "f", "{text}");
        }
        assert_eq!(range(r#"{"key":""}"#), Ok(RangeRequest::default()));
    }

    #[test]
    fn invalid_json_is_rejected_with_its_offset() {
        for text in [
            "x",
            "[]",
            "{",
            r#"{"key"}"#,
            r#"{"key":"Zm9v"#,
            r#"{"key":"Z"}"#,
            r#"{"key":"Z*=="}"#,
            r#"{"key":5}"#,
            r#"{"limit":"6x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":9223372036854775808}"#,
            r#"{"limit":true}"#,
            r#"{"serializable":"true"}"#,
            r#"{"sort_order":"DOWN"}"#,
            r#"{"key":["Zm9v"]}"#,
            r#"{"x":nothing}"#,
            r#"{"key":"Zm9v",}"#,
        ] {
            assert!(range(text).is_err(), "{text}: {:?}", range(text));
        }
        let error = range(r#"{"key":"Zm9v";"#).expect_err("no comma");
        assert_eq!(
            error.to_string(),
            "invalid JSON in the request at byte 13: expected a comma or the end of the object"
        );
        assert!(range(&format!("{{\"x\":{}", "[".repeat(100_000))).is_err(), "and no stack is used up");
    }

    #[test]
    fn zero_in_a_oneof_and_long_nested_messages_are_encoded() {
        let value = "x".repeat(100_000);
        let encoded = base64::prelude::BASE64_STANDARD.encode(&value);
        let text = format!(
            r#"{{"compare":[{{"key":"Zm9v","target":"CREATE","createRevision":"0"}}],
                "success":[{{"request_put":{{"key":"Zm9v","value":"{encoded}"}}}}],
                "failure":[{{"requestTxn":{{"success":[{{"request_range":{{"key":"Zm9v"}}}}]}}}}]}}"#
        );
        let txn: TxnRequest = parse("/v3/kv/txn", &text).expect("a txn");
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::CreateRevision(0)));
        let put = PutRequest { key: "foo".into(), value: value.into(), ..Default::default() };
        assert_eq!(txn.success[0].request, Some(Request::RequestPut(put)));
        assert!(matches!(&txn.failure[0].request, Some(Request::RequestTxn(txn)) if txn.success.len() == 1));
    }

    #[test]
    fn parsing_stops_at_the_first_operation_over_the_limit() {
        let txn = |ops, end| {
            parse::<TxnRequest>("/v3/kv/txn", &format!("{{\"success\":[{}{end}", "{},".repeat(ops)))
        };
        assert_eq!(txn(127, "{}]}").expect("128 operations").success.len(), 128);
        assert_eq!(txn(129, "the rest is not read"), Err(ParseError::TooManyOps));
    }

    #[test]
    fn lists_of_enums_are_accepted() {
        let text = r#"{"create_request":{"key":"Zm9v","filters":["NODELETE",0]}}"#;
        let request: WatchRequest = parse("/v3/watch", text).expect("a watch");
        let Some(pontoon_proto::etcdserverpb::watch_request::RequestUnion::CreateRequest(create)) =
            request.request_union
        else {
            panic!("no create request")
        };
        assert_eq!(create.filters, [1, 0]);
    }
}
