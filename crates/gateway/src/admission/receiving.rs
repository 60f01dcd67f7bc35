//! Memory accounting and the timeout for gRPC request bodies.
//!
//! A service buffers a request completely before any other limit sees it. tonic allocates the buffer as soon as it has
//! the message's length. So that length is charged to the request memory at once, and the client must complete the request
//! within the [`ReceiveTimeout`].
//!
//! | call | charged | timeout |
//! |---|---|---|
//! | one request message | all bytes, until the response is sent | from the headers to the end of the body |
//! | a stream of requests | the largest message so far, because tonic keeps its buffer; and bytes not yet passed on | within each message |

mod timeout;

use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::outcome;
use pontoon_proto::FailureCause;
use pontoon_proto::framing::{PREFIX_BYTES, payload_bytes};
use tonic::{Code, Status};
use tower::{Layer, Service};

pub(crate) use timeout::ReceiveTimeout;

use crate::admission::{self, Account, Charge, Pools, SMALL_BYTES};
use crate::protocol::methods::{self, GrpcMethod};

/// The codes with which the JSON gateway and the gzip decoder reject a body. They are passed on unchanged.
const REFUSALS: [Code; 3] = [Code::InvalidArgument, Code::ResourceExhausted, Code::DeadlineExceeded];

/// A body yields to the runtime after this many messages, so that a flood of tiny ones cannot occupy a worker thread.
const MESSAGES_PER_YIELD: usize = 256;

/// A message that declares a length above this is charged to the memory pool only as its bytes arrive, not up
/// front. etcd's services then reject it as too large, which is a more useful error than the pool's *too many
/// requests*.
const DECLARED_BYTES_MAX: usize = 16 << 20;

/// Returns the bytes to charge against the request memory pool for a buffer of `bytes`. Small buffers are
/// free.
pub(crate) fn chargeable(bytes: usize) -> usize {
    if bytes > SMALL_BYTES { bytes } else { 0 }
}

/// The tower layer that adds memory accounting and a timeout to request bodies, by wrapping them in
/// [`Received`].
#[derive(Clone, Debug)]
pub(crate) struct ReceivingLayer {
    pools: Arc<Pools>,
    message_bytes_max: usize,
}

impl ReceivingLayer {
    /// A message to etcd's services that exceeds `message_bytes_max` is rejected with the error that etcd's clients expect.
    pub(crate) fn new(pools: Arc<Pools>, message_bytes_max: usize) -> Self {
        Self { pools, message_bytes_max }
    }

    /// Adds memory accounting and a timeout to the body of a unary call to one of etcd's services.
    pub(crate) fn receive<B>(&self, body: B) -> Received<B> {
        Received::new(body, self.charge(), self.message_bytes_max, false)
    }

    /// Adds memory accounting and a timeout to the body of any request, unary or streaming.
    pub(crate) fn wrap<B>(&self, request: Request<B>) -> Request<Received<B>> {
        let method = methods::of(&request);
        request.map(|body| self.wrap_body(method, body))
    }

    /// Like [`Self::wrap`], for the body of a call of `method`.
    pub(crate) fn wrap_body<B>(&self, method: &GrpcMethod, body: B) -> Received<B> {
        let bytes_max = if method.api.is_for_tenants() { self.message_bytes_max } else { usize::MAX };
        Received::new(body, self.charge(), bytes_max, method.streams_requests())
    }

    pub(crate) fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    /// Returns a charge of zero against the request memory pool, billed to the running request.
    pub(crate) fn charge(&self) -> Charge {
        Charge::new(&self.pools.request_bytes, Account::current_in(&self.pools))
    }
}

/// Returns the error for an oversized message, with the same text as grpc-go.
pub(crate) fn too_long(bytes: usize, bytes_max: usize) -> Status {
    FailureCause::TooLarge.mark(Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {bytes_max})"
    )))
}

impl<S> Layer<S> for ReceivingLayer {
    type Service = Receiving<S>;
    fn layer(&self, inner: S) -> Receiving<S> {
        Receiving { inner, layer: self.clone() }
    }
}

/// The service of [`ReceivingLayer`], which adds memory accounting and a timeout to request bodies.
#[derive(Clone, Debug)]
pub(crate) struct Receiving<S> {
    inner: S,
    layer: ReceivingLayer,
}

impl<S, B, R> Service<Request<B>> for Receiving<S>
where
    S: Service<Request<Received<B>>, Response = Response<R>>,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.inner.call(self.layer.wrap(request))
    }
}

/// Follows the message boundaries of a gRPC body. Each message has a five-byte prefix that ends with its length.
#[derive(Debug, Default)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    /// The bytes received of the current message, prefix included.
    received: usize,
    /// The size of the largest message so far, including one that is still arriving.
    largest: usize,
    /// The limit for one message, without its prefix.
    bytes_max: usize,
}

