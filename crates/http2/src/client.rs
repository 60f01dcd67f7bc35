//! An HTTP/2 client for the calls that one server passes on to another.
//!
//! A caller encodes its headers once, and appends the frames of each call to the connection's output. The connection's task sends
//! the frames of all calls in one write. So a call costs no task, no header map and no system call of its own.
//!
//! | file | job |
//! |---|---|
//! | `client/state.rs` | the protocol, without I/O |
//! | `client/task.rs` | the task of a connection |
//! | `client/window.rs` | flow control and memory of one response |

mod state;
mod task;
mod window;

use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body, Frame};
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::state::CallError;
use self::state::Shared;
pub use self::window::{Allowance, NARROW_WINDOW_BYTES, WIDE_WINDOW_BYTES};
use crate::head::{TIMEOUT, is_connection_specific};
use crate::hpack::put_literal;

/// The encoded headers of a POST request, without its `grpc-timeout`. Any number of calls on any connection can share them.
#[derive(Clone, Debug)]
pub struct EncodedHead(Box<[u8]>);

impl EncodedHead {
    /// Encodes a request's headers. It omits those that concern only the previous connection.
    #[must_use]
    pub fn new(path: &str, headers: &HeaderMap) -> Self {
        let mut block = Vec::with_capacity(512);
        // An IP address as the authority names no virtual host.
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", "0.0.0.0"),
            (":path", path),
            ("te", "trailers"),
        ] {
            put_literal(&mut block, name.as_bytes(), value.as_bytes());
        }
        for (name, value) in headers.iter().filter(|(name, _)| **name != TE && **name != CONTENT_LENGTH) {
            let name = name.as_str().as_bytes();
            if name != TIMEOUT && !is_connection_specific(name) {
                put_literal(&mut block, name, value.as_bytes());
            }
        }
        Self(block.into())
    }

    /// Returns these headers with those of one call.
    #[must_use]
    pub fn with(&self, own_headers: &[(HeaderName, HeaderValue)]) -> Self {
        let mut block = self.0.to_vec();
        for (name, value) in own_headers {
            put_literal(&mut block, name.as_str().as_bytes(), value.as_bytes());
        }
        Self(block.into())
    }
}

/// One connection. Clones share it. It closes once they are all dropped and its calls have ended.
///
/// The caller must keep the number of concurrent calls below the server's limit.
#[derive(Clone, Debug)]
pub struct Client(Arc<Handle>);

#[derive(Debug)]
struct Handle(Shared);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.with(state::State::retire);
    }
}

impl Client {
    /// Spawns the task of a new connection. Calls wait until `dial` has completed.
    pub fn connect<Io, E>(dial: impl Future<Output = Result<Io, E>> + Send + 'static) -> Self
    where
        Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        E: Display + Send + 'static,
    {
        let shared = Shared::default();
        tokio::spawn(task::run(shared.clone(), dial));
        Self(Arc::new(Handle(shared)))
    }

    /// Returns whether the connection accepts new calls, now or once it is established. It never does again after `false`.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.0.0.with(|state| state.is_usable())
    }

    /// Makes a call, and waits for the headers of its response. It reads `body` only once the connection is established.
    ///
    /// # Errors
    /// The connection or `body` fails, or the server resets the stream.
    ///
    /// # Cancel safety
    /// Dropping the future, or the [`Reply`], cancels the call.
    pub async fn call<B>(
        &self,
        head: &EncodedHead,
        timeout: Option<&HeaderValue>,
        body: B,
    ) -> Result<Reply<B>, CallError>
    where
        B: Body<Data = Bytes, Error: Display> + Unpin,
    {
        let shared = &self.0.0;
        poll_fn(|cx| shared.with(|state| state.poll_established(cx))).await?;
        // A small request then reaches the server in one piece, which saves it a buffer and a wake-up.
        let mut request = Upload { body: Some(body), chunk: Bytes::new() };
        if let Poll::Ready(Err(error)) = poll_fn(|cx| Poll::Ready(request.poll_chunk(cx))).await {
            return Err(CallError { is_unprocessed: true, ..error });
        }
        let is_last = request.body.is_none();
        let id = shared.with(|state| state.open(&head.0, timeout, &mut request.chunk, is_last))?;
        let is_sent = is_last && request.chunk.is_empty();
        let mut reply =
            Reply { shared: shared.clone(), id, request: (!is_sent).then_some(request), has_ended: false };
        poll_fn(|cx| {
            reply.upload(cx)?;
            shared.with(|state| state.poll_head(id, cx))
        })
        .await?;
        Ok(reply)
    }
}

