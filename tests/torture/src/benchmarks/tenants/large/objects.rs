//! Kubernetes objects in the encoding that kube-apiserver stores. An annotation brings each to the size of a real one.

use std::fmt::Write as _;

use pontoon_proto::etcdserverpb::PutRequest;

use crate::random::SplitMix64;

const POD_BYTES: usize = 3 << 10;
const NODE_BYTES: usize = 5 << 10;
const LEASE_BYTES: usize = 300;
const NAMESPACES: usize = 100;

/// Encodes a length-delimited protobuf field whose number is below 16.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    prost::encode_length_delimiter(content.as_ref().len(), &mut field).expect("a vector grows");
    field.extend_from_slice(content.as_ref());
    field
}

/// Encodes an `ObjectMeta` as field 1. About a quarter of its padding is incompressible.
fn metadata(namespace: &str, name: &str, number: usize, bytes: usize) -> Vec<u8> {
    let (mut random, mut padding) = (SplitMix64::new(number as u64, bytes as u64), String::new());
    while padding.len() < bytes {
        let _ = write!(padding, "f:spec:{{f:field:{:016x}", random.next());
    }
    let annotation = [field(1, "padding"), field(2, padding)].concat();
    field(
        1,
        [
            field(1, name),
            field(3, namespace),
            field(5, format!("{:032x}", random.next())),
            field(12, annotation),
        ]
        .concat(),
    )
}

/// Wraps an object in Kubernetes' magic number and `runtime.Unknown`.
fn put(key: String, (api_version, kind): (&str, &str), object: &[u8]) -> PutRequest {
    let type_meta = [field(1, api_version), field(2, kind)].concat();
    let value = [b"k8s\0".to_vec(), field(1, type_meta), field(2, object)].concat();
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub(super) fn node(n: usize) -> PutRequest {
    put(
        format!("/registry/minions/node-{n}"),
        ("v1", "Node"),
        &metadata("", &format!("node-{n}"), n, NODE_BYTES),
    )
}

pub(super) fn lease(node: usize) -> PutRequest {
    let name = format!("node-{node}");
    let object = [metadata("kube-node-lease", &name, node, LEASE_BYTES), field(2, field(1, &name))].concat();
    put(format!("/registry/leases/kube-node-lease/{name}"), ("coordination.k8s.io/v1", "Lease"), &object)
}

pub(super) fn pod(n: usize, node: usize) -> PutRequest {
    let (namespace, name) = (format!("team-{}", n % NAMESPACES), format!("pod-{n}"));
    let container = [field(1, "main"), field(2, "registry.example/main:1")].concat();
    let spec = [field(2, container), field(10, format!("node-{node}"))].concat();
    let object = [metadata(&namespace, &name, n, POD_BYTES), field(2, spec)].concat();
    put(format!("/registry/pods/{namespace}/{name}"), ("v1", "Pod"), &object)
}
