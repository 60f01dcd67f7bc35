//! The state of a client's connection, without I/O.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Frame as BodyFrame;

use super::window::{Allowance, NARROW_WINDOW_BYTES, Window};
use crate::frame::{
    self, ACK, Code, END_HEADERS, END_STREAM, Fault, Frame, INITIAL_WINDOW_BYTES, NUMBER_MAX,
    PAYLOAD_BYTES_MAX, PREFACE,
};
use crate::head::TIMEOUT;
use crate::hpack::{Decoder, put_literal};

/// Received data is buffered in chunks of up to this size. The frames that arrive before the next read share a chunk.
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// A request of more than one frame waits while the output has this size, so that it delays small requests only briefly.
const OUTPUT_BYTES_MAX: usize = 128 << 10;
/// The limit on an encoded header block.
const BLOCK_BYTES_MAX: usize = 256 << 10;

/// The reason why a call has no complete response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct CallError {
    pub(super) reason: Arc<str>,
    /// Whether it is certain that the server has not processed the request.
    pub is_unprocessed: bool,
    /// Whether the call was cancelled because its unread response exceeded its [`Allowance`].
    pub is_over_allowance: bool,
}

impl CallError {
    pub(super) fn new(reason: impl Into<Arc<str>>) -> Self {
        Self { reason: reason.into(), is_unprocessed: false, is_over_allowance: false }
    }

    fn unprocessed(reason: impl Into<Arc<str>>) -> Self {
        Self { is_unprocessed: true, ..Self::new(reason) }
    }
}

/// A connection's state, which its task shares with its calls.
#[derive(Clone, Debug, Default)]
pub(super) struct Shared(Arc<Mutex<State>>);

impl Shared {
    /// Runs `work` on the state, and wakes the connection's task if it has something to do.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let done = work(&mut state);
        if (!state.out.is_empty() || state.is_over())
            && let Some(task) = state.task.take()
        {
            task.wake();
        }
        done
    }
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Dialling,
    Open,
    /// The connection accepts no new calls, for this reason.
    Closing(Arc<str>),
}

/// A decoded header block. The fields of every successful gRPC response need no map.
#[derive(Debug, Default)]
struct Fields {
    status: StatusCode,
    is_grpc: bool,
    is_success: bool,
    others: Option<Box<HeaderMap>>,
}

impl Fields {
    /// Adds a field. Returns `None` if it is malformed.
    fn add(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        match (name, value) {
            (b":status", _) => self.status = StatusCode::from_bytes(value).ok()?,
            (b"content-type", b"application/grpc") => self.is_grpc = true,
            (b"grpc-status", b"0") => self.is_success = true,
            _ => {
                let (name, value) =
                    (HeaderName::from_lowercase(name).ok()?, HeaderValue::from_bytes(value).ok()?);
                self.others.get_or_insert_default().try_append(name, value).ok()?;
            }
        }
        Some(())
    }

