//! Translates protobuf to JSON in one pass over the encoded message.
//!
//! The format is the one that etcd's clients expect: field names as in the `.proto` files, 64-bit integers as strings, and
//! no fields with default values. The last needs no code: protobuf omits them too, except in a `oneof`, where the JSON must
//! also have them.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::schema::{Field, Kind, Schema, TypeId};

/// The bytes are not a valid message of the expected type. Only a foreign server implementation would send that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response is not a valid protobuf message")]
pub(crate) struct Malformed;

/// The limit on nested messages. Each of the 128 levels of a nested transaction needs two.
const DEPTH_MAX: u32 = 400;

/// Writes an encoded message as a JSON object.
pub(super) fn message(
    schema: &Schema,
    shape: TypeId,
    wire: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Malformed> {
    Printer { schema, out }.object(shape, wire, DEPTH_MAX)
}

/// Writes text as a JSON string.
pub(super) fn text(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            b'\n' => out.extend_from_slice(b"\\n"),
            0..0x20 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => out.push(byte),
        }
    }
    out.push(b'"');
}

struct Printer<'a> {
    schema: &'a Schema,
    out: &'a mut Vec<u8>,
}

/// Consumes a varint from the front of `wire`.
pub(crate) fn varint(wire: &mut &[u8]) -> Result<u64, Malformed> {
    prost::encoding::decode_varint(wire).map_err(|_| Malformed)
}

/// Consumes `bytes` bytes from the front of `wire`.
pub(crate) fn take<'w>(wire: &mut &'w [u8], bytes: u64) -> Result<&'w [u8], Malformed> {
    let bytes = usize::try_from(bytes).map_err(|_| Malformed)?;
    let (taken, rest) = wire.split_at_checked(bytes).ok_or(Malformed)?;
    *wire = rest;
    Ok(taken)
}

