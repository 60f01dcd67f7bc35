//! gRPC's rules for the method, content type, timeout and encoding of a request. Violations get the statuses that grpc-go gives them.

pub(crate) mod deadline;
mod gzip;
pub(crate) mod methods;

use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::admission::receiving::ReceivingLayer;
use crate::protocol::deadline::time_left;
use crate::protocol::methods::{GrpcMethod, Trait};

const ENCODING: &str = "grpc-encoding";

/// Metadata that marks a request as translated from JSON. As in etcd, such a request is not authenticated by
/// the connection's certificate.
pub(crate) const GATEWAY_METADATA: &str = "grpcgateway-accept";

/// The metadata that marks a call as a scrape of a keyspace's metrics. See `health/keyspace.rs`.
pub(crate) const SCRAPE_METADATA: &str = "pontoon-scrape";

pub(crate) fn is_scrape<B>(request: &Request<B>) -> bool {
    methods::of(request).has(Trait::CarriesScrapes) && request.headers().contains_key(SCRAPE_METADATA)
}

/// Returns whether the content type is `application/grpc`, alone or with a subtype or parameters. gRPC-Web is another protocol.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Returns whether a path has the form `/package.Service/Method`.
pub(crate) fn is_call(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.') && !service.starts_with('.'))
}

fn refusal<B: Default>(http: StatusCode, code: Code, message: String) -> Response<B> {
    let mut response = Status::new(code, message).into_http();
    *response.status_mut() = http;
    response
}

/// Returns the response to a call whose content type is not gRPC's.
pub(crate) fn wrong_content_type<B: Default>(headers: &HeaderMap) -> Response<B> {
    let given = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let message = format!("pontoon: a gRPC call needs the content type application/grpc, not {given:?}");
    refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument, message)
}

/// Returns the error response if a call breaks one of gRPC's protocol rules. [`take_compression`] must have seen it.
pub(crate) fn violation(request: &Request<()>, timeout: Option<&HeaderValue>) -> Option<Response<Body>> {
    let headers = request.headers();
    if !is_call(request.uri().path()) {
        return None;
    }
    if request.method() != Method::POST {
        let message = format!("pontoon: a gRPC call needs the method POST, not {}", request.method());
        let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, Code::Internal, message);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return Some(response);
    }
    if let Some(timeout) = timeout.filter(|timeout| time_left(timeout).is_none()) {
        let message = format!(
            "pontoon: malformed grpc-timeout {timeout:?}; give up to 8 digits and one of H, M, S, m, u, n"
        );
        let code =
            if headers.contains_key(GATEWAY_METADATA) { Code::InvalidArgument } else { Code::Internal };
        return Some(refusal(StatusCode::BAD_REQUEST, code, message));
    }
    let encoding = headers.get(ENCODING)?;
    let message = format!("pontoon: the grpc-encoding {encoding:?} is not supported; use gzip or identity");
    let mut response = refusal(StatusCode::OK, Code::Unimplemented, message);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("gzip,identity"));
    Some(response)
}

/// Returns whether a call's messages may be compressed, and removes the header that says so. The services, and the stores to which a
/// call is forwarded, see only uncompressed messages, so every limit applies to the uncompressed size.
pub(crate) fn take_compression(request: &mut Request<()>) -> bool {
    let is_supported = |encoding: &HeaderValue| encoding == "gzip" || encoding == "identity";
    is_call(request.uri().path())
        && request.headers().get(ENCODING).is_some_and(is_supported)
        && request.headers_mut().remove(ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Decompresses the messages of a call of `method`.
pub(crate) fn inflated(method: &GrpcMethod, body: Body, receiving: &ReceivingLayer) -> Body {
    Body::new(gzip::Inflated::new(receiving.wrap_body(method, body), receiving.message_bytes_max()))
}
