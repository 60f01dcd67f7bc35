//! Handles the client's frames, and buffers the bodies of its requests.

use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::AbortHandle;
use http::{HeaderMap, HeaderValue, StatusCode};

use super::{
    Arrival, Block, FIELDS_BYTES_MAX, LAST_PING, Phase, SHUTDOWN_PING, STREAM_WINDOW_BYTES, Session, Stream,
    Window,
};
use crate::frame::{self, ACK, Code, END_HEADERS, END_STREAM, Fault, Frame, NUMBER_MAX};
use crate::head;
use crate::hpack::FIELD_BYTES;

/// The limit on an encoded header block. Exceeding it ends the connection, whereas a decoded header list over
/// `FIELDS_BYTES_MAX` only gets status 431.
const BLOCK_BYTES_MAX: usize = 4 * FIELDS_BYTES_MAX;
const BLOCK_FRAMES_MAX: usize = 64;

/// A body up to this size that arrives together with its headers is passed to the handler with them.
const SMALL_BYTES: usize = 8 << 10;

const UNDECODABLE: Fault = Fault(Code::Compression, "headers cannot be decoded");

/// Priorities are ignored, but a stream must not depend on itself (RFC 7540, section 5.3.1).
fn check_priority(id: u32, [parent @ .., _weight]: [u8; 5]) -> Result<(), Fault> {
    if u32::from_be_bytes(parent) & NUMBER_MAX == id {
        return Err(Fault(Code::Protocol, "a stream depends on itself"));
    }
    Ok(())
}

impl Session {
    /// Processes bytes from the client. A connection error closes the session and queues GOAWAY with the
    /// reason.
    pub(crate) fn receive(&mut self, bytes: &[u8], now: &dyn Fn() -> Instant) -> Result<(), Fault> {
        let initial_window = self.initial_window;
        let mut taken = self.take_frames(bytes, now).and_then(|()| self.enforce_budget());
        if taken.is_ok() && self.initial_window > initial_window {
            taken = self.queue_all();
        }
        if let Err(fault) = taken {
            self.close();
            self.go_away(self.last_stream, fault);
            return Err(fault);
        }
        self.fill();
        Ok(())
    }

    fn take_frames(&mut self, mut bytes: &[u8], now: &dyn Fn() -> Instant) -> Result<(), Fault> {
        let common = self.preface.len().min(bytes.len());
        if self.preface.split_off(..common) != bytes.split_off(..common) {
            return Err(Fault(Code::Protocol, "this is not HTTP/2"));
        }
        while !self.partial.is_empty() {
            let lacking = frame::length(&self.partial)? - self.partial.len();
            if lacking == 0 {
                let whole = std::mem::take(&mut self.partial);
                self.take_frame(Frame::of(&whole), now)?;
            } else if let Some(more) = bytes.split_off(..lacking) {
                self.partial.extend_from_slice(more);
            } else {
                self.partial.extend_from_slice(bytes);
                return Ok(());
            }
        }
        while let Some(whole) = bytes.split_off(..frame::length(bytes)?) {
            self.take_frame(Frame::of(whole), now)?;
        }
        self.partial.extend_from_slice(bytes);
        Ok(())
    }

