//! Builds gRPC requests.

use pontoon_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use pontoon_proto::metadata::KEYSPACE;
use tonic::Request;

/// Returns a request for the named keyspace.
pub fn addressed<T>(message: T, keyspace: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(KEYSPACE, keyspace.parse().expect("ASCII"));
    request
}

/// Returns a request for the named keyspace with a login. An empty `keyspace` or `token` is omitted.
pub fn with_token<T>(message: T, keyspace: &str, token: &str) -> Request<T> {
    let mut request = if keyspace.is_empty() { Request::new(message) } else { addressed(message, keyspace) };
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().expect("ASCII"));
    }
    request
}

/// Returns a put of one key.
pub fn put_request(key: &str, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.as_ref().to_vec().into(), ..PutRequest::default() }
}

/// Returns a linearizable read of one key.
pub fn get_request(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }
}

/// Writes `key` if it does not exist, and `key/again` if it does, which exposes a second execution.
pub fn once(key: &str) -> TxnRequest {
    let put = |key: &str, value: &str| RequestOp {
        request: Some(request_op::Request::RequestPut(put_request(key, value))),
    };
    let compare = Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Version as i32,
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let (success, failure) = (vec![put(key, "first")], vec![put(&format!("{key}/again"), "second")]);
    TxnRequest { compare: vec![compare], success, failure }
}