impl Printer<'_> {
    fn object(&mut self, shape: TypeId, mut wire: &[u8], depth: u32) -> Result<(), Malformed> {
        let schema = self.schema;
        let shape = schema.shape(shape);
        self.out.push(b'{');
        // The values of a repeated field follow each other.
        let mut list: Option<u32> = None;
        let mut is_first = true;
        while !wire.is_empty() {
            let key = varint(&mut wire)?;
            let number = u32::try_from(key >> 3).map_err(|_| Malformed)?;
            let Some(field) = shape.numbered(number) else {
                // Skip an unknown field from a newer version.
                match key & 7 {
                    0 => drop(varint(&mut wire)?),
                    1 => drop(take(&mut wire, 8)?),
                    2 => {
                        let bytes = varint(&mut wire)?;
                        take(&mut wire, bytes)?;
                    }
                    5 => drop(take(&mut wire, 4)?),
                    _ => return Err(Malformed),
                }
                continue;
            };
            if list == Some(number) {
                self.out.push(b',');
            } else {
                if list.take().is_some() {
                    self.out.push(b']');
                }
                if !std::mem::take(&mut is_first) {
                    self.out.push(b',');
                }
                self.out.extend_from_slice(&field.label);
                if field.is_repeated {
                    self.out.push(b'[');
                    list = Some(number);
                }
            }
            match key & 7 {
                0 => self.number(field, varint(&mut wire)?),
                2 => {
                    let bytes = varint(&mut wire)?;
                    self.length_delimited(field, take(&mut wire, bytes)?, depth)?;
                }
                _ => return Err(Malformed),
            }
        }
        if list.is_some() {
            self.out.push(b']');
        }
        self.out.push(b'}');
        Ok(())
    }

    fn length_delimited(&mut self, field: &Field, mut bytes: &[u8], depth: u32) -> Result<(), Malformed> {
        match field.kind {
            Kind::Message(shape) => self.object(shape, bytes, depth.checked_sub(1).ok_or(Malformed)?)?,
            Kind::Text => text(std::str::from_utf8(bytes).map_err(|_| Malformed)?, self.out),
            Kind::Bytes => {
                self.out.push(b'"');
                let begin = self.out.len();
                self.out.resize(begin + bytes.len().div_ceil(3) * 4, 0);
                let buffer = &mut self.out[begin..];
                let written = BASE64_STANDARD.encode_slice(bytes, buffer).map_err(|_| Malformed)?;
                self.out.truncate(begin + written);
                self.out.push(b'"');
            }
            // A packed repeated field.
            _ => {
                let mut is_first = true;
                while !bytes.is_empty() {
                    if !std::mem::take(&mut is_first) {
                        self.out.push(b',');
                    }
                    let value = varint(&mut bytes)?;
                    self.number(field, value);
                }
            }
        }
        Ok(())
    }

    fn number(&mut self, field: &Field, value: u64) {
        let mut digits = itoa::Buffer::new();
        match field.kind {
            Kind::Bool => self.out.extend_from_slice(if value == 0 { b"false" } else { b"true" }),
            Kind::Int64 => self.quoted(digits.format(value as i64)),
            Kind::Uint32 => self.out.extend_from_slice(digits.format(value as u32).as_bytes()),
            Kind::Int32 => self.out.extend_from_slice(digits.format(value as i32).as_bytes()),
            Kind::Enum(names) => match self.schema.names(names).name(value as i32) {
                Some(name) => self.quoted(name),
                None => self.out.extend_from_slice(digits.format(value as i32).as_bytes()),
            },
            _ => self.quoted(digits.format(value)),
        }
    }

    fn quoted(&mut self, text: &str) {
        self.out.push(b'"');
        self.out.extend_from_slice(text.as_bytes());
        self.out.push(b'"');
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::response_op::Response;
    use pontoon_proto::etcdserverpb::{
        HashResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp,
        TxnResponse, WatchResponse,
    };
    use pontoon_proto::mvccpb::{Event, KeyValue};
    use prost::Message;

    use super::*;
    use crate::json::schema::SCHEMA;

    fn print(path: &str, answer: &impl Message) -> String {
        let mut out = Vec::new();
        let shape = SCHEMA.call(path).expect("a call").answer;
        message(&SCHEMA, shape, &answer.encode_to_vec(), &mut out).expect("a message");
        String::from_utf8(out).expect("text")
    }

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: u64::MAX, member_id: 7, revision: 3, raft_term: 2 })
    }

    const HEADER: &str =
        r#""header":{"cluster_id":"18446744073709551615","member_id":"7","revision":"3","raft_term":"2"}"#;

    #[test]
    fn responses_match_the_json_of_etcd() {
        let kv = KeyValue {
            key: "foo".into(),
            create_revision: 2,
            mod_revision: 4,
            version: 3,
            value: "bar".into(),
            lease: -5,
        };
        let range = RangeResponse { header: header(), kvs: vec![kv.clone(), kv], more: true, count: 9 };
        let kv = r#"{"key":"Zm9v","create_revision":"2","mod_revision":"4","version":"3","value":"YmFy","lease":"-5"}"#;
        assert_eq!(
            print("/v3/kv/range", &range),
            format!(r#"{{{HEADER},"kvs":[{kv},{kv}],"more":true,"count":"9"}}"#)
        );
        let nothing = RangeResponse { header: header(), ..Default::default() };
        assert_eq!(print("/v3/kv/range", &nothing), format!("{{{HEADER}}}"));
        let put = PutResponse {
            header: Some(ResponseHeader { revision: 625, ..Default::default() }),
            prev_kv: None,
        };
        let responses = vec![ResponseOp { response: Some(Response::ResponsePut(put)) }];
        assert_eq!(
            print("/v3/kv/txn", &TxnResponse { header: None, succeeded: true, responses }),
            r#"{"succeeded":true,"responses":[{"response_put":{"header":{"revision":"625"}}}]}"#
        );
        let gone =
            LeaseTimeToLiveResponse { id: 4242, ttl: -1, keys: vec!["a".into()], ..Default::default() };
        assert_eq!(print("/v3/lease/timetolive", &gone), r#"{"ID":"4242","TTL":"-1","keys":["YQ=="]}"#);
        assert_eq!(print("/v3/maintenance/hash", &HashResponse { header: None, hash: 5 }), r#"{"hash":5}"#);
    }

    #[test]
    fn events_name_their_type_unless_they_are_puts() {
        let event = |r#type, key: &'static str| Event {
            r#type,
            kv: Some(KeyValue { key: key.into(), mod_revision: 5, ..Default::default() }),
            prev_kv: None,
        };
        let response = WatchResponse {
            watch_id: -1,
            cancel_reason: "a \"b\"\n\u{1}é".to_owned(),
            events: vec![event(0, "a"), event(1, "ab")],
            ..Default::default()
        };
        assert_eq!(
            print("/v3/watch", &response),
            concat!(
                r#"{"watch_id":"-1","cancel_reason":"a \"b\"\n\u0001é","#,
                r#""events":[{"kv":{"key":"YQ==","mod_revision":"5"}},"#,
                r#"{"type":"DELETE","kv":{"key":"YWI=","mod_revision":"5"}}]}"#
            )
        );
    }

    #[test]
    fn malformed_protobuf_is_rejected() {
        let shape = SCHEMA.call("/v3/kv/range").expect("a call").answer;
        let refused = |wire: &[u8]| message(&SCHEMA, shape, wire, &mut Vec::new()).is_err();
        assert!(refused(&[0x0a, 5, 1]) && refused(&[0x80]) && refused(&[0x0b]) && refused(&[0xff; 11]));
        assert!(!refused(&[0xf8, 1, 1, 0xfa, 1, 2, 7, 7]), "fields of a newer version are passed over");
    }
}
