//! Sends large responses, and drops those that the client does not read.
//!
//! A response's memory is charged until it is sent (`pontoon_kv`, `AnswerCharge`), and the client controls how fast that
//! happens. So a large response is passed to its connection in chunks as the client reads, and is dropped if the client
//! reads too slowly. Otherwise a few clients that never read could hold the memory that all clients share.
//!
//! Long lists are already produced in chunks, and wait in their body.
//!
//! `pontoon_kv` does not charge responses up to 64 KiB, but one HTTP/2 connection can leave thousands of them unread. They
//! are charged to [`RESPONSE_BYTES`] here.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::AnswerCharge;
use tower::{Layer, Service};

use crate::admission::{Account, Charge, RESPONSE_BYTES, SMALL_BYTES};

/// The chunk size: a few HTTP/2 frames. Unread data thus stays here, where it can be dropped, and not in the connection.
const PIECE_BYTES: usize = 64 << 10;

/// The interval at which a client's read progress is checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);

/// The minimum that a client must read per interval while data remains: 35 KiB/s, the rate of a poor connection.
const TAKEN_BYTES_MIN: usize = 1 << 20;

/// The tower layer that sends large responses in chunks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendingLayer;

impl<S> Layer<S> for SendingLayer {
    type Service = Sending<S>;
    fn layer(&self, inner: S) -> Sending<S> {
        Sending(inner)
    }
}

/// See [`SendingLayer`].
#[derive(Clone, Debug)]
pub(crate) struct Sending<S>(S);

impl<S, Q, B> Service<Request<Q>> for Sending<S>
where
    S: Service<Request<Q>, Response = Response<B>>,
{
    type Response = Response<Sent<B>>;
    type Error = S::Error;
    type Future = SendingFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        SendingFuture(Box::pin(self.0.call(request)))
    }
}

/// See [`SendingLayer`].
pub(crate) struct SendingFuture<F>(Pin<Box<F>>);

impl<F, B, E> Future for SendingFuture<F>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    type Output = Result<Response<Sent<B>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx).map_ok(send)
    }
}

/// Wraps a response's body for chunked sending and memory accounting.
pub(crate) fn send<B>(mut response: Response<B>) -> Response<Sent<B>> {
    let large = response.extensions_mut().remove::<AnswerCharge>().map(Large::new);
    let account = large.is_none().then(Account::current);
    response.map(|body| Sent { body, large, account, first_frame: None })
}

/// A large response that is being sent.
struct Large {
    /// Shared with the watchdog task that checks the client's progress.
    shared: Arc<Mutex<Waiting>>,
    is_watched: bool,
}

/// The unsent part of a response.
struct Waiting {
    /// The rest of the body's latest frame.
    bytes: Bytes,
    /// Released when the response has been sent completely.
    charge: Option<AnswerCharge>,
    taken: usize,
    is_thrown_away: bool,
}

impl Waiting {
    fn left(&self) -> usize {
        self.bytes.len() + self.charge.as_ref().map_or(0, AnswerCharge::left)
    }

    fn throw_away(&mut self) {
        if let Some(charge) = self.charge.take() {
            charge.throw_away();
        }
        (self.bytes, self.is_thrown_away) = (Bytes::new(), true);
    }
}

fn lock(waiting: &Mutex<Waiting>) -> MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Large {
    fn new(charge: AnswerCharge) -> Self {
        let waiting = Waiting { bytes: Bytes::new(), charge: Some(charge), taken: 0, is_thrown_away: false };
        Self { shared: Arc::new(Mutex::new(waiting)), is_watched: false }
    }

    /// Returns the next chunk of the held frame.
    fn next(&mut self) -> Option<Result<Bytes, NotTaken>> {
        let mut waiting = lock(&self.shared);
        if waiting.is_thrown_away {
            return Some(Err(NotTaken));
        }
        let bytes = waiting.bytes.len().min(PIECE_BYTES);
        if bytes == 0 {
            return None;
        }
        waiting.taken += bytes;
        // Copy the chunk, because a slice would keep the whole frame in memory.
        let piece = Bytes::copy_from_slice(&waiting.bytes.split_to(bytes));
        if waiting.bytes.is_empty() {
            waiting.bytes = Bytes::new();
        }
        Some(Ok(piece))
    }

    /// Accepts a frame from the body. Returns it if it fits in one chunk, and holds it otherwise.
    fn pass(&mut self, bytes: Bytes) -> Option<Bytes> {
        if !self.is_watched {
            self.is_watched = true;
            tokio::spawn(watch(Arc::downgrade(&self.shared)));
        }
        let mut waiting = lock(&self.shared);
        if bytes.len() <= PIECE_BYTES {
            waiting.taken += bytes.len();
            return Some(bytes);
        }
        waiting.bytes = bytes;
        None
    }
}

