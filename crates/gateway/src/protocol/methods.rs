//! The table of the gRPC methods that a store serves, read from the `.proto` files.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::FileDescriptorSet;

#[derive(Debug)]
pub(crate) struct GrpcMethod {
    /// The method's index in [`all`], the table of all methods.
    pub(crate) index: usize,
    /// The service name with its package, such as `etcdserverpb.KV`.
    pub(crate) service: String,
    pub(crate) name: String,
    pub(crate) streams_requests: bool,
    pub(crate) streams_responses: bool,
}

/// The methods that tonic's health and reflection services add: service, name, and whether requests and
/// responses are streams.
const OF_LIBRARIES: [(&str, &str, bool, bool); 4] = [
    ("grpc.health.v1.Health", "Check", false, false),
    ("grpc.health.v1.Health", "Watch", false, true),
    ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo", true, true),
    ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo", true, true),
];

static METHODS: LazyLock<Vec<GrpcMethod>> = LazyLock::new(|| {
    let files =
        FileDescriptorSet::decode(pontoon_proto::DESCRIPTORS).expect("a test decodes the descriptors");
    let mut methods = Vec::new();
    let mut add = |service: String, name: &str, streams_requests, streams_responses| {
        let (index, name) = (methods.len(), name.to_owned());
        methods.push(GrpcMethod { index, service, name, streams_requests, streams_responses });
    };
    for (file, service) in files.file.iter().flat_map(|file| file.service.iter().map(move |s| (file, s))) {
        for method in &service.method {
            let service = format!("{}.{}", file.package(), service.name());
            add(service, method.name(), method.client_streaming(), method.server_streaming());
        }
    }
    for (service, name, streams_requests, streams_responses) in OF_LIBRARIES {
        add(service.to_owned(), name, streams_requests, streams_responses);
    }
    methods
});

static BY_PATH: LazyLock<HashMap<String, &'static GrpcMethod>> = LazyLock::new(|| {
    all().iter().map(|method| (format!("/{}/{}", method.service, method.name), method)).collect()
});

pub(crate) fn all() -> &'static [GrpcMethod] {
    &METHODS
}

pub(crate) fn at(path: &str) -> Option<&'static GrpcMethod> {
    BY_PATH.get(path).copied()
}

pub(crate) fn is_unary(path: &str) -> bool {
    at(path).is_some_and(|it| !it.streams_requests && !it.streams_responses)
}
