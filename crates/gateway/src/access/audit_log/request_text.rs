//! Formats requests for the audit log, in protobuf's text format on one line. User-supplied strings stay quoted, and bytes
//! that are not printable ASCII are escaped.
//!
//! prost-reflect can print this format, but it rejects the truncated messages of rejected calls. Its text format would
//! also add the `logos` lexer generator to the build of the binary.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::sync::LazyLock;

use pontoon_proto::DESCRIPTORS;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use crate::json::{Malformed, take, varint};

/// The limit on nested messages. The protobuf decoder has the same limit.
const DEPTH_MAX: u32 = 100;

/// The protobuf descriptors of this build, loaded lazily because most stores never need them.
static SCHEMA: LazyLock<Descriptors> =
    LazyLock::new(|| Descriptors::read().expect("a test reads the descriptors that are built in"));

/// The request message of a call as text; `None` if the call is unknown or the message is malformed. A truncated message ends with
/// `...` after its last complete field.
pub(crate) fn request_text(call: &str, message: &[u8]) -> Option<String> {
    let (request, _) = SCHEMA.calls.get(call)?;
    let (mut rest, mut complete) = (message, 0);
    while field(&mut rest).is_ok() {
        complete = message.len() - rest.len();
    }
    let text = SCHEMA.message(request, &message[..complete], DEPTH_MAX).ok()?;
    Some(if complete < message.len() { format!("{text}...") } else { text })
}

/// The response message of a call as text; `None` if the call is unknown or the message is malformed.
pub(crate) fn response_text(call: &str, message: &[u8]) -> Option<String> {
    let (_, response) = SCHEMA.calls.get(call)?;
    SCHEMA.message(response, message, DEPTH_MAX).ok()
}

/// Consumes one field from `wire`, and returns its number and value.
fn field<'a>(wire: &mut &'a [u8]) -> Result<(u64, Raw<'a>), Malformed> {
    let key = varint(wire)?;
    let value = match key & 7 {
        0 => Raw::Number(varint(wire)?),
        1 => Raw::Number(little_endian(take(wire, 8)?)),
        2 => {
            let bytes = varint(wire)?;
            Raw::Bytes(take(wire, bytes)?)
        }
        5 => Raw::Number(little_endian(take(wire, 4)?)),
        _ => return Err(Malformed),
    };
    Ok((key >> 3, value))
}

/// The protobuf descriptors of the gRPC methods and their types.
struct Descriptors {
    /// The message types, keyed by fully qualified name with a leading dot, as descriptors refer to them.
    messages: HashMap<String, DescriptorProto>,
    enums: HashMap<String, EnumDescriptorProto>,
    /// The names of each method's request and response types, keyed by its gRPC path.
    calls: HashMap<String, (String, String)>,
}

/// A field's undecoded wire value.
enum Raw<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl Descriptors {
    /// Reads the descriptors that are in the binary for gRPC reflection.
    fn read() -> Result<Self, prost::DecodeError> {
        let mut all = Self { messages: HashMap::new(), enums: HashMap::new(), calls: HashMap::new() };
        for file in FileDescriptorSet::decode(DESCRIPTORS)?.file {
            let package = file.package();
            for service in &file.service {
                for method in &service.method {
                    let call = format!("/{package}.{}/{}", service.name(), method.name());
                    all.calls.insert(call, (method.input_type().to_owned(), method.output_type().to_owned()));
                }
            }
            let scope = format!(".{package}");
            all.add_types(&scope, file.message_type, file.enum_type);
        }
        Ok(all)
    }

    fn add_types(&mut self, scope: &str, messages: Vec<DescriptorProto>, enums: Vec<EnumDescriptorProto>) {
        for mut message in messages {
            let name = format!("{scope}.{}", message.name());
            let (inner, inner_enums) =
                (std::mem::take(&mut message.nested_type), std::mem::take(&mut message.enum_type));
            self.add_types(&name, inner, inner_enums);
            self.messages.insert(name, message);
        }
        self.enums.extend(enums.into_iter().map(|one| (format!("{scope}.{}", one.name()), one)));
    }

