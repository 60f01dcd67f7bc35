//! The state of one connection, without I/O. `session/receiving.rs` handles the client's frames, and `session/sending.rs`
//! produces the server's.

mod memory;
mod receiving;
mod sending;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::task::Waker;

use bytes::Bytes;
use futures_util::future::AbortHandle;
use http::{HeaderName, HeaderValue};

use crate::budget::Budget;
use crate::frame::{self, Code, Fault, INITIAL_WINDOW_BYTES, NUMBER_MAX, PREFACE};
use crate::hpack::{Decoder, Encoder};
use crate::pings::PingPolicy;
use crate::rules::Rules;

/// The receive window of a stream. A request with etcd's largest value, 1.5 MiB, fits without waiting for a
/// WINDOW_UPDATE.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The receive window of the connection. It is replenished on receipt, so it limits the bytes in flight, not
/// the bytes that are buffered.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The limit on the decoded size of a request's headers: the names and values, plus 32 bytes per field.
const FIELDS_BYTES_MAX: usize = 16 << 10;

/// The payload of the ping that follows the first GOAWAY of a graceful shutdown. Once the client acknowledges
/// it, the client starts no new request.
const SHUTDOWN_PING: [u8; 8] = *b"farewell";
/// The payload of the ping that follows that acknowledgement. Clients such as the `h2` crate acknowledge a ping ahead of
/// the requests that they have already queued, so those requests need one more round trip to arrive.
const LAST_PING: [u8; 8] = *b"last one";

/// The flow-control window for receiving data on a stream or on the connection.
#[derive(Debug)]
struct Window {
    left: usize,
    /// Bytes that were consumed but not yet returned to the client in a WINDOW_UPDATE.
    freed: usize,
}

impl Window {
    fn new(bytes: u32) -> Self {
        Self { left: bytes as usize, freed: 0 }
    }

    /// Takes `bytes` from the window. Returns `false` if they exceed it.
    fn take(&mut self, bytes: usize) -> bool {
        self.left.checked_sub(bytes).map(|left| self.left = left).is_some()
    }

    /// Records that `bytes` of received data were consumed. Sends a WINDOW_UPDATE only once the consumed bytes
    /// are at least as many as the remaining window, so that each update at least doubles that window.
    fn free(&mut self, bytes: usize, stream: u32, out: &mut Vec<u8>) {
        self.freed += bytes;
        if self.freed >= self.left.max(1) {
            frame::put(out, frame::WINDOW_UPDATE, 0, stream, &(self.freed as u32).to_be_bytes());
            self.left += std::mem::take(&mut self.freed);
        }
    }
}

/// A request whose response is not complete.
#[derive(Debug)]
struct Stream {
    /// The unread bytes of the request body. One buffer, however small the frames are.
    unread: Vec<u8>,
    window: Window,
    has_come_whole: bool,
    /// Whether the method is HEAD, whose response ends with its headers.
    is_head: bool,
    /// The body bytes that are still expected according to `content-length`.
    expected_bytes: Option<u64>,
    /// Whether the handler still holds the request body. If not, further data is discarded.
    is_read: bool,
    reader: Option<Waker>,
    /// Response body bytes that have not been put into DATA frames yet.
    pending: Bytes,
    /// The stream's send window minus [`Session::initial_window`]. Storing the difference means that a change
    /// of that setting need not update each stream.
    credit: i64,
    /// Whether the stream is queued in [`Session::ready`].
    is_queued: bool,
    /// See [`KeepPace`](crate::KeepPace).
    keeps_pace: bool,
    writer: Option<Waker>,
    /// Aborts the handler's future.
    work: Option<AbortHandle>,
}

/// Requests that the handler has not seen yet.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    pub(crate) requests: Vec<Arrival>,
    pub(crate) fields: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) stream: u32,
    /// The position of the request's header fields in [`Arrivals::fields`]. They exclude the next two.
    pub(crate) fields: Range<usize>,
    pub(crate) timeout: Option<HeaderValue>,
    pub(crate) own_headers: Vec<(HeaderName, HeaderValue)>,
}

/// A header block that awaits CONTINUATION frames.
#[derive(Debug)]
struct Block {
    stream: u32,
    ends_stream: bool,
    bytes: Vec<u8>,
    frames: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The first GOAWAY was sent. Requests in flight are still accepted.
    Draining,
    /// The connection is closing, and accepts no more requests.
    Closing,
}

#[derive(Debug)]
pub(crate) struct Session {
    rules: Rules,
    phase: Phase,
    /// The part of the client's HTTP/2 connection preface that has not been received yet.
    preface: &'static [u8],
    /// Whether the SETTINGS frame that completes the client's preface has been received.
    has_settings: bool,
    /// The received part of an incomplete frame.
    partial: Vec<u8>,
    block: Option<Block>,
    decoder: Decoder,
    /// The highest stream id that the client has opened.
    last_stream: u32,
    /// The highest stream that the server has reset. The client may still have frames in flight for closed streams up to this one.
    last_reset: u32,
    streams: BTreeMap<u32, Box<Stream>>,
    window: Window,
    /// The sum of [`Stream::unread`] over all streams.
    unread_bytes: usize,
    /// The size of the output that the connection's task has taken and is writing to the socket.
    writing_bytes: usize,
    budget: Box<dyn Budget>,
    /// The number of buffered bytes that the memory budget last accepted.
    charged_bytes: usize,
    pings: PingPolicy,
    pub(crate) arrivals: Arrivals,
    /// The headers that an [`Arrival`] has apart from its other header fields.
    pub(crate) own_header_names: &'static [HeaderName],
    /// Encoded frames that wait to be written to the client.
    out: Vec<u8>,
    /// The bytes of `out` that are data of streams with [`Stream::keeps_pace`].
    paced_bytes: usize,
    encoder: Encoder,
    /// The send window of the connection. The next field is the initial send window of a stream.
    credit: i64,
    initial_window: i64,
    /// Streams with pending data, served round-robin.
    ready: VecDeque<u32>,
    /// The waker of the connection's task, while it has nothing to send.
    pub(crate) sender: Option<Waker>,
}

