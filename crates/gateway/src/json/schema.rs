//! The message types and HTTP paths of the JSON gateway, from the `.proto` files.
//!
//! They are read once from the descriptors that the binary embeds for gRPC reflection. The gateway serves exactly the calls
//! that have a `google.api.http` option.

use std::collections::HashMap;
use std::sync::LazyLock;

use http::Uri;
use prost::Message as _;

/// The gRPC methods and message types that the JSON gateway of this build serves.
pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    Schema::read(pontoon_proto::DESCRIPTORS).expect("a test reads the descriptors that are built in")
});

/// Identifies a message type by its index in [`Schema::shapes`].
pub(super) type TypeId = usize;

/// The gRPC methods that have an HTTP path, and all message and enum types that are reachable from them.
#[derive(Debug, Default)]
pub(super) struct Schema {
    shapes: Vec<MessageType>,
    names: Vec<Names>,
    calls: HashMap<String, Call>,
}

/// A gRPC method that has an HTTP path.
#[derive(Debug)]
pub(super) struct Call {
    /// The method's gRPC path.
    pub(super) uri: Uri,
    pub(super) request: TypeId,
    pub(super) answer: TypeId,
    /// The request is a stream.
    pub(super) streams_requests: bool,
    /// The response is a stream.
    pub(super) streams_responses: bool,
}

/// A message type.
#[derive(Debug, Default)]
pub(super) struct MessageType {
    fields: Vec<Field>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    name: String,
    /// The field's name in camel case.
    camel: String,
    /// The field's name as it is printed in JSON, with its quotes and colon.
    pub(super) label: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) is_repeated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Bool,
    Int32,
    Uint32,
    Int64,
    Uint64,
    Text,
    Bytes,
    /// The index of the enum's values in [`Schema::names`].
    Enum(usize),
    Message(TypeId),
}

/// The values of an enum.
#[derive(Debug)]
pub(super) struct Names(Vec<(i32, String)>);

impl Names {
    pub(super) fn number(&self, name: &[u8]) -> Option<i32> {
        self.0.iter().find(|(_, known)| known.as_bytes() == name).map(|(number, _)| *number)
    }

    pub(super) fn name(&self, number: i32) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == number).map(|(_, name)| name.as_str())
    }
}

impl MessageType {
    pub(super) fn named(&self, name: &[u8]) -> Option<&Field> {
        self.fields.iter().find(|f| f.name.as_bytes() == name || f.camel.as_bytes() == name)
    }

    pub(super) fn numbered(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|f| f.number == number)
    }
}

/// The descriptors are malformed, or use a feature that the gateway does not support.
#[derive(Debug, thiserror::Error)]
pub(super) enum SchemaError {
    #[error("the descriptors cannot be read: {0}")]
    Unreadable(#[from] prost::DecodeError),
    #[error("{0} is used, but has no descriptor")]
    Missing(String),
    #[error("the field {field} has the type {kind}, which the JSON gateway does not know")]
    Kind { field: String, kind: i32 },
    #[error("{0} is not a valid path")]
    Path(String),
}

impl Schema {
    pub(super) fn shape(&self, id: TypeId) -> &MessageType {
        &self.shapes[id]
    }

    pub(super) fn names(&self, id: usize) -> &Names {
        &self.names[id]
    }

    /// Returns the call for an HTTP path, which includes the `/v3/` prefix.
    pub(super) fn call(&self, path: &str) -> Option<&Call> {
        self.calls.get(path)
    }

    pub(super) fn read(descriptors: &[u8]) -> Result<Self, SchemaError> {
        let files = descriptor::Files::decode(descriptors)?.file;
        let mut reader = Reader::default();
        for file in &files {
            let scope = format!(".{}", file.package);
            reader.add_types(&scope, &file.message_type, &file.enum_type);
        }
        for (file, service) in files.iter().flat_map(|file| file.service.iter().map(move |s| (file, s))) {
            for method in &service.method {
                let Some(rule) = method.options.as_ref().and_then(|options| options.http.as_ref()) else {
                    continue;
                };
                for path in std::iter::once(rule).chain(&rule.additional_bindings).map(|rule| &rule.post) {
                    let uri = format!("/{}.{}/{}", file.package, service.name, method.name);
                    let call = Call {
                        uri: uri.parse().map_err(|_| SchemaError::Path(uri))?,
                        request: reader.shape(&method.input_type)?,
                        answer: reader.shape(&method.output_type)?,
                        streams_requests: method.client_streaming,
                        streams_responses: method.server_streaming,
                    };
                    reader.schema.calls.insert(path.clone(), call);
                }
            }
        }
        Ok(reader.schema)
    }
}

/// Builds the schema's message types from descriptors, only for the types that a call needs.
#[derive(Default)]
struct Reader<'a> {
    messages: HashMap<String, &'a descriptor::Message>,
    enums: HashMap<String, &'a descriptor::Enum>,
    shapes: HashMap<String, TypeId>,
    schema: Schema,
}