/// The watchdog: drops a response whose client reads too slowly.
async fn watch(waiting: Weak<Mutex<Waiting>>) {
    let mut taken = 0;
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(waiting) = waiting.upgrade() else { return };
        let mut waiting = lock(&waiting);
        let left = waiting.left();
        if left > 0 && waiting.taken - taken < TAKEN_BYTES_MIN {
            tracing::info!(
                left,
                "a client does not take the large answer that it has asked for; the answer is thrown away"
            );
            waiting.throw_away();
            return;
        }
        taken = waiting.taken;
    }
}

/// The client did not read the response in time, or has no memory share left for it. Its stream is reset.
#[derive(Debug)]
struct NotTaken;

impl fmt::Display for NotTaken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the client did not take the answer")
    }
}

impl Error for NotTaken {}

/// A response body with chunking and memory accounting.
pub(crate) struct Sent<B> {
    body: B,
    large: Option<Large>,
    /// The account for the first frame, which is all of a unary response. `pontoon_kv` charges the later frames of streams.
    account: Option<Arc<Account>>,
    /// Held until the connection asks for the next frame.
    first_frame: Option<Charge>,
}

impl<B> Sent<B> {
    fn charge_first(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, NotTaken> {
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        if let Some(account) = self.account.take()
            && bytes > SMALL_BYTES
            && !self.first_frame.insert(RESPONSE_BYTES.charge(account)).resize(bytes)
        {
            return Err(NotTaken);
        }
        Ok(frame)
    }
}

impl<B: Default> Default for Sent<B> {
    fn default() -> Self {
        Self { body: B::default(), large: None, account: None, first_frame: None }
    }
}

impl<B> Body for Sent<B>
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
        this.first_frame = None;
        loop {
            if let Some(piece) = this.large.as_mut().and_then(Large::next) {
                return Poll::Ready(Some(piece.map(Frame::data).map_err(Into::into)));
            }
            let frame = match std::task::ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(None),
            };
            let Some(large) = &mut this.large else {
                return Poll::Ready(Some(this.charge_first(frame).map_err(Into::into)));
            };
            match frame.into_data() {
                Ok(bytes) => {
                    if let Some(piece) = large.pass(bytes) {
                        return Poll::Ready(Some(Ok(Frame::data(piece))));
                    }
                }
                Err(other) => return Poll::Ready(Some(Ok(other))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_sent = self.large.as_ref().is_none_or(|large| {
            let waiting = lock(&large.shared);
            waiting.bytes.is_empty() && !waiting.is_thrown_away
        });
        is_sent && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.large.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    struct Once(Option<Bytes>);

    impl Body for Once {
        type Data = Bytes;
        type Error = Infallible;
        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
        }
    }

    async fn large(bytes: usize) -> (Sent<Once>, Weak<()>) {
        let charge = Arc::new(());
        let weak = Arc::downgrade(&charge);
        let mut response = Response::new(Once(Some(Bytes::from(vec![7; bytes]))));
        response.extensions_mut().insert(AnswerCharge::new(charge));
        let mut response = Some(response);
        let mut service = SendingLayer.layer(tower::service_fn(move |_: Request<()>| {
            std::future::ready(Ok::<_, Infallible>(response.take().expect("one call")))
        }));
        (service.call(Request::new(())).await.expect("infallible").into_body(), weak)
    }

    async fn next(body: &mut Sent<Once>) -> Option<Result<usize, String>> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
        Some(frame.map(|frame| frame.into_data().expect("data").len()).map_err(|e| e.to_string()))
    }

    #[tokio::test]
    async fn a_large_answer_goes_in_pieces_and_is_charged_until_the_last() {
        let (mut body, charge) = large(3 * PIECE_BYTES + 1).await;
        let mut pieces = Vec::new();
        while let Some(piece) = next(&mut body).await {
            assert!(charge.upgrade().is_some());
            pieces.push(piece.expect("no error"));
        }
        assert_eq!(pieces, [PIECE_BYTES, PIECE_BYTES, PIECE_BYTES, 1]);
        drop(body);
        assert!(charge.upgrade().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_takes_is_thrown_away() {
        let (mut body, charge) = large(4 << 20).await;
        next(&mut body).await.expect("a piece").expect("no error");
        tokio::time::sleep(LOOK_INTERVAL - Duration::from_secs(1)).await;
        assert!(charge.upgrade().is_some(), "it has still time");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(charge.upgrade().is_none(), "the memory is free, whatever the connection does");
        assert!(next(&mut body).await.expect("an end").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_slow_and_goes_on_gets_all() {
        let (mut body, _charge) = large(4 << 20).await;
        let mut bytes = 0;
        while let Some(piece) = next(&mut body).await {
            bytes += piece.expect("no error");
            tokio::time::sleep(LOOK_INTERVAL / 20).await;
        }
        assert_eq!(bytes, 4 << 20);
    }
}
