//! A connection for the calls that this store forwards to another, as a gRPC channel.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use pontoon_http2::{CallError, Client, EncodedHead, Reply};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::access::forwarded_identity::ForwardedIdentity;

/// Encodes the headers of a request for a tunnel, with the caller's `identity`.
pub(super) fn encode(path: &str, mut headers: http::HeaderMap, identity: &ForwardedIdentity) -> EncodedHead {
    identity.write_to(&mut headers);
    EncodedHead::new(path, &headers)
}

pub(super) fn unreachable(error: &CallError) -> Status {
    Status::unavailable(format!("pontoon: the store of the keyspace cannot be reached: {error}"))
}

/// A response body that reports a broken stream as UNAVAILABLE.
struct ReplyBody<B>(Reply<B>);

impl<B: http_body::Body<Data = Bytes, Error = Status> + Unpin> http_body::Body for ReplyBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        std::pin::Pin::new(&mut self.0).poll_frame(cx).map_err(|error| Status::unavailable(error.to_string()))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

fn into_response<B>(reply: Reply<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes, Error = Status> + Unpin + Send + 'static,
{
    reply.into_response().map(|reply| Body::new(ReplyBody(reply)))
}

/// A channel for tonic's generated clients. It sends each request's [`ForwardedIdentity`].
#[derive(Clone, Debug)]
pub(super) struct TunnelChannel(pub(super) Client);

impl Service<Request<Body>> for TunnelChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (client, (mut parts, body)) = (self.0.clone(), request.into_parts());
        let head = encode(parts.uri.path(), parts.headers, &parts.extensions.remove().unwrap_or_default());
        Box::pin(async move {
            client.call(&head, None, body).await.map(into_response).map_err(|it| unreachable(&it))
        })
    }
}
