//! gRPC's rules for the method, content type, timeout and encoding of a request. Violations get the statuses that grpc-go gives them.

pub(crate) mod deadline;
mod gzip;
pub(crate) mod methods;

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

use crate::admission::receiving::ReceivingLayer;
use crate::protocol::deadline::{TIMEOUT, time_left};

const ENCODING: &str = "grpc-encoding";

/// Metadata that marks a request as translated from JSON. As in etcd, such a request is not authenticated by
/// the connection's certificate.
pub(crate) const GATEWAY_METADATA: &str = "grpcgateway-accept";

/// The call that carries a scrape of a keyspace's metrics to a replica, and the metadata that marks it. See `health/keyspace.rs`.
pub(crate) const SCRAPE_CALL: &str = "/etcdserverpb.Maintenance/Status";
pub(crate) const SCRAPE_METADATA: &str = "pontoon-scrape";

/// Returns whether operators use a call to diagnose a keyspace. Their calls of this kind are exempt from the keyspace's limits.
pub(crate) fn is_diagnosis(path: &str) -> bool {
    path == SCRAPE_CALL || path.starts_with(pontoon_proto::keyspace::PATH_PREFIX)
}

pub(crate) fn is_scrape<B>(request: &Request<B>) -> bool {
    request.uri().path() == SCRAPE_CALL && request.headers().contains_key(SCRAPE_METADATA)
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

/// Returns the error response if a call breaks one of gRPC's protocol rules.
fn violation<Q, B: Default>(request: &Request<Q>) -> Option<Response<B>> {
    let headers = request.headers();
    if request.method() != Method::POST {
        let message = format!("pontoon: a gRPC call needs the method POST, not {}", request.method());
        let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, Code::Internal, message);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return Some(response);
    }
    if let Some(timeout) = headers.get(TIMEOUT).filter(|timeout| time_left(timeout).is_none()) {
        let message = format!(
            "pontoon: malformed grpc-timeout {timeout:?}; give up to 8 digits and one of H, M, S, m, u, n"
        );
        let code =
            if headers.contains_key(GATEWAY_METADATA) { Code::InvalidArgument } else { Code::Internal };
        return Some(refusal(StatusCode::BAD_REQUEST, code, message));
    }
    let encoding = headers.get(ENCODING).filter(|encoding| *encoding != "gzip" && *encoding != "identity")?;
    let message = format!("pontoon: the grpc-encoding {encoding:?} is not supported; use gzip or identity");
    let mut response = refusal(StatusCode::OK, Code::Unimplemented, message);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("gzip,identity"));
    Some(response)
}

/// Rejects calls that break gRPC's rules, and decompresses the messages of the others. Inner layers and the stores to which a call is
/// forwarded see only uncompressed messages, so every limit applies to the uncompressed size.
#[derive(Clone, Debug)]
pub(crate) struct ProtocolLayer(pub(crate) ReceivingLayer);

impl<S> Layer<S> for ProtocolLayer {
    type Service = Protocol<S>;
    fn layer(&self, inner: S) -> Protocol<S> {
        Protocol { inner, receiving: self.0.clone() }
    }
}

/// The service of [`ProtocolLayer`], which enforces gRPC's rules and decompresses messages.
#[derive(Clone, Debug)]
pub(crate) struct Protocol<S> {
    inner: S,
    receiving: ReceivingLayer,
}

impl<S, B> Service<Request<Body>> for Protocol<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    B: Default,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<B>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if is_call(request.uri().path()) {
            if let Some(response) = violation(&request) {
                return Either::Right(ready(Ok(response)));
            }
            if request.headers_mut().remove(ENCODING).is_some_and(|encoding| encoding == "gzip") {
                let bytes_max = self.receiving.message_bytes_max();
                request =
                    self.receiving.wrap(request).map(|body| Body::new(gzip::Inflated::new(body, bytes_max)));
            }
        }
        Either::Left(self.inner.call(request))
    }
}
