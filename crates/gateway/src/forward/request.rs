//! The body of a forwarded request, which can go to one store after another.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

use crate::admission::SMALL_BYTES;

struct State {
    /// The client's body. It is kept after its end, because it holds the memory charge of `chunks`.
    body: Body,
    /// The chunks that were read, if the call is unary.
    chunks: Option<Vec<Bytes>>,
    has_ended: bool,
    /// The number of the attempt that may read.
    attempt: u64,
    /// Whether a connection has begun to read that attempt.
    is_sent: bool,
}

/// A request body that is lent to one attempt at a time. A stream can be lent again only if it was not read.
#[derive(Clone)]
pub(super) struct ForwardedRequest(Arc<Mutex<State>>);

impl ForwardedRequest {
    pub(super) fn new(body: Body, is_unary: bool) -> Self {
        let chunks = is_unary.then(Vec::new);
        Self(Arc::new(Mutex::new(State { body, chunks, has_ended: false, attempt: 0, is_sent: false })))
    }

    /// Creates a unary request whose message has arrived.
    pub(super) fn of_message(message: Bytes) -> Self {
        let (body, chunks) = (Body::empty(), Some(vec![message]));
        Self(Arc::new(Mutex::new(State { body, chunks, has_ended: true, attempt: 0, is_sent: false })))
    }

    /// Returns whether the request can be sent again although it was read.
    pub(super) fn is_unary(&self) -> bool {
        self.lock().chunks.is_some()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the body of the next attempt.
    pub(super) fn lend(&self) -> Attempt {
        Attempt { request: self.clone(), number: self.lock().attempt, position: 0 }
    }

    /// Ends the current attempt. Returns whether its store may have received the request.
    pub(super) fn take_back(&self) -> bool {
        let mut state = self.lock();
        state.attempt += 1;
        std::mem::take(&mut state.is_sent)
    }

    pub(super) fn is_sent(&self) -> bool {
        self.lock().is_sent
    }

    /// Returns the bytes of a unary request that were read so far.
    pub(super) fn bytes(&self) -> Bytes {
        self.lock().chunks.as_deref().unwrap_or_default().concat().into()
    }
}

pub(super) struct Attempt {
    request: ForwardedRequest,
    number: u64,
    /// The number of chunks that this attempt has read.
    position: usize,
}

impl http_body::Body for Attempt {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { request, number, position } = self.get_mut();
        let state = &mut *request.lock();
        if state.attempt != *number {
            return Poll::Ready(Some(Err(Status::internal("pontoon: the request went to another store"))));
        }
        state.is_sent = true;
        if let Some(chunk) = state.chunks.as_ref().and_then(|chunks| chunks.get(*position)) {
            *position += 1;
            return Poll::Ready(Some(Ok(Frame::data(chunk.clone()))));
        }
        if state.has_ended {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut state.body).poll_frame(cx));
        state.has_ended = !matches!(frame, Some(Ok(_))) || state.body.is_end_stream();
        if let (Some(chunks), Some(Ok(frame))) = (&mut state.chunks, &frame)
            && let Some(chunk) = frame.data_ref()
        {
            // A small chunk is not charged, so it must not keep its connection's buffer alive.
            chunks.push(if chunk.len() <= SMALL_BYTES {
                Bytes::copy_from_slice(chunk)
            } else {
                chunk.clone()
            });
            *position += 1;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.request.lock();
        state.attempt == self.number
            && state.is_sent
            && state.has_ended
            && state.chunks.as_ref().is_none_or(|chunks| chunks.len() == self.position)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body::Body as _;
    use pontoon_http2::{Client, EncodedHead};

    use super::*;

    async fn read(mut body: Attempt) -> Result<Bytes, Status> {
        let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap();
        frame.map(|frame| frame.into_data().unwrap())
    }

    #[tokio::test]
    async fn a_refused_connection_leaves_the_body_for_the_next_attempt() {
        let refused = async { Err::<tokio::io::DuplexStream, _>("refused") };
        let request = ForwardedRequest::new(Body::new("request".to_owned()), false);
        let head = EncodedHead::new("/", &http::HeaderMap::new());
        assert!(Client::connect(refused).call(&head, None, request.lend()).await.is_err());
        assert!(!request.take_back());
        assert_eq!(read(request.lend()).await.unwrap(), "request");
    }

    #[tokio::test]
    async fn a_unary_request_is_sent_again_and_an_ended_attempt_sends_nothing() {
        let request = ForwardedRequest::new(Body::new("request".to_owned()), true);
        let late = request.lend();
        assert!(!request.take_back());
        assert!(read(late).await.is_err());
        for _ in 0..2 {
            assert_eq!(read(request.lend()).await.unwrap(), "request");
            assert!(request.take_back());
        }
        assert_eq!(request.bytes(), "request");
    }
}