/// The part of a request that was not sent yet.
#[derive(Debug)]
struct Upload<B> {
    /// `None` after its end.
    body: Option<B>,
    chunk: Bytes,
}

impl<B: Body<Data = Bytes, Error: Display> + Unpin> Upload<B> {
    /// Reads the body until there is a chunk to send, or it has ended.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        while let Some(body) = self.body.as_mut().filter(|_| self.chunk.is_empty()) {
            let frame = ready!(Pin::new(&mut *body).poll_frame(cx)).transpose();
            let frame = frame.map_err(|error| CallError::new(format!("the request has failed: {error}")))?;
            if frame.is_none() || body.is_end_stream() {
                self.body = None;
            }
            self.chunk = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        }
        Poll::Ready(Ok(()))
    }
}

/// A response whose headers have arrived. As a body, it also sends the rest of its request whenever it is polled.
#[derive(Debug)]
pub struct Reply<B> {
    shared: Shared,
    id: u32,
    request: Option<Upload<B>>,
    has_ended: bool,
}

impl<B: Body<Data = Bytes, Error: Display> + Unpin> Reply<B> {
    /// Takes the body of a successful gRPC response without metadata, if all of it has arrived and it has at most `bytes_max`.
    /// The call has then ended.
    pub fn take_success(&mut self, bytes_max: usize) -> Option<Bytes> {
        let body = self.shared.with(|state| state.take_success(self.id, bytes_max))?;
        self.has_ended = true;
        Some(body)
    }

    /// Charges the unread bytes of the response to `allowance`, which also decides about its window.
    pub fn set_allowance(&mut self, allowance: impl Allowance) {
        self.shared.with(|state| state.set_allowance(self.id, Box::new(allowance)));
    }

    /// Returns the response.
    #[must_use]
    pub fn into_response(mut self) -> Response<Self> {
        let (head, has_ended) = self.shared.with(|state| state.take_head(self.id));
        self.has_ended |= has_ended;
        head.map(|()| self)
    }

    /// Sends as much of the request as is available and the windows allow. Cancels the call if the request fails.
    fn upload(&mut self, cx: &mut Context<'_>) -> Result<(), CallError> {
        while let Some(request) = &mut self.request {
            let Poll::Ready(read) = request.poll_chunk(cx) else { break };
            if let Err(error) = read {
                (self.request, self.has_ended) = (None, true);
                self.shared.with(|state| state.forget(self.id));
                return Err(error);
            }
            let is_last = request.body.is_none();
            match self.shared.with(|state| state.poll_send(self.id, &mut request.chunk, is_last, cx)) {
                Poll::Pending => break,
                Poll::Ready(goes_on) => self.request = self.request.take().filter(|_| goes_on),
            }
        }
        Ok(())
    }
}

impl<B: Body<Data = Bytes, Error: Display> + Unpin> Body for Reply<B> {
    type Data = Bytes;
    type Error = CallError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, CallError>>> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(None);
        }
        this.upload(cx)?;
        let frame = ready!(this.shared.with(|state| state.poll_frame(this.id, cx)));
        this.has_ended = !matches!(&frame, Some(Ok(frame)) if frame.is_data());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

impl<B> Drop for Reply<B> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.shared.with(|state| state.forget(self.id));
        }
    }
}
