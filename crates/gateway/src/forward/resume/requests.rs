//! Lends the client's request stream to one attempt after another.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::framing::Framer;
use super::progress::Progress;
use super::replay::Replay;

struct State {
    /// The client's requests. The body is kept after its end, because it holds their memory charge.
    body: Body,
    has_ended: bool,
    has_failed: bool,
    framer: Framer,
    progress: Box<dyn Progress>,
    /// The number of the attempt that may read.
    attempt: u64,
    /// That attempt's reader, while it waits.
    reader: Option<Waker>,
    is_full: bool,
    has_sent: bool,
}

/// The requests and the progress of one call.
#[derive(Clone)]
pub(super) struct Requests(Arc<Mutex<State>>);

impl Requests {
    /// `body` must limit the size of a message.
    pub(super) fn new(body: Body, progress: Box<dyn Progress>) -> Self {
        Self(Arc::new(Mutex::new(State {
            body,
            has_ended: false,
            has_failed: false,
            framer: Framer::default(),
            progress,
            attempt: 0,
            reader: None,
            is_full: false,
            has_sent: false,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `is_within_message` says that the client has a part of a message.
    pub(super) fn can_resume(&self, is_within_message: bool) -> bool {
        let state = self.lock();
        !state.has_failed
            && state.progress.can_resume()
            && (!is_within_message || state.progress.replay().is_some())
    }

    pub(super) fn replay(&self) -> Option<Box<Replay>> {
        self.lock().progress.replay()
    }

    /// Ends the requests of the current attempt.
    pub(super) fn end_attempt(&self) {
        let mut state = self.lock();
        state.attempt += 1;
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// Returns the request body of the next attempt, and the position from which it continues.
    pub(super) fn begin_attempt(&self) -> (Body, Option<i64>) {
        let mut state = self.lock();
        let resumption = state.progress.resume();
        state.framer.output = resumption.requests;
        let position = resumption.position.filter(|_| state.has_sent);
        (Body::new(Attempt { requests: self.clone(), number: state.attempt }), position)
    }

    /// Adds a chunk of the response to `framer`. Returns `false` if it shows that the attempt has failed.
    pub(super) fn respond(&self, framer: &mut Framer, chunk: Bytes, held_bytes_max: usize) -> bool {
        let mut state = self.lock();
        let is_sound = state.progress.respond(framer, chunk, held_bytes_max);
        if state.is_full
            && let Some(reader) = state.reader.take()
        {
            reader.wake();
        }
        is_sound
    }
}

/// The request body of one attempt.
struct Attempt {
    requests: Requests,
    number: u64,
}

impl State {
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(chunk) = self.framer.output.pop_front() {
                self.has_sent = true;
                return Poll::Ready(Some(Ok(chunk)));
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            self.is_full = self.progress.is_full();
            if self.is_full {
                return Poll::Pending;
            }
            match ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), cx)) {
                Some(Ok(frame)) => {
                    let Ok(chunk) = frame.into_data() else { continue };
                    self.framer.push(chunk, usize::MAX, |message| self.progress.request(message));
                }
                Some(Err(status)) => {
                    (self.has_ended, self.has_failed) = (true, true);
                    return Poll::Ready(Some(Err(status)));
                }
                None => {
                    // The service reports a truncated message.
                    let truncated = self.framer.take_held();
                    (self.has_ended, self.has_failed) = (true, !truncated.is_empty());
                    self.framer.output.extend(self.has_failed.then_some(truncated));
                }
            }
        }
    }
}

impl http_body::Body for Attempt {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.requests.lock();
        if state.attempt != self.number {
            return Poll::Ready(None);
        }
        let polled = state.poll_chunk(cx);
        if polled.is_pending() {
            state.reader = Some(cx.waker().clone());
        }
        polled.map_ok(Frame::data)
    }
}
