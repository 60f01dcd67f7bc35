//! A handler's view of a stream: the request body, and the sender for the response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http_body::{Body, Frame, SizeHint};

use crate::budget::Budget;
use crate::frame::Code;
use crate::rules::Rules;
use crate::session::Session;

/// A connection's protocol state, which its task shares with the tasks of its requests.
#[derive(Clone, Debug)]
pub(crate) struct Shared(Arc<Mutex<Session>>);

impl Shared {
    pub(crate) fn new(rules: Rules, budget: Box<dyn Budget>) -> Self {
        Self(Arc::new(Mutex::new(Session::new(rules, budget))))
    }

    /// Runs `work` on the connection's protocol state, and wakes the connection's task if there is output to
    /// send.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Session) -> T) -> T {
        let mut session = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let done = work(&mut session);
        session.wake_sender();
        done
    }
}

/// The stream ended before the request body was complete.
#[derive(Debug, thiserror::Error)]
#[error("the stream was reset, or its connection closed")]
pub struct BrokenOff;

/// The body of a request. Unread bytes apply backpressure to this stream only. Dropping the body discards the rest.
#[derive(Debug)]
pub struct Incoming(Source);

#[derive(Debug)]
enum Source {
    /// The entire unread request body, which has already arrived.
    Whole(Bytes),
    Stream(Shared, u32),
}

impl Incoming {
    pub(crate) fn new(whole: Option<Bytes>, shared: &Shared, id: u32) -> Self {
        Self(whole.map_or_else(|| Source::Stream(shared.clone(), id), Source::Whole))
    }

    /// Takes the complete body, if it has at most 8 KiB, arrived together with its headers, and satisfies `suits`.
    pub fn take_whole(&mut self, suits: impl FnOnce(&[u8]) -> bool) -> Option<Bytes> {
        match &mut self.0 {
            Source::Whole(bytes) => suits(bytes).then(|| std::mem::take(bytes)),
            Source::Stream(..) => None,
        }
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        let (data, is_last) = match &mut self.0 {
            Source::Whole(bytes) => (std::mem::take(bytes), true),
            Source::Stream(shared, id) => {
                ready!(shared.with(|session| session.poll_body(*id, cx))).ok_or(BrokenOff)?
            }
        };
        if is_last {
            self.0 = Source::Whole(Bytes::new());
        }
        Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.0, Source::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Source::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Source::Stream(..) => SizeHint::default(),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Source::Stream(shared, id) = &self.0 {
            shared.with(|session| session.discard_body(*id));
        }
    }
}

/// A response extension: the body follows a live source, and falls ever further behind it unless it is sent as fast as it arrives.
/// Its connection gets longer turns on the runtime than one that sends a finite response.
#[derive(Clone, Copy, Debug)]
pub struct KeepPace;

/// The sender for one request's response. If it is dropped before the response ends, the stream is reset with
/// INTERNAL_ERROR.
#[derive(Debug)]
pub struct Answer {
    shared: Shared,
    id: u32,
    is_sent: bool,
}

impl Answer {
    pub(crate) fn new(shared: &Shared, id: u32) -> Self {
        Self { shared: shared.clone(), id, is_sent: false }
    }

    /// Sends a successful unary gRPC response. `message` includes the gRPC prefix.
    ///
    /// # Errors
    /// The message would have to wait, or needs more than one frame. Nothing was sent; use [`Answer::send`] instead.
    pub fn succeed(mut self, message: &[u8]) -> Result<(), Self> {
        self.is_sent = self.shared.with(|session| session.send_success(self.id, message));
        if self.is_sent { Ok(()) } else { Err(self) }
    }

    /// Sends any response. The body is polled for its next chunk once the previous one is framed.
    pub async fn send<B: Body<Data = Bytes>>(self, response: Response<B>) {
        let (shared, id) = (&self.shared, self.id);
        let mut body = pin!({
            // Drop the response headers once they are sent, because a streaming response may last for days.
            let (head, body) = response.into_parts();
            shared.with(|session| {
                if head.extensions.get::<KeepPace>().is_some() {
                    session.keep_pace(id);
                }
                session.send_head(id, head.status, &head.headers, body.is_end_stream());
            });
            body
        });
        while poll_fn(|cx| shared.with(|session| session.poll_sent(id, cx))).await {
            let frame = match poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
                Some(Ok(frame)) => frame.into_data().map_err(|other| other.into_trailers().ok()),
                Some(Err(_)) => return,
                None => Err(None),
            };
            shared.with(|session| match frame {
                Ok(data) => session.send_data(id, data),
                Err(trailers) => session.send_end(id, trailers.as_ref()),
            });
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if !self.is_sent {
            self.shared.with(|session| session.reset(self.id, Code::Internal));
        }
    }
}