    fn into_map(self) -> HeaderMap {
        let mut map = self.others.map(|others| *others).unwrap_or_default();
        if self.is_grpc {
            map.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        }
        if self.is_success {
            map.insert(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
        }
        map
    }
}

/// A call whose response was not read to its end.
#[derive(Debug, Default)]
struct Stream {
    head: Option<Fields>,
    has_head: bool,
    chunks: VecDeque<Vec<u8>>,
    /// The end of the response: its trailers, if it has any, or the reason why it is incomplete.
    end: Option<Result<Option<Fields>, CallError>>,
    window: Window,
    /// The stream's send window minus [`State::initial_window`].
    credit: i64,
    is_request_complete: bool,
    is_reset: bool,
    /// Whether the stream is in [`State::blocked`].
    is_blocked: bool,
    caller: Option<Waker>,
}

impl Stream {
    fn wake(&mut self) {
        if let Some(caller) = self.caller.take() {
            caller.wake();
        }
    }

    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        if !self.caller.as_ref().is_some_and(|caller| caller.will_wake(cx.waker())) {
            self.caller = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Discards the response if its allowance does not cover it. `id` is the stream's, and `out` the connection's output.
    fn charge(&mut self, id: u32, out: &mut Vec<u8>) {
        if self.window.charge() {
            return;
        }
        if self.is_open() {
            put_cancel(out, id);
        }
        let error = CallError { is_over_allowance: true, ..CallError::new("the response is not read") };
        (self.chunks, self.window) = Default::default();
        (self.end, self.is_reset) = (Some(Err(error)), true);
    }

    fn is_open(&self) -> bool {
        !(self.is_reset || (self.is_request_complete && self.end.is_some()))
    }

    /// Records that the server has closed the stream. A complete response stays readable.
    fn fail(&mut self, error: &CallError) {
        self.is_reset = true;
        self.end.get_or_insert_with(|| Err(error.clone()));
        self.wake();
    }
}

fn put_cancel(out: &mut Vec<u8>, id: u32) {
    frame::put(out, frame::RST_STREAM, 0, id, &(Code::Cancel as u32).to_be_bytes());
}

#[derive(Debug)]
pub(super) struct State {
    phase: Phase,
    /// The calls that wait for the connection to be established.
    dialling: Vec<Waker>,
    next_stream: u32,
    streams: BTreeMap<u32, Stream>,
    /// The streams that wait for the connection's window, or for space in the output.
    blocked: Vec<u32>,
    /// The send window of the connection, and the initial one of a stream.
    credit: i64,
    initial_window: i64,
    /// The received bytes that were not returned to the connection's window yet.
    received_bytes: u32,
    /// The received part of an incomplete frame.
    partial: Vec<u8>,
    /// A header block that awaits CONTINUATION frames: its stream, whether it ends that stream, and its bytes.
    block: Option<(u32, bool, Vec<u8>)>,
    decoder: Decoder,
    out: Vec<u8>,
    /// The waker of the connection's task, while it has nothing to send.
    pub(super) task: Option<Waker>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            phase: Phase::Dialling,
            dialling: Vec::new(),
            next_stream: 1,
            streams: BTreeMap::new(),
            blocked: Vec::new(),
            credit: INITIAL_WINDOW_BYTES.into(),
            initial_window: INITIAL_WINDOW_BYTES.into(),
            received_bytes: 0,
            partial: Vec::new(),
            block: None,
            decoder: Decoder::default(),
            out: Vec::new(),
            task: None,
        }
    }
}

/// The connection's life.
impl State {
    pub(super) fn establish(&mut self) {
        self.out.extend_from_slice(PREFACE);
        let settings = [(frame::ENABLE_PUSH, 0), (frame::INITIAL_WINDOW_SIZE, NARROW_WINDOW_BYTES as u32)];
        let settings = settings.map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat());
        frame::put(&mut self.out, frame::SETTINGS, 0, 0, &settings.concat());
        frame::put(
            &mut self.out,
            frame::WINDOW_UPDATE,
            0,
            0,
            &(NUMBER_MAX - INITIAL_WINDOW_BYTES).to_be_bytes(),
        );
        if matches!(self.phase, Phase::Dialling) {
            self.phase = Phase::Open;
        }
        std::mem::take(&mut self.dialling).into_iter().for_each(Waker::wake);
    }

    pub(super) fn poll_established(&mut self, cx: &Context<'_>) -> Poll<Result<(), CallError>> {
        match &self.phase {
            Phase::Dialling => {
                // A task that is polled often must not grow the list.
                if !self.dialling.iter().rev().take(8).any(|known| known.will_wake(cx.waker())) {
                    self.dialling.push(cx.waker().clone());
                }
                Poll::Pending
            }
            Phase::Open => Poll::Ready(Ok(())),
            Phase::Closing(reason) => Poll::Ready(Err(CallError::unprocessed(Arc::clone(reason)))),
        }
    }

    pub(super) fn is_usable(&self) -> bool {
        !matches!(self.phase, Phase::Closing(_))
    }

    /// Accepts no more calls.
    pub(super) fn retire(&mut self) {
        if self.is_usable() {
            self.phase = Phase::Closing("the connection is closing".into());
        }
    }

    pub(super) fn is_over(&self) -> bool {
        !self.is_usable() && self.streams.is_empty()
    }

    /// Returns whether several calls are in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.streams.len() > 1
    }

    /// Fails all calls, because the connection has ended.
    pub(super) fn close(&mut self, reason: &str) {
        let error = CallError::new(reason);
        self.phase = Phase::Closing(Arc::clone(&error.reason));
        self.streams.values_mut().for_each(|stream| stream.fail(&error));
        std::mem::take(&mut self.dialling).into_iter().for_each(Waker::wake);
        self.out = Vec::new();
    }

    pub(super) fn has_output(&self) -> bool {
        !self.out.is_empty()
    }

    /// Takes the pending output by swapping it with the buffer `empty`.
    pub(super) fn take_out(&mut self, empty: &mut Vec<u8>) {
        std::mem::swap(&mut self.out, empty);
        self.unblock();
    }

    fn unblock(&mut self) {
        for id in self.blocked.drain(..) {
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.is_blocked = false;
                stream.wake();
            }
        }
    }
}