    fn take_frame(&mut self, frame: Frame<'_>, now: &dyn Fn() -> Instant) -> Result<(), Fault> {
        let is_first = !std::mem::replace(&mut self.has_settings, true);
        if is_first && (frame.kind != frame::SETTINGS || frame.has(ACK)) {
            return Err(Fault(Code::Protocol, "the first frame is not SETTINGS"));
        }
        if let Some(block) = self.block.take() {
            return self.continue_block(block, frame);
        }
        let is_begun = frame.stream % 2 == 1 && frame.stream <= self.last_stream;
        match (frame.kind, frame.stream) {
            (frame::HEADERS, id) if id % 2 == 1 => self.take_headers(frame),
            (frame::DATA, _) if is_begun => self.take_data(frame),
            (frame::RST_STREAM, id) if is_begun => frame.exactly::<4>().map(|_| _ = self.abort(id)),
            (frame::WINDOW_UPDATE, id) if id == 0 || is_begun => {
                self.take_credit(id, u32::from_be_bytes(frame.exactly()?) & NUMBER_MAX)
            }
            (frame::PRIORITY, id @ 1..) => check_priority(id, frame.exactly()?),
            (frame::SETTINGS, 0) => self.take_settings(frame),
            (frame::PING, 0) => self.take_ping(frame, now),
            (frame::GOAWAY, 0) if frame.payload.len() < 8 => {
                Err(Fault(Code::FrameSize, "GOAWAY is too short"))
            }
            // A client's GOAWAY needs no action: the client closes the connection itself once it has its
            // responses.
            (frame::GOAWAY, 0) => Ok(()),
            (frame::PUSH_PROMISE, _) => Err(Fault(Code::Protocol, "clients do not push")),
            (..=frame::CONTINUATION, _) => Err(Fault(Code::Protocol, "a frame is on a wrong stream")),
            // Frames of unknown types (extensions) are ignored.
            _ => Ok(()),
        }
    }

    fn take_headers(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        let mut bytes = frame.without_padding()?;
        if frame.has(frame::HAS_PRIORITY) {
            let split = bytes.split_first_chunk();
            let (priority, rest) =
                split.ok_or(Fault(Code::FrameSize, "headers are shorter than their priority"))?;
            check_priority(frame.stream, *priority)?;
            bytes = rest;
        }
        let (stream, ends_stream) = (frame.stream, frame.has(END_STREAM));
        if frame.has(END_HEADERS) {
            return self.take_block(stream, ends_stream, bytes);
        }
        self.block = Some(Block { stream, ends_stream, bytes: bytes.to_vec(), frames: 1 });
        Ok(())
    }

    fn continue_block(&mut self, mut block: Block, frame: Frame<'_>) -> Result<(), Fault> {
        if (frame.kind, frame.stream) != (frame::CONTINUATION, block.stream) {
            return Err(Fault(Code::Protocol, "a frame is in the midst of headers"));
        }
        block.bytes.extend_from_slice(frame.payload);
        block.frames += 1;
        if block.bytes.len() > BLOCK_BYTES_MAX || block.frames > BLOCK_FRAMES_MAX {
            return Err(Fault(Code::EnhanceYourCalm, "headers have more than 64 KiB or 64 frames"));
        }
        if frame.has(END_HEADERS) {
            return self.take_block(block.stream, block.ends_stream, &block.bytes);
        }
        self.block = Some(block);
        Ok(())
    }

    fn take_block(&mut self, id: u32, ends_stream: bool, block: &[u8]) -> Result<(), Fault> {
        if id <= self.last_stream {
            return self.take_trailers(id, ends_stream, block);
        }
        self.last_stream = id;
        let is_taken = self.phase != Phase::Closing && self.streams.len() < self.rules.streams_max as usize;
        let (mut length, mut is_malformed, mut is_head) = (None, false, false);
        let fields = &mut self.arrivals.fields;
        let (begin, mut size, mut timeout, mut own_headers) = (fields.len(), 0, None, Vec::new());
        // Decode the header block even if its request is refused, because it updates HPACK's dynamic table.
        let decoded = self.decoder.decode(block, |name, value| {
            size += name.len() + value.len() + FIELD_BYTES;
            if !is_taken || size > FIELDS_BYTES_MAX {
                return;
            }
            is_head |= name == b":method" && value == b"HEAD";
            if name == b"content-length" {
                let declared = head::content_length(value);
                is_malformed |= declared.is_none() || length.is_some_and(|earlier| Some(earlier) != declared);
                length = declared;
            }
            if name == head::TIMEOUT
                && timeout.is_none()
                && let Ok(value) = HeaderValue::from_bytes(value)
            {
                timeout = Some(value);
            } else if let Some(own) = self.own_header_names.iter().find(|own| own.as_str().as_bytes() == name)
                && let Ok(value) = HeaderValue::from_bytes(value)
            {
                own_headers.push((own.clone(), value));
            } else {
                head::put_field(fields, name, value);
            }
        });
        decoded.ok_or(UNDECODABLE)?;
        if !is_taken {
            self.send_reset(id, Code::RefusedStream);
        } else if is_malformed || ends_stream && length.is_some_and(|bytes| bytes > 0) {
            fields.truncate(begin);
            self.send_reset(id, Code::Protocol);
        } else {
            self.streams.insert(id, Box::new(Stream { is_head, ..Stream::new(ends_stream, length) }));
            if size > FIELDS_BYTES_MAX {
                fields.truncate(begin);
                self.send_head(id, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, &HeaderMap::new(), true);
            } else {
                let fields = begin..fields.len();
                self.arrivals.requests.push(Arrival { stream: id, fields, timeout, own_headers });
            }
        }
        Ok(())
    }

