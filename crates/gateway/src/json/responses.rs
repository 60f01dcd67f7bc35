//! Translates gRPC responses to JSON.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http::Extensions;
use http_body::{Body, Frame, SizeHint};
use pontoon_kv::outcome;
use pontoon_proto::framing::{PREFIX_BYTES, payload_bytes};
use tonic::Status;

use super::schema::{Call, SCHEMA};
use super::{errors, print};
use crate::admission::{Account, Charge, Tenant};

/// Splits a response body into gRPC messages.
#[derive(Debug)]
pub(super) struct Messages<B> {
    body: B,
    buffered: Bytes,
    /// For a stream: the memory of a large message that arrives in chunks, and of its JSON. The service holds one chunk at a
    /// time, so its own charge does not cover them.
    charge: Option<Charge>,
}

/// A stream's message up to this size is assembled without a charge.
const UNCHARGED_BYTES: usize = 256 << 10;
/// A message and its JSON take this many times the message's size.
const MEMORY_FACTOR: usize = 3;

const NO_MEMORY: &str = "pontoon: a response is too large for this client's share of the store's memory; \
                         watch with `fragment`, or use gRPC";

impl<B> Messages<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    pub(super) fn new(body: B) -> Self {
        Self { body, buffered: Bytes::new(), charge: None }
    }

    fn next_length(&self) -> Option<usize> {
        self.buffered.first_chunk().copied().map(payload_bytes)
    }

    fn next_complete(&mut self) -> Option<Bytes> {
        let length = self.next_length()?;
        if self.buffered.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffered.advance(PREFIX_BYTES);
        Some(self.buffered.split_to(length))
    }

    /// Polls for the response's next gRPC message; `None` after the last, if the call has succeeded.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(message) = self.next_complete() {
                return Poll::Ready(Some(Ok(message)));
            }
            let length = self.next_length().filter(|length| *length > UNCHARGED_BYTES).unwrap_or(0);
            if self.charge.as_mut().is_some_and(|charge| !charge.resize(length.saturating_mul(MEMORY_FACTOR)))
            {
                return Poll::Ready(Some(Err(Status::resource_exhausted(NO_MEMORY))));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
                None => return Poll::Ready(None),
            };
            match frame.into_data() {
                Ok(data) if self.buffered.is_empty() => self.buffered = data,
                Ok(data) => {
                    let buffered = std::mem::take(&mut self.buffered);
                    let mut joined =
                        buffered.try_into_mut().unwrap_or_else(|buffered| BytesMut::from(&buffered[..]));
                    joined.extend_from_slice(&data);
                    self.buffered = joined.freeze();
                }
                Err(frame) => {
                    if let Some(Err(status)) = frame.trailers_ref().map(errors::check) {
                        return Poll::Ready(Some(Err(status)));
                    }
                }
            }
        }
    }
}

/// Estimates the size of a message as JSON: base64 adds up to a third, and field names add some more.
fn json_size_hint(message: &[u8]) -> usize {
    message.len() + message.len() / 2 + 256
}

/// Returns the JSON of a unary response.
pub(super) fn text(call: &Call, message: &[u8]) -> Result<Vec<u8>, Status> {
    let mut out = Vec::with_capacity(json_size_hint(message));
    match print::message(&SCHEMA, call.answer, message, &mut out) {
        Ok(()) => Ok(out),
        Err(error) => Err(outcome::internal(error.to_string())),
    }
}

/// A response stream as JSON: one line per message, and one body chunk per line.
pub(super) struct Lines<B> {
    messages: Messages<B>,
    call: &'static Call,
    /// The first line, which was read before the HTTP status was sent.
    first: Option<Bytes>,
    is_done: bool,
    /// Holds the response's memory charge until the stream ends.
    pub(super) extensions: Extensions,
}

impl<B> Lines<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    pub(super) fn new(call: &'static Call, body: B, extensions: Extensions) -> Self {
        let account = Account::current();
        account.assign(Tenant::UNKNOWN);
        let messages = Messages { charge: Some(account.response_charge()), ..Messages::new(body) };
        Self { messages, call, first: None, is_done: false, extensions }
    }

    /// Polls for the next response message, as a line of JSON.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let Some(message) = ready!(self.messages.poll(cx)) else { return Poll::Ready(None) };
        let line = message.and_then(|message| {
            let mut out = Vec::with_capacity(json_size_hint(&message));
            out.extend_from_slice(b"{\"result\":");
            print::message(&SCHEMA, self.call.answer, &message, &mut out)
                .map_err(|error| outcome::internal(error.to_string()))?;
            out.extend_from_slice(b"}\n");
            Ok(out.into())
        });
        Poll::Ready(Some(line))
    }

    /// Puts back the first line, which was read to determine the HTTP status.
    pub(super) fn begin_with(mut self, first: Bytes) -> Self {
        self.first = Some(first);
        self
    }
}

/// A response body: unchanged, or translated to JSON.
pub(crate) enum JsonBody<B> {
    /// The service's own body, unchanged.
    Unchanged(B),
    /// A complete body in one chunk, or an empty body.
    Complete(Option<Bytes>),
    /// A stream of JSON lines.
    #[allow(private_interfaces, reason = "other modules use this only as an opaque body")]
    Stream(Box<Lines<B>>),
}

impl<B> std::fmt::Debug for JsonBody<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unchanged(_) => "Passed",
            Self::Complete(_) => "Whole",
            Self::Stream(_) => "Many",
        })
    }
}

impl<B> Default for JsonBody<B> {
    fn default() -> Self {
        Self::Complete(None)
    }
}

impl<B> Body for JsonBody<B>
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
        match self.get_mut() {
            Self::Unchanged(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Complete(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Stream(lines) => {
                if let Some(first) = lines.first.take() {
                    return Poll::Ready(Some(Ok(Frame::data(first))));
                }
                if lines.is_done {
                    return Poll::Ready(None);
                }
                let line = match ready!(lines.poll(cx)) {
                    Some(Ok(line)) => line,
                    Some(Err(status)) => {
                        lines.is_done = true;
                        errors::of_stream(&status).into()
                    }
                    None => {
                        lines.is_done = true;
                        return Poll::Ready(None);
                    }
                };
                Poll::Ready(Some(Ok(Frame::data(line))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Unchanged(body) => body.is_end_stream(),
            Self::Complete(text) => text.is_none(),
            Self::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Unchanged(body) => body.size_hint(),
            Self::Complete(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Self::Stream(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A body that announces a message of this length, and never delivers it.
    struct Announces(Option<u32>);

    impl Body for Announces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let Some(length) = self.0.take() else { return Poll::Pending };
            Poll::Ready(Some(Ok(Frame::data([&[0], &length.to_be_bytes()[..]].concat().into()))))
        }
    }

    #[test]
    fn a_message_of_a_stream_is_assembled_only_if_its_memory_is_granted() {
        let poll = |length| {
            let charge = Some(Account::current().response_charge());
            let mut messages = Messages { charge, ..Messages::new(Announces(Some(length))) };
            let polled = messages.poll(&mut Context::from_waker(Waker::noop()));
            (polled.map_err(|status| status.code()), messages.charge.as_ref().map(Charge::amount))
        };
        assert_eq!(poll(1 << 20), (Poll::Pending, Some(3 << 20)));
        assert_eq!(poll(300 << 20), (Poll::Ready(Some(Err(tonic::Code::ResourceExhausted))), Some(0)));
    }
}