/// The calls' side.
impl State {
    /// Opens a stream, and sends as much of `chunk` as possible. `is_last` says that it ends the request.
    pub(super) fn open(
        &mut self,
        head: &[u8],
        timeout: Option<&HeaderValue>,
        chunk: &mut Bytes,
        is_last: bool,
    ) -> Result<u32, CallError> {
        if let Phase::Closing(reason) = &self.phase {
            return Err(CallError::unprocessed(Arc::clone(reason)));
        }
        let id = self.next_stream;
        self.next_stream += 2;
        if self.next_stream > NUMBER_MAX {
            self.retire();
        }
        frame::put_headers(&mut self.out, 0, id, |out| {
            out.extend_from_slice(head);
            if let Some(timeout) = timeout {
                put_literal(out, TIMEOUT, timeout.as_bytes());
            }
        });
        self.streams.insert(id, Stream::default());
        self.send(id, chunk, is_last);
        Ok(id)
    }

    /// Frames as much of `chunk` as the windows and the output allow. Returns whether that was all of it.
    fn send(&mut self, id: u32, chunk: &mut Bytes, is_last: bool) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return true };
        let is_large = chunk.len() > PAYLOAD_BYTES_MAX;
        while !chunk.is_empty() || (is_last && !stream.is_request_complete) {
            let credit = usize::try_from(self.credit.min(self.initial_window + stream.credit)).unwrap_or(0);
            let bytes = chunk.len().min(credit).min(PAYLOAD_BYTES_MAX);
            if (bytes == 0 && !chunk.is_empty()) || (is_large && self.out.len() >= OUTPUT_BYTES_MAX) {
                return false;
            }
            stream.is_request_complete = is_last && bytes == chunk.len();
            let flags = if stream.is_request_complete { END_STREAM } else { 0 };
            frame::put(&mut self.out, frame::DATA, flags, id, &chunk[..bytes]);
            chunk.advance(bytes);
            stream.credit -= bytes as i64;
            self.credit -= bytes as i64;
        }
        true
    }

    /// Sends all of `chunk`. Returns whether the request goes on, which it does not once the response has ended.
    pub(super) fn poll_send(
        &mut self,
        id: u32,
        chunk: &mut Bytes,
        is_last: bool,
        cx: &Context<'_>,
    ) -> Poll<bool> {
        if self.streams.get(&id).is_none_or(|stream| stream.end.is_some()) {
            return Poll::Ready(false);
        }
        let is_sent = self.send(id, chunk, is_last);
        let Some(stream) = self.streams.get_mut(&id).filter(|_| !is_sent) else {
            return Poll::Ready(!is_last);
        };
        // The stream's own WINDOW_UPDATE wakes a stream that lacks credit.
        if self.initial_window + stream.credit > 0 && !std::mem::replace(&mut stream.is_blocked, true) {
            self.blocked.push(id);
        }
        stream.wait(cx)
    }

    pub(super) fn poll_head(&mut self, id: u32, cx: &Context<'_>) -> Poll<Result<(), CallError>> {
        let stream = self.streams.get_mut(&id).expect("a stream stays until its caller forgets it");
        match &stream.end {
            _ if stream.has_head => Poll::Ready(Ok(())),
            Some(Err(error)) => Poll::Ready(Err(error.clone())),
            Some(Ok(_)) | None => stream.wait(cx),
        }
    }

    pub(super) fn take_success(&mut self, id: u32, bytes_max: usize) -> Option<Bytes> {
        let stream = self.streams.get_mut(&id)?;
        let (Some(head), Some(Ok(Some(trailers)))) = (&stream.head, &stream.end) else { return None };
        let is_plain = head.status == StatusCode::OK && head.others.is_none() && trailers.others.is_none();
        if !is_plain
            || !trailers.is_success
            || stream.chunks.len() != 1
            || stream.window.unread_bytes() > bytes_max
        {
            return None;
        }
        let body = stream.chunks.pop_front();
        self.forget(id);
        body.map(Bytes::from)
    }

    pub(super) fn set_allowance(&mut self, id: u32, allowance: Box<dyn Allowance>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.window.set_allowance(allowance);
            stream.charge(id, &mut self.out);
        }
    }

    /// Returns the response's headers, and whether they are all of it. The stream is then forgotten.
    pub(super) fn take_head(&mut self, id: u32) -> (Response<()>, bool) {
        let mut response = Response::new(());
        let Some(stream) = self.streams.get_mut(&id) else { return (response, true) };
        let head = stream.head.take().unwrap_or_default();
        *response.status_mut() = head.status;
        *response.headers_mut() = head.into_map();
        let is_all = stream.chunks.is_empty() && matches!(stream.end, Some(Ok(None)));
        if is_all {
            self.forget(id);
        }
        (response, is_all)
    }

    /// Returns the next part of a response. The stream is forgotten after anything but data.
    pub(super) fn poll_frame(
        &mut self,
        id: u32,
        cx: &Context<'_>,
    ) -> Poll<Option<Result<BodyFrame<Bytes>, CallError>>> {
        let Some(stream) = self.streams.get_mut(&id) else { return Poll::Ready(None) };
        if let Some(chunk) = stream.chunks.pop_front() {
            stream.window.read(chunk.len());
            if stream.end.is_none()
                && let Some(bytes) = stream.window.refill()
            {
                frame::put(&mut self.out, frame::WINDOW_UPDATE, 0, id, &bytes.to_be_bytes());
            }
            return Poll::Ready(Some(Ok(BodyFrame::data(chunk.into()))));
        }
        let Some(end) = &mut stream.end else { return stream.wait(cx) };
        let end = std::mem::replace(end, Ok(None));
        self.forget(id);
        Poll::Ready(end.map(|trailers| trailers.map(|it| BodyFrame::trailers(it.into_map()))).transpose())
    }

    /// Removes a stream, and resets it unless both sides have closed it.
    pub(super) fn forget(&mut self, id: u32) {
        if self.streams.remove(&id).is_some_and(|stream| stream.is_open()) {
            put_cancel(&mut self.out, id);
        }
    }
}