    /// Handles a header block on a stream that is not new. Trailers are validated and discarded.
    fn take_trailers(&mut self, id: u32, ends_stream: bool, block: &[u8]) -> Result<(), Fault> {
        let mut is_valid = ends_stream;
        let decoded =
            self.decoder.decode(block, |name, value| is_valid &= head::is_valid_trailer(name, value));
        decoded.ok_or(UNDECODABLE)?;
        let Some(stream) = self.streams.get_mut(&id) else {
            return if id <= self.last_reset {
                Ok(())
            } else if id == self.last_stream {
                Err(Fault(Code::StreamClosed, "headers are on a closed stream"))
            } else {
                Err(Fault(Code::Protocol, "a new stream has a lower id than an earlier one"))
            };
        };
        if stream.has_come_whole {
            self.reset(id, Code::StreamClosed);
        } else if is_valid && stream.count_body(0, true) {
            stream.add(&[], true);
        } else {
            self.reset(id, Code::Protocol);
        }
        Ok(())
    }

    /// Handles a DATA frame. Data for a stream that the server has reset is discarded without an error,
    /// because the server also resets a stream when it responds before the request is complete.
    fn take_data(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        let (id, data, bytes) = (frame.stream, frame.without_padding()?, frame.payload.len());
        if !self.window.take(bytes) {
            return Err(Fault(Code::FlowControl, "more was sent than the window allows"));
        }
        self.window.free(bytes, 0, &mut self.out);
        if let Some(stream) = self.streams.get_mut(&id) {
            if stream.has_come_whole {
                self.reset(id, Code::StreamClosed);
            } else if !stream.count_body(data.len(), frame.has(END_STREAM)) {
                self.reset(id, Code::Protocol);
            } else if stream.window.take(bytes) {
                let kept = if stream.is_read { data } else { &[] };
                self.unread_bytes += kept.len();
                stream.add(kept, frame.has(END_STREAM));
                stream.free(bytes - kept.len(), id, &mut self.out);
            } else {
                self.reset(id, Code::FlowControl);
            }
        } else if id > self.last_reset {
            self.send_reset(id, Code::StreamClosed);
        }
        Ok(())
    }

    fn take_settings(&mut self, frame: Frame<'_>) -> Result<(), Fault> {
        if frame.has(ACK) {
            return frame.exactly::<0>().map(drop);
        }
        let (settings, []) = frame.payload.as_chunks::<6>() else {
            return Err(Fault(Code::FrameSize, "a setting is not whole"));
        };
        for &[a, b, value @ ..] in settings {
            match (u16::from_be_bytes([a, b]), u32::from_be_bytes(value)) {
                (frame::HEADER_TABLE_SIZE, bytes) => self.encoder.table_may_have(bytes),
                (frame::INITIAL_WINDOW_SIZE, bytes @ ..=NUMBER_MAX) => self.initial_window = bytes.into(),
                (frame::INITIAL_WINDOW_SIZE, _) => {
                    return Err(Fault(Code::FlowControl, "a window is too large"));
                }
                (frame::ENABLE_PUSH, 2..) | (frame::MAX_FRAME_SIZE, ..0x4000 | 0x100_0000..) => {
                    return Err(Fault(Code::Protocol, "a setting is out of its range"));
                }
                _ => {}
            }
        }
        frame::put(&mut self.out, frame::SETTINGS, ACK, 0, &[]);
        Ok(())
    }