impl<'a> Reader<'a> {
    fn add_types(&mut self, scope: &str, messages: &'a [descriptor::Message], enums: &'a [descriptor::Enum]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name);
            self.add_types(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message);
        }
        self.enums.extend(enums.iter().map(|one| (format!("{scope}.{}", one.name), one)));
    }

    fn shape(&mut self, name: &str) -> Result<TypeId, SchemaError> {
        if let Some(id) = self.shapes.get(name) {
            return Ok(*id);
        }
        let message = *self.messages.get(name).ok_or_else(|| SchemaError::Missing(name.to_owned()))?;
        // Register the type before its fields, because messages may be recursive.
        let id = self.schema.shapes.len();
        self.schema.shapes.push(MessageType::default());
        self.shapes.insert(name.to_owned(), id);
        let fields = message.field.iter().map(|field| self.field(field)).collect::<Result<_, _>>()?;
        self.schema.shapes[id] = MessageType { fields };
        Ok(id)
    }

    fn field(&mut self, field: &descriptor::Field) -> Result<Field, SchemaError> {
        // The numbers are those of the enum `google.protobuf.FieldDescriptorProto.Type`.
        let kind = match field.kind {
            3 => Kind::Int64,
            4 => Kind::Uint64,
            5 => Kind::Int32,
            8 => Kind::Bool,
            9 => Kind::Text,
            11 => Kind::Message(self.shape(&field.type_name)?),
            12 => Kind::Bytes,
            13 => Kind::Uint32,
            14 => {
                let found = self.enums.get(&field.type_name);
                let found = found.ok_or_else(|| SchemaError::Missing(field.type_name.clone()))?;
                let names = found.value.iter().map(|value| (value.number, value.name.clone()));
                self.schema.names.push(Names(names.collect()));
                Kind::Enum(self.schema.names.len() - 1)
            }
            kind => return Err(SchemaError::Kind { field: field.name.clone(), kind }),
        };
        Ok(Field {
            number: field.number,
            label: format!("\"{}\":", field.name).into_bytes(),
            name: field.name.clone(),
            camel: field.json_name.clone(),
            kind,
            // 3 is protobuf's `LABEL_REPEATED`.
            is_repeated: field.label == 3,
        })
    }
}

/// The subset of `google/protobuf/descriptor.proto` that the gateway reads. prost's own types drop the HTTP options.
mod descriptor {
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Files {
        #[prost(message, repeated, tag = "1")]
        pub(super) file: Vec<File>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct File {
        #[prost(string, tag = "2")]
        pub(super) package: String,
        #[prost(message, repeated, tag = "4")]
        pub(super) message_type: Vec<Message>,
        #[prost(message, repeated, tag = "5")]
        pub(super) enum_type: Vec<Enum>,
        #[prost(message, repeated, tag = "6")]
        pub(super) service: Vec<Service>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Message {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(message, repeated, tag = "2")]
        pub(super) field: Vec<Field>,
        #[prost(message, repeated, tag = "3")]
        pub(super) nested_type: Vec<Self>,
        #[prost(message, repeated, tag = "4")]
        pub(super) enum_type: Vec<Enum>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Field {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(uint32, tag = "3")]
        pub(super) number: u32,
        #[prost(int32, tag = "4")]
        pub(super) label: i32,
        #[prost(int32, tag = "5")]
        pub(super) kind: i32,
        #[prost(string, tag = "6")]
        pub(super) type_name: String,
        #[prost(string, tag = "10")]
        pub(super) json_name: String,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Enum {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(message, repeated, tag = "2")]
        pub(super) value: Vec<Value>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Value {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(int32, tag = "2")]
        pub(super) number: i32,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Service {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(message, repeated, tag = "2")]
        pub(super) method: Vec<Method>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Method {
        #[prost(string, tag = "1")]
        pub(super) name: String,
        #[prost(string, tag = "2")]
        pub(super) input_type: String,
        #[prost(string, tag = "3")]
        pub(super) output_type: String,
        #[prost(message, optional, tag = "4")]
        pub(super) options: Option<Options>,
        #[prost(bool, tag = "5")]
        pub(super) client_streaming: bool,
        #[prost(bool, tag = "6")]
        pub(super) server_streaming: bool,
    }

    /// A method's options: only the HTTP rule from `google/api/annotations.proto`.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Options {
        #[prost(message, optional, tag = "72295728")]
        pub(super) http: Option<Rule>,
    }

    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Rule {
        #[prost(string, tag = "4")]
        pub(super) post: String,
        #[prost(message, repeated, tag = "11")]
        pub(super) additional_bindings: Vec<Self>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_have_the_paths_of_the_proto_files() {
        let schema = Schema::read(pontoon_proto::DESCRIPTORS).expect("readable");
        let uri = |path: &str| schema.call(path).map(|call| call.uri.to_string());
        assert_eq!(uri("/v3/kv/range").as_deref(), Some("/etcdserverpb.KV/Range"));
        assert_eq!(uri("/v3/lease/revoke"), uri("/v3/kv/lease/revoke"));
        assert_eq!(uri("/v3/election/observe").as_deref(), Some("/v3electionpb.Election/Observe"));
        assert_eq!(uri("/v3/kv/range/"), None);
        assert_eq!(schema.calls.len(), 51, "each is in the contract of etcd's gateway");
        let watch = schema.call("/v3/watch").expect("a call");
        assert!(watch.streams_requests && watch.streams_responses);
    }

    #[test]
    fn fields_are_known_by_both_names() {
        let schema = &*SCHEMA;
        let shape = |path: &str| schema.shape(schema.call(path).expect("a call").request);
        let range = shape("/v3/kv/range");
        assert_eq!(range.named(b"range_end").map(|f| f.number), range.named(b"rangeEnd").map(|f| f.number));
        assert!(range.named(b"RangeEnd").is_none());
        assert_eq!(shape("/v3/lease/grant").named(b"TTL").map(|f| f.number), Some(1));
    }
}
