//! The server's frames. Headers are written at once. Data waits for the send window and for buffer space; streams are
//! served round-robin, one frame each.

use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use http::{HeaderMap, StatusCode};

use super::{Session, Stream};
use crate::frame::{self, Code, END_STREAM, Fault, NUMBER_MAX, PAYLOAD_BYTES_MAX};
use crate::head::is_connection_specific;
use crate::hpack::CommonField;

/// Response data is put into DATA frames until the output buffer has this size.
pub(super) const BATCH_BYTES: usize = 128 << 10;
/// The server stops reading from the client while the output buffer has this size, because each client frame
/// could add a response to it.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The connection waits for other tasks' frames only while its output is below this size, which is one TLS record.
const LINGER_BYTES_MAX: usize = 16 << 10;

impl Session {
    /// Returns whether the pending output is small, and open streams may add to it.
    pub(crate) fn expects_more_output(&self) -> bool {
        (1..LINGER_BYTES_MAX).contains(&self.out.len()) && !self.streams.is_empty()
    }

    /// Marks a stream's response as one that must [keep pace](crate::KeepPace).
    pub(crate) fn keep_pace(&mut self, id: u32) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.keeps_pace = true;
        }
    }

    pub(crate) fn is_output_full(&self) -> bool {
        self.out.len() >= OUTPUT_BYTES_MAX
    }

    /// Takes the pending output by swapping it with the buffer `empty`. Returns whether most of its data must
    /// [keep pace](crate::KeepPace).
    pub(crate) fn take_out(&mut self, empty: &mut Vec<u8>) -> bool {
        let keeps_pace = 2 * std::mem::take(&mut self.paced_bytes) > self.out.len();
        std::mem::swap(&mut self.out, empty);
        self.writing_bytes = empty.len();
        self.shrink_charge();
        self.fill();
        keeps_pace
    }

    pub(crate) fn send_head(&mut self, id: u32, status: StatusCode, headers: &HeaderMap, is_all: bool) {
        let is_all = is_all || self.streams.get(&id).is_some_and(|stream| stream.is_head);
        self.send_fields(id, Some(status), headers, is_all);
    }

    /// Ends the response on stream `id`, with trailers if given. All its earlier data must be in frames
    /// already.
    pub(crate) fn send_end(&mut self, id: u32, trailers: Option<&HeaderMap>) {
        if let Some(trailers) = trailers {
            self.send_fields(id, None, trailers, true);
        } else if self.streams.contains_key(&id) {
            frame::put(&mut self.out, frame::DATA, END_STREAM, id, &[]);
            self.answered(id);
        }
    }

    fn send_fields(&mut self, id: u32, status: Option<StatusCode>, fields: &HeaderMap, is_last: bool) {
        if !self.streams.contains_key(&id) {
            return;
        }
        self.pings.answered = true;
        frame::put_headers(&mut self.out, if is_last { END_STREAM } else { 0 }, id, |out| {
            self.encoder.begin(out, status);
            for (name, value) in fields.iter().filter(|(name, _)| !is_connection_specific(name.as_ref())) {
                self.encoder.field(out, name.as_ref(), value.as_bytes());
            }
        });
        if is_last {
            self.answered(id);
        }
    }

    /// Sends the complete response to a successful gRPC call, if the windows and the buffer allow that now.
    pub(crate) fn send_success(&mut self, id: u32, message: &[u8]) -> bool {
        let Some(stream) = self.streams.get(&id) else { return true };
        let credit = self.credit.min(self.initial_window + stream.credit).min(PAYLOAD_BYTES_MAX as i64);
        if stream.is_head || message.len() as i64 > credit || self.out.len() >= BATCH_BYTES {
            return false;
        }
        self.credit -= message.len() as i64;
        self.pings.answered = true;
        frame::put_headers(&mut self.out, 0, id, |out| {
            self.encoder.begin(out, Some(StatusCode::OK));
            self.encoder.usual(out, CommonField::Grpc);
        });
        frame::put(&mut self.out, frame::DATA, 0, id, message);
        frame::put_headers(&mut self.out, END_STREAM, id, |out| {
            self.encoder.usual(out, CommonField::Success);
        });
        self.answered(id);
        true
    }

    fn answered(&mut self, id: u32) {
        if self.remove(id).is_some_and(|stream| !stream.has_come_whole) {
            // The response is complete before the request. RST_STREAM with NO_ERROR tells the client to stop
            // sending (RFC 9113, section 8.1).
            self.send_reset(id, Code::NoError);
        }
    }

    /// Queues body data for the response on stream `id`. All its earlier data must be in frames already.
    pub(crate) fn send_data(&mut self, id: u32, data: Bytes) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.pending = data;
            self.ready.extend(stream.mark_queued().then_some(id));
            self.fill();
        }
    }

    /// Waits until a response has no pending data. Returns `false` if the request has ended.
    pub(crate) fn poll_sent(&mut self, id: u32, cx: &Context<'_>) -> Poll<bool> {
        match self.streams.get_mut(&id) {
            Some(stream) if !stream.pending.is_empty() => {
                stream.writer = Some(cx.waker().clone());
                Poll::Pending
            }
            stream => Poll::Ready(stream.is_some()),
        }
    }

    /// Handles WINDOW_UPDATE for a stream or the connection.
    pub(super) fn take_credit(&mut self, id: u32, bytes: u32) -> Result<(), Fault> {
        let judge = |window: i64| match bytes {
            0 => Err(Fault(Code::Protocol, "a window grows by nothing")),
            _ if window > NUMBER_MAX.into() => Err(Fault(Code::FlowControl, "a window is too large")),
            _ => Ok(()),
        };
        if id == 0 {
            self.credit += i64::from(bytes);
            return judge(self.credit);
        }
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.credit += i64::from(bytes);
            match judge(self.initial_window + stream.credit) {
                Ok(()) => self.ready.extend(stream.mark_queued().then_some(id)),
                Err(Fault(code, _)) => self.reset(id, code),
            }
        }
        Ok(())
    }

    /// Queues all streams with unsent response data again, after the client has raised the initial window
    /// size.
    ///
    /// # Errors
    /// The window of a stream now exceeds the maximum (RFC 9113, section 6.9.2).
    pub(super) fn queue_all(&mut self) -> Result<(), Fault> {
        if self.streams.values().any(|stream| self.initial_window + stream.credit > NUMBER_MAX.into()) {
            return Err(Fault(Code::FlowControl, "a window is too large"));
        }
        self.ready
            .extend(self.streams.iter_mut().filter_map(|(id, stream)| stream.mark_queued().then_some(*id)));
        Ok(())
    }

    /// Puts unsent response data into DATA frames, as far as the send windows and the output buffer allow.
    pub(super) fn fill(&mut self) {
        while self.out.len() < BATCH_BYTES && self.credit > 0 {
            let Some(id) = self.ready.pop_front() else { return };
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_queued = false;
            let Ok(credit @ 1..) = usize::try_from(self.credit.min(self.initial_window + stream.credit))
            else {
                continue;
            };
            if stream.pending.len() > PAYLOAD_BYTES_MAX {
                // Several frames follow. Reserve the full output buffer once, or it would be reallocated
                // several times.
                self.out.reserve(BATCH_BYTES + 2 * PAYLOAD_BYTES_MAX - self.out.len());
            }
            let bytes = stream.pending.len().min(credit).min(PAYLOAD_BYTES_MAX);
            frame::put(&mut self.out, frame::DATA, 0, id, &stream.pending[..bytes]);
            stream.pending.advance(bytes);
            self.paced_bytes += if stream.keeps_pace { bytes } else { 0 };
            stream.credit -= bytes as i64;
            self.credit -= bytes as i64;
            self.pings.answered = true;
            if stream.mark_queued() {
                self.ready.push_back(id);
            } else {
                // Drop the empty slice, because it would keep its whole buffer allocated.
                stream.pending = Bytes::new();
                if let Some(writer) = stream.writer.take() {
                    writer.wake();
                }
            }
        }
    }
}

impl Stream {
    /// Marks a stream with unsent response data as queued for sending. Returns whether the caller must add it
    /// to the send queue.
    fn mark_queued(&mut self) -> bool {
        !self.pending.is_empty() && !std::mem::replace(&mut self.is_queued, true)
    }
}
