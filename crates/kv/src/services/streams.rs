//! Encodes the messages of long-lived response streams.
//!
//! tonic keeps one encoding buffer for each stream, which never shrinks. After one large event, every watch stream would
//! hold that much memory until it ends. The handler therefore returns an empty stream with the real body in the response's
//! extensions, and the [`Streams`] wrapper swaps that in. That body holds no buffer between messages.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures_util::future::{MapOk, TryFutureExt as _};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tower::Service;

use super::success;

/// Messages that are ready together share one chunk of the body, until it has this size.
const CHUNK_BYTES: usize = 32 << 10;

/// The gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// A request extension: the service is wrapped in [`Streams`].
#[derive(Clone, Copy, Debug)]
struct Wrapped;

/// A response extension with the body that replaces the empty one from tonic.
#[derive(Clone)]
struct Replacement(Arc<Mutex<Option<Body>>>);

/// Wraps the watch, election or KV service, so that its response streams hold no buffer between messages.
#[derive(Clone, Debug)]
pub struct Streams<S>(S);

impl<S> Streams<S> {
    /// Wraps `service`.
    pub fn new(service: S) -> Self {
        Self(service)
    }
}

impl<S: NamedService> NamedService for Streams<S> {
    const NAME: &'static str = S::NAME;
}

type Swap = fn(http::Response<Body>) -> http::Response<Body>;

impl<S> Service<http::Request<Body>> for Streams<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = MapOk<S::Future, Swap>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        request.extensions_mut().insert(Wrapped);
        let swap: Swap = |mut response| {
            let replacement = response.extensions_mut().remove::<Replacement>();
            let body = replacement.and_then(|Replacement(body)| body.lock().ok()?.take());
            response.map(|empty| body.unwrap_or(empty))
        };
        self.0.call(request).map_ok(swap)
    }
}

/// Returns whether the request came through [`Streams`].
pub(super) fn is_wrapped<T>(request: &Request<T>) -> bool {
    request.extensions().get::<Wrapped>().is_some()
}

/// Returns the response for a stream of messages. tonic encodes them unless the request [`is_wrapped`].
pub(super) fn respond<M: Message + 'static>(
    is_wrapped: bool,
    messages: Messages<M>,
) -> Response<Messages<M>> {
    if !is_wrapped {
        return Response::new(messages);
    }
    let body = Body::new(EncodedStream { messages: Some(messages), end: None });
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert(Replacement(Arc::new(Mutex::new(Some(body)))));
    response
}

struct EncodedStream<M> {
    /// The source of the response messages; `None` once the stream has ended or failed.
    messages: Option<Messages<M>>,
    /// The stream's outcome, until the trailers report it.
    end: Option<Result<(), Box<Status>>>,
}

fn encode(message: &impl Message, chunk: &mut Vec<u8>) -> Result<(), Status> {
    let length = message.encoded_len();
    let prefix = u32::try_from(length)
        .map_err(|_| Status::resource_exhausted("pontoon: a response must be smaller than 4 GiB"))?;
    chunk.reserve(PREFIX_BYTES + length);
    chunk.put_u8(0);
    chunk.put_u32(prefix);
    message.encode_raw(chunk);
    Ok(())
}

fn trailers(end: Result<(), Box<Status>>) -> Result<Frame<Bytes>, Status> {
    let Err(status) = end else { return Ok(success()) };
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

impl<M: Message> http_body::Body for EncodedStream<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (this, mut chunk) = (self.get_mut(), Vec::new());
        while chunk.len() < CHUNK_BYTES
            && let Some(messages) = &mut this.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(cx)
        {
            let end = match next.map(|message| encode(&message?, &mut chunk)) {
                Some(Ok(())) => continue,
                Some(Err(status)) => Err(Box::new(status)),
                None => Ok(()),
            };
            (this.messages, this.end) = (None, Some(end));
        }
        if !chunk.is_empty() {
            Poll::Ready(Some(Ok(Frame::data(chunk.into()))))
        } else if this.messages.is_some() {
            Poll::Pending
        } else {
            Poll::Ready(this.end.take().map(trailers))
        }
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none() && self.end.is_none()
    }
}
