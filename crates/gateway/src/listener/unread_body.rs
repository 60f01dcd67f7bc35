//! Handles an HTTP/1.1 response that is ready before its request's body has been read, as after a rejection.
//!
//! The connection can carry another request only after the rest of the body. A short rest is read and discarded. Otherwise the
//! response says `Connection: close`, so that the client does not send its next request on a connection that is about to close.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::body::Body;

/// The most bytes of an unread body that are discarded to keep its connection, and the longest wait for them.
const DISCARDED_BYTES_MAX: u64 = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug)]
enum State {
    /// The service holds the body, and has not read its end.
    Reading,
    Ended,
    /// The service has dropped the body before its end.
    Dropped(Incoming),
}

/// Tracks whether the body of one request has been read.
#[derive(Debug)]
pub(super) struct UnreadBody {
    state: Arc<Mutex<State>>,
    /// The client waits for permission to send the body, which reading it would give.
    expects_continue: bool,
}

impl UnreadBody {
    pub(super) fn track(request: Request<Incoming>) -> (Request<Body>, Self) {
        let state = if request.body().is_end_stream() { State::Ended } else { State::Reading };
        let (state, expects_continue) = (Arc::new(Mutex::new(state)), request.headers().contains_key(EXPECT));
        let request = request.map(|body| Body::new(Tracked { body: Some(body), state: Arc::clone(&state) }));
        (request, Self { state, expects_continue })
    }

    /// Discards the rest of the request's body, or marks `response` as the connection's last.
    pub(super) async fn settle(self, mut response: Response<Body>) -> Response<Body> {
        let is_reusable = match replace(&self.state, State::Ended) {
            State::Ended => true,
            // A stream reads further requests while it responds.
            State::Reading => response.status().as_u16() < 300,
            State::Dropped(_) if self.expects_continue => false,
            State::Dropped(body) => {
                tokio::time::timeout(DISCARD_TIMEOUT, discard(body)).await.unwrap_or(false)
            }
        };
        if !is_reusable && !response.status().is_informational() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

fn replace(state: &Mutex<State>, new: State) -> State {
    std::mem::replace(&mut state.lock().unwrap_or_else(PoisonError::into_inner), new)
}

/// Reads a short body to its end. Returns `false` if it is too long or fails.
async fn discard(mut body: Incoming) -> bool {
    let mut bytes = 0;
    while bytes + body.size_hint().lower() <= DISCARDED_BYTES_MAX {
        match poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, |data| data.len() as u64),
            Some(Err(_)) => return false,
            None => return true,
        }
    }
    false
}

/// A request body that reports to its [`UnreadBody`].
struct Tracked {
    /// `None` once the body has ended.
    body: Option<Incoming>,
    state: Arc<Mutex<State>>,
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        if frame.is_none() || body.is_end_stream() {
            self.body = None;
            replace(&self.state, State::Ended);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            replace(&self.state, State::Dropped(body));
        }
    }
}
