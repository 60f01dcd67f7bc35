//! Sends large responses, and drops those that the client does not read.
//!
//! A response's memory is charged until it is sent (`pontoon_kv`, `ResponseCharge`), and the client controls how fast that
//! happens. So a large response is passed to its connection in chunks as the client reads, and is dropped if the client
//! reads too slowly. Otherwise a few clients that never read could hold the memory that all clients share.
//!
//! Long lists are already produced in chunks, and wait in their body.
//!
//! `pontoon_kv` does not charge responses up to 64 KiB, but one HTTP/2 connection can leave thousands of them unread. They
//! are charged to the response memory here, as are the messages of streams that `pontoon_kv` does not charge.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Version};
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::{ChargedStream, ResponseCharge, StreamAbort};
use tower::{Layer, Service};

use crate::admission::{Account, Charge, Pool, Pools, SMALL_BYTES, Tenant, take_retained};
use crate::protocol::is_grpc;

/// The chunk size: a few HTTP/2 frames. Unread data thus stays here, where it can be dropped, and not in the connection.
const CHUNK_BYTES: usize = 64 << 10;

/// The interval at which a client's read progress is checked.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The minimum that a client must read per interval while data remains: 35 KiB/s, the rate of a poor connection.
pub(crate) const READ_BYTES_MIN: usize = 1 << 20;

/// The tower layer that sends large responses in chunks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendingLayer;

impl<S> Layer<S> for SendingLayer {
    type Service = Sending<S>;
    fn layer(&self, inner: S) -> Sending<S> {
        Sending(inner)
    }
}

/// The service of [`SendingLayer`], which sends large responses in chunks.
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
        let may_lack_slot = request.version() == Version::HTTP_2 && !is_grpc(request.headers());
        SendingFuture { response: Box::pin(self.0.call(request)), may_lack_slot }
    }
}

/// The response future of [`SendingLayer`], which sends large responses in chunks.
pub(crate) struct SendingFuture<F> {
    response: Pin<Box<F>>,
    may_lack_slot: bool,
}

impl<F, B, E> Future for SendingFuture<F>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    type Output = Result<Response<Sent<B>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let may_lack_slot = self.may_lack_slot;
        let sent = self.response.as_mut().poll(cx).map_ok(send);
        sent.map_ok(|response| response.map(|body| Sent { may_lack_slot, ..body }))
    }
}

/// Wraps a response's body for chunked sending and memory accounting.
pub(crate) fn send<B>(mut response: Response<B>) -> Response<Sent<B>> {
    let large = response.extensions_mut().remove::<ResponseCharge>().map(LargeResponse::new);
    let is_charged = large.is_some() || response.extensions().get::<ChargedStream>().is_some();
    let account = (!is_charged).then(Account::current);
    response.map(|body| Sent {
        body,
        large,
        account,
        is_first: true,
        may_lack_slot: false,
        _request: take_retained(),
    })
}

/// Runs the task that serves a response until it ends, or until the service aborts the stream through `abort`.
pub(crate) async fn unless_aborted<T>(
    abort: StreamAbort,
    pools: &Pools,
    task: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        done = task => Some(done),
        () = abort.requested() => {
            tracing::info!("closing a watch stream because its client reads too slowly");
            pools.response_bytes.count_timeout();
            None
        }
    }
}

/// Bytes with their memory charge. The charge travels with the bytes, because hyper drops a body before it has written the
/// last frame.
struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges the size of `bytes`, but at least [`SMALL_BYTES`], to the response memory until the
/// returned bytes are dropped. Returns `None` if that exceeds the account's share of the pool.
pub(crate) fn charge(account: &Arc<Account>, bytes: Bytes) -> Option<Bytes> {
    // A request that was rejected before it was routed has no tenant yet, so bill it to `Tenant::UNKNOWN`.
    account.assign(Tenant::UNKNOWN);
    let mut charge = account.response_charge();
    let fits = charge.resize(bytes.len().max(SMALL_BYTES));
    fits.then(|| Bytes::from_owner(ChargedBytes { bytes, _charge: charge }))
}

/// A large response that is being sent.
struct LargeResponse {
    /// The unsent data, shared with the watchdog task that checks whether the client keeps reading.
    shared: Arc<Mutex<Unsent>>,
    /// The pool that counts a timeout. The watchdog takes it when it starts.
    pool: Option<Arc<Pool>>,
}

/// The unsent part of a response.
struct Unsent {
    /// The unsent rest of the response body's latest frame.
    bytes: Bytes,
    /// The response's memory charge. It is released when the response has been sent completely.
    charge: Option<ResponseCharge>,
    read_bytes: usize,
    is_dropped: bool,
}

impl Unsent {
    fn left(&self) -> usize {
        self.bytes.len() + self.charge.as_ref().map_or(0, ResponseCharge::left)
    }

    fn throw_away(&mut self) {
        if let Some(charge) = self.charge.take() {
            charge.throw_away();
        }
        (self.bytes, self.is_dropped) = (Bytes::new(), true);
    }
}