    fn message(&self, name: &str, mut wire: &[u8], depth: u32) -> Result<String, Malformed> {
        let message = self.messages.get(name).ok_or(Malformed)?;
        let mut fields: BTreeMap<i32, (&FieldDescriptorProto, Vec<String>)> = BTreeMap::new();
        while !wire.is_empty() {
            let (number, value) = field(&mut wire)?;
            // Skip unknown fields from a newer version.
            let known = message.field.iter().find(|field| u64::try_from(field.number()) == Ok(number));
            let Some(field) = known else { continue };
            let (_, values) = fields.entry(field.number()).or_insert((field, Vec::new()));
            match value {
                Raw::Number(value) => values.push(self.number(field, value)),
                Raw::Bytes(bytes) => self.bytes(field, bytes, depth, values)?,
            }
        }
        let mut text = String::new();
        for (field, mut values) in fields.into_values() {
            if !text.is_empty() {
                text.push(',');
            }
            text.push_str(field.name());
            if field.label() == Label::Repeated {
                let _ = write!(text, ":[{}]", values.join(","));
            } else if let Some(last) = values.pop() {
                text.push_str(if field.r#type() == Type::Message { "" } else { ":" });
                text.push_str(&last);
            }
        }
        Ok(text)
    }

    fn bytes(
        &self,
        field: &FieldDescriptorProto,
        mut bytes: &[u8],
        depth: u32,
        values: &mut Vec<String>,
    ) -> Result<(), Malformed> {
        match field.r#type() {
            Type::Message => {
                let depth = depth.checked_sub(1).ok_or(Malformed)?;
                values.push(format!("{{{}}}", self.message(field.type_name(), bytes, depth)?));
            }
            Type::String | Type::Bytes => values.push(quoted(bytes)),
            // A packed repeated field.
            kind => {
                while !bytes.is_empty() {
                    let value = match kind {
                        Type::Fixed64 | Type::Sfixed64 | Type::Double => little_endian(take(&mut bytes, 8)?),
                        Type::Fixed32 | Type::Sfixed32 | Type::Float => little_endian(take(&mut bytes, 4)?),
                        _ => varint(&mut bytes)?,
                    };
                    values.push(self.number(field, value));
                }
            }
        }
        Ok(())
    }

    fn number(&self, field: &FieldDescriptorProto, value: u64) -> String {
        match field.r#type() {
            Type::Bool => (value != 0).to_string(),
            Type::Int32 | Type::Sfixed32 => (value as i32).to_string(),
            Type::Int64 | Type::Sfixed64 => (value as i64).to_string(),
            Type::Sint32 | Type::Sint64 => ((value >> 1) as i64 ^ -((value & 1) as i64)).to_string(),
            Type::Float => format!("{:?}", f32::from_bits(value as u32)),
            Type::Double => format!("{:?}", f64::from_bits(value)),
            Type::Enum => {
                let names = self.enums.get(field.type_name()).map_or(&[][..], |one| &one.value);
                let known = names.iter().find(|one| one.number() == value as i32);
                known.map_or_else(|| (value as i32).to_string(), |one| one.name().to_owned())
            }
            _ => value.to_string(),
        }
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn quoted(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + 2);
    text.push('"');
    for byte in bytes {
        match byte {
            b'\t' => text.push_str("\\t"),
            b'\r' => text.push_str("\\r"),
            b'\n' => text.push_str("\\n"),
            b'\\' | b'\'' | b'"' => text.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => text.push(char::from(*byte)),
            _ => {
                let _ = write!(text, "\\{byte:03o}");
            }
        }
    }
    text.push('"');
    text
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::request_op::Request;
    use pontoon_proto::etcdserverpb::{MemberAddRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

    use super::*;

    fn text(call: &str, message: &impl prost::Message) -> Option<String> {
        request_text(call, &message.encode_to_vec())
    }

    #[test]
    fn user_input_is_quoted_and_escaped() {
        let put = PutRequest { key: "a'\"b\\\n\u{1b}é".into(), lease: -2, ..Default::default() };
        assert_eq!(
            text("/etcdserverpb.KV/Put", &put).as_deref(),
            Some(r#"key:"a\'\"b\\\n\033\303\251",lease:-2"#)
        );
        let member = MemberAddRequest { peer_ur_ls: vec!["http://a".into(), "b".into()], is_learner: true };
        assert_eq!(
            text("/etcdserverpb.Cluster/MemberAdd", &member).as_deref(),
            Some(r#"peerURLs:["http://a","b"],isLearner:true"#)
        );
        let range = RangeRequest { key: "k".into(), sort_order: 2, ..Default::default() };
        let success = vec![
            RequestOp { request: Some(Request::RequestRange(range)) },
            RequestOp { request: Some(Request::RequestPut(PutRequest::default())) },
        ];
        assert_eq!(
            text("/etcdserverpb.KV/Txn", &TxnRequest { success, ..Default::default() }).as_deref(),
            Some(r#"success:[{request_range{key:"k",sort_order:DESCEND}},{request_put{}}]"#)
        );
    }

    #[test]
    fn unknown_calls_truncated_messages_and_unknown_fields_are_tolerated() {
        assert_eq!(request_text("/etcdserverpb.KV/Put", &[]).as_deref(), Some(""));
        assert_eq!(request_text("/etcdserverpb.KV/Get", &[]), None);
        assert_eq!(
            request_text("/etcdserverpb.KV/Put", &[0x0a, 1, b'a', 0x12, 5]).as_deref(),
            Some("key:\"a\"...")
        );
        assert_eq!(
            request_text("/etcdserverpb.KV/Put", &[0xf8, 1, 1]).as_deref(),
            Some(""),
            "of a newer version"
        );
    }
}