    fn take_ping(&mut self, frame: Frame<'_>, now: &dyn Fn() -> Instant) -> Result<(), Fault> {
        let payload = frame.exactly::<8>()?;
        if !frame.has(ACK) {
            if self.rules.judges_pings && !self.pings.ping(now()) {
                return Err(Fault(Code::EnhanceYourCalm, "too_many_pings"));
            }
            frame::put(&mut self.out, frame::PING, ACK, 0, &payload);
        } else if payload == SHUTDOWN_PING && self.phase == Phase::Draining {
            self.ping(LAST_PING);
        } else if payload == LAST_PING && self.phase == Phase::Draining {
            self.phase = Phase::Closing;
            self.go_away(self.last_stream, Fault(Code::NoError, ""));
        }
        Ok(())
    }

    /// Attaches the handler's task `work` to the request on stream `id`. Returns the request's body if that
    /// is small and complete, or `None` if the request has been reset.
    pub(crate) fn begin(&mut self, id: u32, work: AbortHandle) -> Option<Option<Bytes>> {
        let stream = self.streams.get_mut(&id)?;
        stream.work = Some(work);
        if !stream.has_come_whole || stream.unread.len() > SMALL_BYTES {
            return Some(None);
        }
        let body = std::mem::take(&mut stream.unread);
        self.release_unread(body.len());
        Some(Some(body.into()))
    }

    /// Returns the received bytes of a body and whether they are its last, or `None` if the request has ended.
    pub(crate) fn poll_body(&mut self, id: u32, cx: &Context<'_>) -> Poll<Option<(Bytes, bool)>> {
        let Some(stream) = self.streams.get_mut(&id) else { return Poll::Ready(None) };
        if stream.unread.is_empty() && !stream.has_come_whole {
            stream.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let unread = std::mem::take(&mut stream.unread);
        stream.free(unread.len(), id, &mut self.out);
        let is_last = stream.has_come_whole;
        self.release_unread(unread.len());
        Poll::Ready(Some((unread.into(), is_last)))
    }

    /// Discards the unread and future body data of the request on stream `id`.
    pub(crate) fn discard_body(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let bytes = std::mem::take(&mut stream.unread).len();
        (stream.is_read, stream.reader) = (false, None);
        stream.free(bytes, id, &mut self.out);
        self.release_unread(bytes);
    }
}

impl Stream {
    fn new(has_come_whole: bool, expected_bytes: Option<u64>) -> Self {
        Self {
            unread: Vec::new(),
            window: Window::new(STREAM_WINDOW_BYTES),
            has_come_whole,
            is_head: false,
            expected_bytes,
            is_read: true,
            reader: None,
            pending: Bytes::new(),
            credit: 0,
            is_queued: false,
            keeps_pace: false,
            writer: None,
            work: None,
        }
    }

    /// Counts body bytes against `content-length`. Returns `false` on a mismatch (RFC 9113, section 8.1.1).
    fn count_body(&mut self, bytes: usize, is_last: bool) -> bool {
        let Some(expected) = self.expected_bytes else { return true };
        self.expected_bytes = expected.checked_sub(bytes as u64);
        self.expected_bytes.is_some_and(|left| left == 0 || !is_last)
    }

    fn add(&mut self, data: &[u8], is_last: bool) {
        self.unread.extend_from_slice(data);
        self.has_come_whole = is_last;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn free(&mut self, bytes: usize, id: u32, out: &mut Vec<u8>) {
        if !self.has_come_whole {
            self.window.free(bytes, id, out);
        }
    }
}
