//! Translates `GET /metrics/keyspace[/NAME]` into the call that `health/keyspace.rs` answers.

use axum::body::Body as FullBody;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Request, Response, Uri, Version};
use pontoon_proto::metadata::KEYSPACE;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::responses::JsonBody;
use super::{errors, failure, metadata, wrong_method};
use crate::protocol::methods::SCRAPE_CALL;
use crate::protocol::{GATEWAY_METADATA, SCRAPE_METADATA};

const PATH: &str = "/metrics/keyspace";

/// A `StatusRequest`, with its gRPC prefix.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

pub(super) fn matches_request(path: &str) -> bool {
    path.strip_prefix(PATH).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn translate(request: Request<Body>) -> Result<Request<Body>, Status> {
    let (mut parts, _) = request.into_parts();
    let mut headers = metadata(&parts)?;
    // A scraper cannot log in, so the common name of its certificate must count as its user. Remove the
    // metadata that marks JSON requests, because it disables that.
    headers.remove(GATEWAY_METADATA);
    // Strip `Bearer `: Prometheus always sends that scheme, and etcd's tokens have none.
    let bare = headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    if let Some(token) = bare.and_then(|token| HeaderValue::from_bytes(token).ok()) {
        headers.insert(AUTHORIZATION, token);
    }
    let name = parts.uri.path()[PATH.len()..].strip_prefix('/');
    if let Some(name) = name.and_then(|name| HeaderValue::from_str(name).ok()) {
        headers.insert(KEYSPACE, name);
    }
    headers.insert(SCRAPE_METADATA, HeaderValue::from_static("1"));
    (parts.method, parts.version, parts.uri) = (Method::POST, Version::HTTP_2, Uri::from_static(SCRAPE_CALL));
    parts.headers = headers;
    Ok(Request::from_parts(parts, Body::new(FullBody::from(EMPTY_MESSAGE))))
}

pub(super) async fn answer<S, B>(
    mut inner: S,
    request: Request<Body>,
) -> Result<Response<JsonBody<B>>, S::Error>
where
    S: Service<Request<Body>, Response = Response<B>>,
{
    if request.method() != Method::GET {
        return Ok(wrong_method("GET"));
    }
    let request = match translate(request) {
        Ok(request) => request,
        Err(status) => return Ok(failure(&status)),
    };
    let mut response = inner.call(request).await?;
    if let Err(status) = errors::check(response.headers()) {
        return Ok(failure(&status));
    }
    response.headers_mut().remove("grpc-status");
    Ok(response.map(JsonBody::Unchanged))
}