/// The server's frames.
impl State {
    pub(super) fn receive(&mut self, mut bytes: &[u8]) -> Result<(), Fault> {
        while !self.partial.is_empty() {
            let lacking = frame::length(&self.partial)? - self.partial.len();
            if lacking == 0 {
                let whole = std::mem::take(&mut self.partial);
                self.take_frame(Frame::of(&whole))?;
            } else if let Some(more) = bytes.split_off(..lacking) {
                self.partial.extend_from_slice(more);
            } else {
                self.partial.extend_from_slice(bytes);
                return Ok(());
            }
        }
        while let Some(whole) = bytes.split_off(..frame::length(bytes)?) {
            self.take_frame(Frame::of(whole))?;
        }
        self.partial.extend_from_slice(bytes);
        Ok(())
    }

    fn take_frame(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        if let Some((id, ends_stream, mut block)) = self.block.take() {
            block.extend_from_slice(frame.payload);
            if (frame.kind, frame.stream) != (frame::CONTINUATION, id) || block.len() > BLOCK_BYTES_MAX {
                return Err(Fault(Code::Protocol, "headers are interrupted or too large"));
            }
            if frame.has(END_HEADERS) {
                return self.take_block(id, ends_stream, &block);
            }
            self.block = Some((id, ends_stream, block));
            return Ok(());
        }
        match frame.kind {
            frame::HEADERS => {
                let priority_bytes = if frame.has(frame::HAS_PRIORITY) { 5 } else { 0 };
                let block = frame.without_padding()?.get(priority_bytes..);
                let block = block.ok_or(Fault(Code::FrameSize, "headers are shorter than their priority"))?;
                if frame.has(END_HEADERS) {
                    return self.take_block(frame.stream, frame.has(END_STREAM), block);
                }
                self.block = Some((frame.stream, frame.has(END_STREAM), block.to_vec()));
            }
            frame::DATA => self.take_data(frame)?,
            frame::RST_STREAM => {
                let code = u32::from_be_bytes(frame.exactly()?);
                if let Some(stream) = self.streams.get_mut(&frame.stream) {
                    let error =
                        CallError::new(format!("the server has reset the stream with the code {code}"));
                    stream.fail(&CallError { is_unprocessed: code == Code::RefusedStream as u32, ..error });
                }
            }
            frame::WINDOW_UPDATE => {
                let bytes = i64::from(u32::from_be_bytes(frame.exactly()?) & NUMBER_MAX);
                if frame.stream == 0 {
                    self.credit = self.credit.saturating_add(bytes);
                    self.unblock();
                } else if let Some(stream) = self.streams.get_mut(&frame.stream) {
                    stream.credit = (stream.credit + bytes).min(NUMBER_MAX.into());
                    stream.wake();
                }
            }
            frame::SETTINGS if !frame.has(ACK) => {
                for &[a, b, value @ ..] in frame.payload.as_chunks::<6>().0 {
                    if u16::from_be_bytes([a, b]) == frame::INITIAL_WINDOW_SIZE {
                        self.initial_window = u32::from_be_bytes(value).into();
                        self.streams.values_mut().for_each(Stream::wake);
                    }
                }
                frame::put(&mut self.out, frame::SETTINGS, ACK, 0, &[]);
            }
            frame::PING if !frame.has(ACK) => {
                frame::put(&mut self.out, frame::PING, ACK, 0, &frame.exactly::<8>()?);
            }
            frame::GOAWAY => {
                let last =
                    frame.payload.first_chunk().ok_or(Fault(Code::FrameSize, "GOAWAY is too short"))?;
                let error = CallError::unprocessed("the server is closing the connection");
                self.retire();
                let unseen = self.streams.range_mut((u32::from_be_bytes(*last) & NUMBER_MAX) + 1..);
                unseen.for_each(|(_, stream)| stream.fail(&error));
            }
            frame::PUSH_PROMISE | frame::CONTINUATION => {
                return Err(Fault(Code::Protocol, "a frame is unexpected"));
            }
            _ => {}
        }
        Ok(())
    }

