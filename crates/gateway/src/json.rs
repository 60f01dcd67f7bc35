//! The JSON gateway: etcd's API as JSON over HTTP. Requests are translated to gRPC before any other layer sees them, and
//! responses are translated to JSON last.
//!
//! ```text
//!   POST /v3/kv/put {"key":"Zm9v",…}          {"header":{…}}
//!        | requests.rs: parse.rs                    ^ responses.rs: print.rs
//!        v                                          |
//!   /etcdserverpb.KV/Put, protobuf  ->  admission, deadline, keyspace, auth, forwarding, service
//! ```
//!
//! A JSON request therefore selects its keyspace, is limited and is forwarded exactly like a gRPC call. The paths and
//! message types come from the `.proto` files (`schema.rs`).
//!
//! JSON is translated directly to and from protobuf bytes. prost-reflect and pbjson build the whole message in between,
//! which copies each key and value once more, into memory that admission control does not charge.
//!
//! Each response of a stream is one line, sent as one chunk. The status line waits for the first response, so a call
//! that fails at once gets the status of its failure. `GET` with `Upgrade: websocket` serves the same calls message by
//! message (`websocket.rs`). Every request that is not gRPC passes this layer, including health checks and metrics: it
//! adds the CORS headers and translates rejections into HTTP statuses.

mod errors;
pub(crate) mod fuzzing;
mod parse;
mod print;
mod requests;
mod responses;
mod schema;
mod scrape;
mod websocket;

use std::borrow::Cow;
use std::error::Error;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, MapOk, TryFutureExt as _};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as HttpBody;
use pontoon_kv::ChargedStream;
use pontoon_proto::metadata::KEYSPACE;
use pontoon_tls::ConnectionInfo;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

pub(crate) use print::{Malformed, take, varint};

use requests::{Refusal, Requests};
use responses::{JsonBody, Lines, Messages};
use schema::{Call, SCHEMA};

use crate::access::browsers::{self, Browsers};
use crate::admission::receiving::ReceivingLayer;
pub(crate) use crate::protocol::GATEWAY_METADATA;
use crate::protocol::{is_call, is_grpc, wrong_content_type};

/// The prefix of HTTP headers that carry gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The prefix of Pontoon's own metadata. Requests may send it as plain headers, and responses pass it on.
const OWN_METADATA_PREFIX: &str = "pontoon-";

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The tower layer that translates JSON requests to gRPC. It must wrap every layer that can produce a
/// response, so that those responses are translated too.
#[derive(Clone, Debug)]
pub(crate) struct JsonLayer {
    receiving: ReceivingLayer,
    bytes_max: usize,
    ops_max: usize,
    browsers: Arc<Browsers>,
}

impl JsonLayer {
    /// Creates the layer. Request bodies are charged against the memory pool of `receiving`, and each request
    /// has at most `bytes_max` bytes of JSON, and `ops_max` operations in each list of a transaction.
    pub(crate) fn new(receiving: ReceivingLayer, bytes_max: usize, ops_max: usize) -> Self {
        Self { receiving, bytes_max, ops_max, browsers: Arc::default() }
    }

    /// Restricts the origins and host names of HTTP requests.
    pub(crate) fn allowing(self, browsers: Arc<Browsers>) -> Self {
        Self { browsers, ..self }
    }
}

impl<S> Layer<S> for JsonLayer {
    type Service = Json<S>;
    fn layer(&self, inner: S) -> Json<S> {
        Json { inner, shared: self.clone() }
    }
}

/// The service of [`JsonLayer`], which translates JSON requests to gRPC.
#[derive(Clone, Debug)]
pub(crate) struct Json<S> {
    inner: S,
    shared: JsonLayer,
}

type Unchanged<B> = fn(Response<B>) -> Response<JsonBody<B>>;

impl<S, B> Service<Request<Body>> for Json<S>
where
    S: Service<Request<Body>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Response = Response<JsonBody<B>>;
    type Error = S::Error;
    type Future =
        Either<MapOk<S::Future, Unchanged<B>>, BoxFuture<'static, Result<Self::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Only gRPC over HTTP/2 skips the origin and host checks. The content type alone is not enough: after
        // DNS rebinding, a web page can send it too. But the page cannot use HTTP/2, because browsers require
        // TLS for that.
        let is_from_grpc_client = is_grpc(request.headers()) && request.version() == Version::HTTP_2;
        let origin = match if is_from_grpc_client { Ok(None) } else { self.shared.browsers.check(&request) } {
            Ok(origin) => origin,
            Err((status, message)) => {
                return Either::Right(Box::pin(async move {
                    Ok(refusal(status, message, Code::PermissionDenied))
                }));
            }
        };
        if is_from_grpc_client {
            let passed: Unchanged<B> = |response| response.map(JsonBody::Unchanged);
            return Either::Left(self.inner.call(request).map_ok(passed));
        }
        // Move the service on which `poll_ready` succeeded into the future, and keep the clone, which may not be ready.
        let clone = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, clone);
        let shared = self.shared.clone();
        Either::Right(Box::pin(async move {
            let mut response = shared.answer(inner, request).await?;
            if let Some(origin) = origin {
                browsers::allow(response.headers_mut(), origin);
            }
            Ok(response)
        }))
    }
}