impl Session {
    pub(crate) fn new(rules: Rules, budget: Box<dyn Budget>) -> Self {
        let settings = [
            (frame::MAX_CONCURRENT_STREAMS, rules.streams_max),
            (frame::INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (frame::MAX_HEADER_LIST_SIZE, FIELDS_BYTES_MAX as u32),
        ];
        let settings = settings.map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat());
        let mut out = Vec::new();
        frame::put(&mut out, frame::SETTINGS, 0, 0, &settings.concat());
        let mut window = Window::new(INITIAL_WINDOW_BYTES);
        window.free((CONNECTION_WINDOW_BYTES - INITIAL_WINDOW_BYTES) as usize, 0, &mut out);
        Self {
            rules,
            phase: Phase::Open,
            preface: PREFACE,
            has_settings: false,
            partial: Vec::new(),
            block: None,
            decoder: Decoder::default(),
            last_stream: 0,
            last_reset: 0,
            streams: BTreeMap::new(),
            window,
            unread_bytes: 0,
            writing_bytes: 0,
            budget,
            charged_bytes: 0,
            pings: PingPolicy::default(),
            own_header_names: &[],
            arrivals: Arrivals::default(),
            out,
            paced_bytes: 0,
            encoder: Encoder::default(),
            credit: INITIAL_WINDOW_BYTES.into(),
            initial_window: INITIAL_WINDOW_BYTES.into(),
            ready: VecDeque::new(),
            sender: None,
        }
    }

    /// Begins a graceful shutdown. Open requests and those in flight are still served.
    pub(crate) fn stop(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Draining;
            self.go_away(NUMBER_MAX, Fault(Code::NoError, ""));
            self.ping(SHUTDOWN_PING);
        }
    }

    pub(crate) fn ping(&mut self, payload: [u8; 8]) {
        frame::put(&mut self.out, frame::PING, 0, 0, &payload);
    }

    /// Returns whether the connection is closing and has no open requests, so that only flushing its output
    /// remains.
    pub(crate) fn is_over(&self) -> bool {
        self.phase == Phase::Closing && self.streams.is_empty()
    }

    fn go_away(&mut self, last_stream: u32, Fault(code, words): Fault) {
        let payload = [&last_stream.to_be_bytes(), &(code as u32).to_be_bytes(), words.as_bytes()].concat();
        frame::put(&mut self.out, frame::GOAWAY, 0, 0, &payload);
    }

    /// Aborts all open requests of the connection, and accepts no new ones.
    pub(crate) fn close(&mut self) {
        self.phase = Phase::Closing;
        while let Some((&id, _)) = self.streams.first_key_value() {
            self.abort(id);
        }
    }

    /// Aborts a request, if it is still open, and sends RST_STREAM.
    pub(crate) fn reset(&mut self, id: u32, code: Code) {
        if self.abort(id) {
            self.send_reset(id, code);
        }
    }

    fn send_reset(&mut self, id: u32, code: Code) {
        self.last_reset = self.last_reset.max(id);
        frame::put(&mut self.out, frame::RST_STREAM, 0, id, &(code as u32).to_be_bytes());
    }

    /// Removes a request and aborts its handler. Returns whether it was open.
    fn abort(&mut self, id: u32) -> bool {
        self.remove(id).map(|stream| stream.work.inspect(AbortHandle::abort)).is_some()
    }

    fn remove(&mut self, id: u32) -> Option<Box<Stream>> {
        let mut stream = self.streams.remove(&id)?;
        self.release_unread(stream.unread.len());
        [stream.reader.take(), stream.writer.take()].into_iter().flatten().for_each(Waker::wake);
        // Remove closed streams from the queue of streams with data to send. Otherwise a client that grants
        // no send window and resets the waiting streams would grow that queue without bound.
        if self.ready.len() > 2 * self.streams.len() + 64 {
            self.ready.retain(|id| self.streams.contains_key(id));
        }
        Some(stream)
    }

    /// Frees the buffers that are empty.
    pub(crate) fn free_buffers(&mut self) {
        for buffer in [&mut self.out, &mut self.partial] {
            if buffer.is_empty() {
                *buffer = Vec::new();
            }
        }
        if self.streams.is_empty() {
            // An emptied map keeps its root node.
            self.streams = BTreeMap::new();
        }
        if self.arrivals.requests.is_empty() {
            self.arrivals = Arrivals::default();
        }
    }

    /// Wakes the connection's task if there is output.
    pub(crate) fn wake_sender(&mut self) {
        if let Some(sender) = self.sender.take_if(|_| !self.out.is_empty()) {
            sender.wake();
        }
    }
}