    fn take_block(&mut self, id: u32, ends_stream: bool, block: &[u8]) -> Result<(), Fault> {
        let (mut fields, mut is_valid) = (Fields::default(), true);
        // Decode the block even if its call was cancelled, because it updates HPACK's dynamic table.
        let decoded = self.decoder.decode(block, |name, value| is_valid &= fields.add(name, value).is_some());
        decoded.filter(|()| is_valid).ok_or(Fault(Code::Compression, "headers cannot be decoded"))?;
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.end.is_none()) else {
            return Ok(());
        };
        if !std::mem::replace(&mut stream.has_head, true) {
            (stream.head, stream.end) = (Some(fields), ends_stream.then_some(Ok(None)));
        } else if ends_stream {
            stream.end = Some(Ok(Some(fields)));
        } else {
            return Err(Fault(Code::Protocol, "trailers do not end their stream"));
        }
        stream.wake();
        Ok(())
    }

    fn take_data(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        self.received_bytes += frame.payload.len() as u32;
        if self.received_bytes >= NUMBER_MAX / 2 {
            let bytes = std::mem::take(&mut self.received_bytes);
            frame::put(&mut self.out, frame::WINDOW_UPDATE, 0, 0, &bytes.to_be_bytes());
        }
        let data = frame.without_padding()?;
        let Some(stream) = self.streams.get_mut(&frame.stream).filter(|it| it.end.is_none()) else {
            return Ok(());
        };
        if !stream.has_head || !stream.window.receive(data.len(), frame.payload.len() - data.len()) {
            return Err(Fault(Code::FlowControl, "data precedes its headers, or exceeds its window"));
        }
        match stream.chunks.back_mut().filter(|chunk| chunk.len() + data.len() <= CHUNK_BYTES_MAX) {
            Some(chunk) => chunk.extend_from_slice(data),
            None => stream.chunks.extend((!data.is_empty()).then(|| data.to_vec())),
        }
        stream.end = frame.has(END_STREAM).then_some(Ok(None));
        stream.charge(frame.stream, &mut self.out);
        stream.wake();
        Ok(())
    }
}