/// Returns the `/v3/` form of a path below `/v3/` or `/v3beta/`.
fn api_path(path: &str) -> Option<Cow<'_, str>> {
    if path.starts_with("/v3/") {
        return Some(path.into());
    }
    path.strip_prefix("/v3beta/").map(|rest| format!("/v3/{rest}").into())
}

impl JsonLayer {
    async fn answer<S, B>(
        self,
        mut inner: S,
        request: Request<Body>,
    ) -> Result<Response<JsonBody<B>>, S::Error>
    where
        S: Service<Request<Body>, Response = Response<B>> + Send + 'static,
        S::Future: Send,
        B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        if request.method() == Method::OPTIONS {
            return Ok(Response::default());
        }
        if request.version() == Version::HTTP_2 && is_call(request.uri().path()) {
            return Ok(wrong_content_type(request.headers()));
        }
        if scrape::matches_request(request.uri().path()) {
            return scrape::answer(inner, request).await;
        }
        let Some(path) = api_path(request.uri().path()) else { return page(inner, request).await };
        let is_encrypted = request.extensions().get::<ConnectionInfo>().is_some_and(|info| info.encrypted);
        if request.version() == Version::HTTP_2 && !is_encrypted {
            // A client that uses cleartext HTTP/2 most likely meant to send gRPC, so reject the request
            // instead of treating it as JSON.
            let message = "without TLS, HTTP/2 is for gRPC; JSON is served over HTTP/1.1";
            return Ok(refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, message, Code::InvalidArgument));
        }
        let Some(call) = SCHEMA.call(&path) else {
            return Ok(refusal(StatusCode::NOT_FOUND, "Not Found", Code::NotFound));
        };
        if websocket::matches_request(&request) {
            return Ok(websocket::open(self, inner, call, request));
        }
        if request.method() != Method::POST {
            return Ok(wrong_method("POST"));
        }
        let (request, refused) = match self.translate(call, request) {
            Ok(translated) => translated,
            Err(status) => return Ok(failure(&status)),
        };
        let response = inner.call(request).await?;
        Ok(if call.streams_responses {
            stream_response(call, response, &refused).await
        } else {
            unary_response(call, response, &refused).await
        })
    }

    /// Translates a JSON request into a gRPC request.
    fn translate(
        &self,
        call: &'static Call,
        request: Request<Body>,
    ) -> Result<(Request<Body>, Refusal), Status> {
        let (parts, body) = request.into_parts();
        let (requests, refused) =
            Requests::new(body, call, self.receiving.charge(), self.bytes_max, self.ops_max);
        let mut translated = Request::new(Body::new(requests));
        *translated.method_mut() = Method::POST;
        *translated.version_mut() = Version::HTTP_2;
        *translated.uri_mut() = call.uri.clone();
        *translated.headers_mut() = metadata(&parts)?;
        *translated.extensions_mut() = parts.extensions;
        Ok((translated, refused))
    }
}

/// Translates the headers of a JSON request into gRPC metadata.
fn metadata(parts: &http::request::Parts) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::with_capacity(8);
    for (name, value) in &parts.headers {
        if let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX) {
            let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| {
                Status::invalid_argument(format!(
                    "the header {METADATA_PREFIX}{name} does not have a valid metadata key"
                ))
            })?;
            metadata.append(name, value.clone());
        } else if *name == header::AUTHORIZATION || name == "grpc-timeout" {
            metadata.insert(name, value.clone());
        } else if name.as_str().starts_with(OWN_METADATA_PREFIX) {
            metadata.append(name, value.clone());
        }
    }
    if metadata.get_all(KEYSPACE).iter().any(|name| Some(name) != metadata.get(KEYSPACE)) {
        return Err(Status::invalid_argument("pontoon: the headers name several keyspaces; send only one"));
    }
    // Keep the host name as a header: HTTP/2 has it in the URI, which is replaced by the gRPC method's URI.
    let authority = parts.uri.authority().and_then(|a| HeaderValue::from_str(a.as_str()).ok());
    if let Some(host) = authority.or_else(|| parts.headers.get(header::HOST).cloned()) {
        metadata.insert(header::HOST, host);
    }
    let accept = parts.headers.get(header::ACCEPT).cloned();
    metadata.insert(GATEWAY_METADATA, accept.unwrap_or_else(|| HeaderValue::from_static("*/*")));
    metadata.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert(header::TE, HeaderValue::from_static("trailers"));
    Ok(metadata)
}

