//! Encodes the messages of long-lived response streams.
//!
//! tonic keeps one encoding buffer for each stream, which never shrinks. After one large event, every watch stream would
//! hold that much memory until it ends. The handler therefore returns an empty stream with the real body in the response's
//! extensions, and the [`Streams`] wrapper swaps that in. That body holds no buffer between messages, and can send one
//! message in [parts](Part).

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures_util::future::{MapOk, TryFutureExt as _};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::HeaderMap;
use http_body::Frame;
use pontoon_proto::framing::{PREFIX_BYTES, prefix};
use prost::Message;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tower::Service;

use super::success;
use crate::mvcc::shared_event::SharedEvent;

/// Messages that are ready together share one chunk of the body, until it has this size.
const CHUNK_BYTES: usize = 32 << 10;

type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// A message, or a part of one. Protobuf merges concatenated messages, so the parts' encodings form one message.
pub(super) struct Part<M> {
    pub(super) message: M,
    /// The events of a watch response, which follow the fields of `message`.
    pub(super) events: Vec<SharedEvent>,
    /// The encoded length of the message's later parts; 0 for the last or only part.
    pub(super) following_bytes: usize,
}

impl<M: Message> Part<M> {
    pub(super) fn whole(message: M) -> Self {
        Self { message, events: Vec::new(), following_bytes: 0 }
    }

    pub(super) fn encoded_len(&self) -> usize {
        self.message.encoded_len() + self.events.iter().map(SharedEvent::encoded_len).sum::<usize>()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.message.encode_raw(out);
        self.events.iter().for_each(|event| event.encode(out));
    }
}

/// A request extension: the service is wrapped in [`Streams`].
#[derive(Clone, Copy, Debug)]
struct Wrapped;

/// A response extension with the body that replaces the empty one from tonic.
#[derive(Clone)]
struct Replacement(Arc<Mutex<Option<Body>>>);

/// Wraps the watch, election or KV service, so that its response streams hold no buffer between messages. Without it,
/// a watch service also builds each revision in memory, however large, for a watcher that does not accept fragments.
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
pub(super) fn respond<M: Message + Default + 'static>(
    is_wrapped: bool,
    messages: Messages<M>,
) -> Response<Messages<M>> {
    let parts = messages.map(|message| message.map(Part::whole));
    respond_in_parts(is_wrapped, parts.boxed())
}

/// Like [`respond`], for messages that may come in parts. tonic needs complete messages, so the parts are merged for it.
pub(super) fn respond_in_parts<M: Message + Default + 'static>(
    is_wrapped: bool,
    parts: Messages<Part<M>>,
) -> Response<Messages<M>> {
    if !is_wrapped {
        let mut earlier = Vec::new();
        let mut merge = move |part: Result<Part<M>, Status>| match part {
            Ok(part) if part.following_bytes == 0 && part.events.is_empty() && earlier.is_empty() => {
                Some(Ok(part.message))
            }
            Ok(part) => {
                part.encode(&mut earlier);
                let merged =
                    (part.following_bytes == 0).then(|| Bytes::from(std::mem::take(&mut earlier)))?;
                Some(M::decode(merged).map_err(|error| Status::internal(error.to_string())))
            }
            Err(status) => Some(Err(status)),
        };
        return Response::new(parts.filter_map(move |part| std::future::ready(merge(part))).boxed());
    }
    let body = Body::new(EncodedStream { messages: Some(parts), owed_bytes: 0, end: None });
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert(Replacement(Arc::new(Mutex::new(Some(body)))));
    response
}

struct EncodedStream<M> {
    /// The source of the response messages; `None` once the stream has ended or failed.
    messages: Option<Messages<Part<M>>>,
    /// The bytes that the last message prefix has announced, and that have not been encoded yet.
    owed_bytes: usize,
    /// The stream's outcome, until the trailers report it.
    end: Option<Result<(), Box<Status>>>,
}

fn encode(part: &Part<impl Message>, owed_bytes: &mut usize, chunk: &mut Vec<u8>) -> Result<(), Status> {
    let length = part.encoded_len();
    chunk.reserve(PREFIX_BYTES + length);
    if *owed_bytes == 0 {
        let prefix = prefix(length + part.following_bytes)
            .ok_or_else(|| Status::resource_exhausted("pontoon: a response must be smaller than 4 GiB"))?;
        chunk.put_slice(&prefix);
    } else {
        assert_eq!(*owed_bytes, length + part.following_bytes, "the parts add up to the announced length");
    }
    *owed_bytes = part.following_bytes;
    part.encode(chunk);
    Ok(())
}

/// Returns the frame that ends a response with this outcome.
pub(super) fn trailers(end: Result<(), Box<Status>>) -> Result<Frame<Bytes>, Status> {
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
            let end = match next.map(|message| encode(&message?, &mut this.owed_bytes, &mut chunk)) {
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