fn lock(unsent: &Mutex<Unsent>) -> MutexGuard<'_, Unsent> {
    unsent.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LargeResponse {
    fn new(charge: ResponseCharge) -> Self {
        let unsent = Unsent { bytes: Bytes::new(), charge: Some(charge), read_bytes: 0, is_dropped: false };
        Self {
            shared: Arc::new(Mutex::new(unsent)),
            pool: Some(Arc::clone(&Account::current().pools.response_bytes)),
        }
    }

    /// Returns the next chunk of the large response frame that `pass` has held back.
    fn next(&mut self) -> Option<Result<Bytes, NotRead>> {
        let mut unsent = lock(&self.shared);
        if unsent.is_dropped {
            return Some(Err(NotRead));
        }
        let bytes = unsent.bytes.len().min(CHUNK_BYTES);
        if bytes == 0 {
            return None;
        }
        unsent.read_bytes += bytes;
        // Copy the chunk, because a slice would keep the whole frame in memory.
        let chunk = Bytes::copy_from_slice(&unsent.bytes.split_to(bytes));
        if unsent.bytes.is_empty() {
            unsent.bytes = Bytes::new();
        }
        Some(Ok(chunk))
    }

    /// Accepts a frame from the response body. Returns it if it fits in one chunk, and otherwise holds it for
    /// `next` to send in chunks.
    fn pass(&mut self, bytes: Bytes) -> Option<Bytes> {
        if let Some(pool) = self.pool.take() {
            tokio::spawn(watch(Arc::downgrade(&self.shared), pool));
        }
        let mut unsent = lock(&self.shared);
        if bytes.len() <= CHUNK_BYTES {
            unsent.read_bytes += bytes.len();
            return Some(bytes);
        }
        unsent.bytes = bytes;
        None
    }
}

/// The watchdog: drops a response whose client reads too slowly.
async fn watch(unsent: Weak<Mutex<Unsent>>, pool: Arc<Pool>) {
    let mut read_bytes = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(unsent) = unsent.upgrade() else { return };
        let mut unsent = lock(&unsent);
        let left = unsent.left();
        if left > 0 && unsent.read_bytes - read_bytes < READ_BYTES_MIN {
            tracing::info!(left, "dropping a large response because its client reads too slowly");
            pool.count_timeout();
            unsent.throw_away();
            return;
        }
        read_bytes = unsent.read_bytes;
    }
}

/// The client did not read the response in time, or has no memory share left for it. Its stream is reset.
#[derive(Debug)]
struct NotRead;

impl fmt::Display for NotRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the client did not read the response")
    }
}

impl Error for NotRead {}

/// A response body with chunking and memory accounting.
pub(crate) struct Sent<B> {
    body: B,
    large: Option<LargeResponse>,
    /// The account that is charged for the memory of the response's frames; `None` if `pontoon_kv` charges
    /// for it.
    account: Option<Arc<Account>>,
    is_first: bool,
    /// Whether even a small response is charged to the response memory pool. That is needed for errors and
    /// JSON responses: the limit on concurrent requests does not count them, and one HTTP/2 connection can
    /// leave thousands of them unread.
    may_lack_slot: bool,
    /// The memory charge of the request message. It is kept until the response ends, because a streaming
    /// response may hold that message until then.
    _request: Option<Charge>,
}

impl<B> Sent<B> {
    fn charge_frame(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, NotRead> {
        let bytes = match frame.into_data() {
            Ok(bytes) => bytes,
            Err(trailers) => return Ok(trailers),
        };
        // Frames up to this size are not charged to the memory pool. The allowance is larger after the first
        // frame, so that a forwarded stream is not reset for lack of memory for a single HTTP/2 frame.
        let uncharged_bytes = match std::mem::take(&mut self.is_first) {
            true if self.may_lack_slot => 0,
            true => SMALL_BYTES,
            false => CHUNK_BYTES,
        };
        match &self.account {
            Some(account) if bytes.len() > uncharged_bytes => {
                charge(account, bytes).map(Frame::data).ok_or(NotRead)
            }
            _ => Ok(Frame::data(bytes)),
        }
    }
}

impl<B: Default> Default for Sent<B> {
    fn default() -> Self {
        Self {
            body: B::default(),
            large: None,
            account: None,
            is_first: true,
            may_lack_slot: false,
            _request: None,
        }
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
        loop {
            if let Some(chunk) = this.large.as_mut().and_then(LargeResponse::next) {
                return Poll::Ready(Some(chunk.map(Frame::data).map_err(Into::into)));
            }
            let frame = match std::task::ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(None),
            };
            let Some(large) = &mut this.large else {
                return Poll::Ready(Some(this.charge_frame(frame).map_err(Into::into)));
            };
            match frame.into_data() {
                Ok(bytes) => {
                    if let Some(chunk) = large.pass(bytes) {
                        return Poll::Ready(Some(Ok(Frame::data(chunk))));
                    }
                }
                Err(other) => return Poll::Ready(Some(Ok(other))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_sent = self.large.as_ref().is_none_or(|large| {
            let unsent = lock(&large.shared);
            unsent.bytes.is_empty() && !unsent.is_dropped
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
        response.extensions_mut().insert(ResponseCharge::new(charge));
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
    async fn a_large_response_is_chunked_and_charged_until_the_last_chunk() {
        let (mut body, charge) = large(3 * CHUNK_BYTES + 1).await;
        let mut chunks = Vec::new();
        while let Some(chunk) = next(&mut body).await {
            assert!(charge.upgrade().is_some());
            chunks.push(chunk.expect("no error"));
        }
        assert_eq!(chunks, [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES, 1]);
        drop(body);
        assert!(charge.upgrade().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_dropped() {
        let (mut body, charge) = large(4 << 20).await;
        next(&mut body).await.expect("a piece").expect("no error");
        tokio::time::sleep(CHECK_INTERVAL - Duration::from_secs(1)).await;
        assert!(charge.upgrade().is_some(), "it has still time");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(charge.upgrade().is_none(), "the memory is free, whatever the connection does");
        assert!(next(&mut body).await.expect("an end").is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_but_steady_reader_gets_the_whole_response() {
        let (mut body, _charge) = large(4 << 20).await;
        let mut bytes = 0;
        while let Some(chunk) = next(&mut body).await {
            bytes += chunk.expect("no error");
            tokio::time::sleep(CHECK_INTERVAL / 20).await;
        }
        assert_eq!(bytes, 4 << 20);
    }
}