/// Serves a plain HTTP page, or 404.
async fn page<S, B>(mut inner: S, request: Request<Body>) -> Result<Response<JsonBody<B>>, S::Error>
where
    S: Service<Request<Body>, Response = Response<B>>,
{
    let not_found = || {
        let text = JsonBody::Complete(Some(Bytes::from_static(b"404 page not found\n")));
        with_text(StatusCode::NOT_FOUND, TEXT, text)
    };
    // A path of the form `/package.Service/Method` is a gRPC method. Return 404, because this is not a gRPC client.
    if request.uri().path().split('/').nth(1).is_some_and(|first| first.contains('.')) {
        return Ok(not_found());
    }
    let response = inner.call(request).await?;
    Ok(match errors::check(response.headers()) {
        Ok(()) => response.map(JsonBody::Unchanged),
        Err(status) if status.code() == Code::Unimplemented => not_found(),
        Err(status) => failure(&status),
    })
}

fn with_text<B>(status: StatusCode, kind: HeaderValue, body: JsonBody<B>) -> Response<JsonBody<B>> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

fn refusal<B>(status: StatusCode, message: &str, code: Code) -> Response<JsonBody<B>> {
    with_text(status, JSON, JsonBody::Complete(Some(errors::of_call_with(message, code).into())))
}

fn wrong_method<B>(allowed: &'static str) -> Response<JsonBody<B>> {
    let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed", Code::Unimplemented);
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Returns the response to a failed call.
fn failure<B>(status: &Status) -> Response<JsonBody<B>> {
    let text = JsonBody::Complete(Some(errors::of_call(status).into()));
    let mut response = with_text(errors::http_status(status.code()), JSON, text);
    put_own_metadata(status.metadata().as_ref(), response.headers_mut());
    if let Some(seconds) = retry_after(status.metadata().as_ref()) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Returns the retry delay in whole seconds, for `Retry-After`.
fn retry_after(metadata: &HeaderMap) -> Option<u64> {
    let millis: u64 = metadata.get(pontoon_proto::metadata::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(millis.div_ceil(1000))
}

fn put_own_metadata(metadata: &HeaderMap, headers: &mut HeaderMap) {
    for (name, value) in metadata.iter().filter(|(name, _)| name.as_str().starts_with(OWN_METADATA_PREFIX)) {
        if let Ok(name) = HeaderName::try_from(format!("{METADATA_PREFIX}{name}")) {
            headers.insert(name, value.clone());
        }
    }
}

/// Translates a unary response.
async fn unary_response<B>(
    call: &'static Call,
    response: Response<B>,
    refused: &Refusal,
) -> Response<JsonBody<B>>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (parts, body) = response.into_parts();
    let text = async {
        errors::check(&parts.headers)?;
        let mut messages = Messages::new(body);
        let first = poll_fn(|cx| messages.poll(cx)).await;
        let message = first.unwrap_or_else(|| Err(Status::unknown("the call ended without a response")))?;
        // Read the response to its end, because the call's gRPC status arrives in the trailers.
        while let Some(more) = poll_fn(|cx| messages.poll(cx)).await {
            more?;
        }
        responses::text(call, &message)
    };
    match text.await {
        Ok(text) => {
            let mut response = with_text(StatusCode::OK, JSON, JsonBody::Complete(Some(text.into())));
            put_own_metadata(&parts.headers, response.headers_mut());
            // The extensions hold the response's memory charge, which must last until the response is sent.
            *response.extensions_mut() = parts.extensions;
            response
        }
        Err(status) => failure(refused.get().unwrap_or(&status)),
    }
}

/// Translates a stream of responses.
async fn stream_response<B>(
    call: &'static Call,
    response: Response<B>,
    refused: &Refusal,
) -> Response<JsonBody<B>>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (parts, body) = response.into_parts();
    let mut lines = Lines::new(call, body, parts.extensions);
    let first = match errors::check(&parts.headers) {
        Ok(()) => poll_fn(|cx| lines.poll(cx)).await.transpose(),
        Err(status) => Err(status),
    };
    match (first, refused.get()) {
        (Ok(Some(first)), _) => {
            let charged = lines.extensions.get::<ChargedStream>().copied();
            let mut response =
                with_text(StatusCode::OK, JSON, JsonBody::Stream(Box::new(lines.begin_with(first))));
            if let Some(charged) = charged {
                response.extensions_mut().insert(charged);
            }
            response
        }
        (_, Some(refused)) => failure(refused),
        (Ok(None), None) => with_text(StatusCode::OK, JSON, JsonBody::Complete(None)),
        (Err(status), None) => {
            let text = JsonBody::Complete(Some(errors::of_stream(&status).into()));
            with_text(errors::http_status(status.code()), JSON, text)
        }
    }
}