impl Framing {
    /// Consumes `data`, but stops at the first message boundary after [`SMALL_BYTES`]. Returns the number of
    /// bytes consumed and the number of messages completed.
    ///
    /// # Errors
    /// If a message exceeds the size limit, the error is its length.
    fn advance(&mut self, data: &[u8]) -> Result<(usize, usize), usize> {
        let (mut rest, mut messages) = (data, 0);
        while rest.has_remaining() && (self.received > 0 || data.len() - rest.len() < SMALL_BYTES) {
            if self.received < self.prefix.len() {
                self.prefix[self.received] = rest.get_u8();
                self.received += 1;
                if self.received == self.prefix.len() && self.len() - self.received > self.bytes_max {
                    return Err(self.len() - self.received);
                }
            } else {
                let bytes = rest.len().min(self.len() - self.received);
                rest.advance(bytes);
                self.received += bytes;
            }
            let is_declared = self.received >= self.prefix.len() && self.len() <= DECLARED_BYTES_MAX;
            self.largest = self.largest.max(if is_declared { self.len() } else { self.received });
            if self.received >= self.prefix.len() && self.received == self.len() {
                self.received = 0;
                messages += 1;
            }
        }
        Ok((data.len() - rest.len(), messages))
    }

    fn len(&self) -> usize {
        PREFIX_BYTES + payload_bytes(self.prefix)
    }
}

/// A request body with memory accounting and a timeout.
#[derive(Debug)]
pub(crate) struct Received<B> {
    body: B,
    is_stream: bool,
    framing: Framing,
    /// The part of the body's latest chunk that has not been passed to the service yet.
    rest: Bytes,
    /// The size of the body's latest chunk, all of which `rest` keeps allocated.
    chunk_bytes: usize,
    total_bytes: usize,
    messages_since_yield: usize,
    charge: Charge,
    timeout: ReceiveTimeout,
    failure: Option<Arc<OnceLock<Status>>>,
}

impl<B> Received<B> {
    fn new(body: B, charge: Charge, bytes_max: usize, is_stream: bool) -> Self {
        Self {
            body,
            is_stream,
            framing: Framing { bytes_max, ..Framing::default() },
            rest: Bytes::new(),
            chunk_bytes: 0,
            total_bytes: 0,
            messages_since_yield: 0,
            charge,
            timeout: ReceiveTimeout::default(),
            failure: None,
        }
    }

    /// Returns a cell that receives the body's error, for a caller that hands the body to code that does not
    /// report that error.
    pub(crate) fn watch_failure(&mut self) -> Arc<OnceLock<Status>> {
        Arc::clone(self.failure.get_or_insert_default())
    }

    /// Releases the body's charge against the request memory pool. Call it after freeing the bytes that were
    /// read.
    pub(crate) fn release(&mut self) {
        self.charge.resize(0);
    }

    /// Returns the next slice of the buffered chunk for the service, and updates the memory charge.
    fn next_slice(&mut self) -> Result<Bytes, Status> {
        let advanced = self.framing.advance(&self.rest);
        let (bytes, messages) = advanced.map_err(|bytes| too_long(bytes, self.framing.bytes_max))?;
        let slice = if bytes == self.rest.len() {
            self.chunk_bytes = 0;
            std::mem::take(&mut self.rest)
        } else {
            self.rest.split_to(bytes)
        };
        self.messages_since_yield += messages;
        if self.is_stream && messages > 0 {
            self.timeout.reset();
        }
        let largest = self.framing.largest;
        let held = if self.is_stream { largest + self.chunk_bytes } else { largest.max(self.total_bytes) };
        if self.charge.resize(chargeable(held)) { Ok(slice) } else { Err(outcome::too_many_requests()) }
    }
}

impl<B> Received<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.messages_since_yield >= MESSAGES_PER_YIELD {
            self.messages_since_yield = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.rest.is_empty() {
            let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                // A stream may be idle between messages.
                Poll::Pending if self.is_stream && self.framing.received == 0 => return Poll::Pending,
                Poll::Pending => {
                    return self.timeout.poll_expired(cx, self.charge.pool()).map(|status| Some(Err(status)));
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(body_error(error.into())))),
                Poll::Ready(Some(Ok(frame))) => frame,
            };
            match frame.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            self.chunk_bytes = self.rest.len();
            self.total_bytes = self.total_bytes.saturating_add(self.chunk_bytes);
        }
        Poll::Ready(Some(self.next_slice().map(Frame::data)))
    }
}

/// Converts a body error to a status. Unless an outer layer rejected the body, the client has disconnected;
/// CANCELLED keeps that out of the store's error log.
fn body_error(error: Box<dyn Error + Send + Sync>) -> Status {
    match error.downcast_ref::<Status>() {
        Some(status) if REFUSALS.contains(&status.code()) => status.clone(),
        _ => Status::cancelled(format!("the request was interrupted: {error}")),
    }
}

impl<B> Body for Received<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let next = ready!(this.poll_next(cx));
        if let (Some(Err(status)), Some(failure)) = (&next, &this.failure) {
            let _ = failure.set(status.clone());
        }
        Poll::Ready(next.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl<B> Drop for Received<B> {
    /// The service holds the decoded message of a unary call until it responds, so the memory charge outlives
    /// the body.
    fn drop(&mut self) {
        if !self.is_stream && self.charge.amount() > 0 {
            admission::retain(self.charge.take());
        }
    }
}

#[cfg(test)]
mod tests;
