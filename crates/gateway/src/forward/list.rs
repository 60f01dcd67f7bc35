//! Lets a forwarded list fail with a status that clients retry.
//!
//! gRPC-Go reports a message that ends early, or that it cannot decode, as INTERNAL, whatever follows it. So a list is passed on
//! up to its last complete key. If its store fails, an unknown field pads it to its announced length, and the trailers fail the call.
//!
//! That takes memory for the key that is arriving. If the client has none to spare, the key is passed on as it arrives.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use pontoon_kv::internal::list_padding;
use pontoon_proto::framing::PREFIX_BYTES;
use tonic::Status;
use tonic::body::Body;

use super::response::take_spare;
use crate::admission::{Charge, SMALL_BYTES};

/// The part of a response that comes next. All fields of a `RangeResponse` have tags of one byte.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// The byte of gRPC's prefix with this index.
    Prefix(usize),
    Tag,
    Number,
    Length {
        value: usize,
        shift: u32,
    },
    Content(usize),
}

/// Finds the ends of a response's fields. Pure.
#[derive(Debug)]
struct Fields {
    expected: Expected,
    /// The bytes of the message that have not arrived.
    missing_bytes: usize,
    /// The start of an incomplete field.
    held: Vec<Bytes>,
    output: VecDeque<Bytes>,
}

impl Fields {
    fn new() -> Self {
        Self { expected: Expected::Prefix(0), missing_bytes: 0, held: Vec::new(), output: VecDeque::new() }
    }

    fn is_in_message(&self) -> bool {
        !matches!(self.expected, Expected::Prefix(_))
    }

    fn push(&mut self, mut chunk: Bytes) {
        let (mut at, mut complete) = (0, None);
        while at < chunk.len() {
            if self.is_in_message() && self.missing_bytes <= chunk.len() - at {
                break;
            }
            let (byte, was_in_message, mut taken) = (usize::from(chunk[at]), self.is_in_message(), 1);
            self.expected = match self.expected {
                Expected::Prefix(0) => Expected::Prefix(1),
                Expected::Prefix(index) => {
                    self.missing_bytes = (self.missing_bytes << 8) | byte;
                    if index + 1 < PREFIX_BYTES { Expected::Prefix(index + 1) } else { Expected::Tag }
                }
                Expected::Tag if byte & 7 == 0 => Expected::Number,
                Expected::Tag => Expected::Length { value: 0, shift: 0 },
                Expected::Number if byte < 0x80 => Expected::Tag,
                Expected::Number => Expected::Number,
                Expected::Length { value, shift } => match value | (byte & 0x7f).wrapping_shl(shift) {
                    value if byte >= 0x80 => Expected::Length { value, shift: shift.saturating_add(7) },
                    0 => Expected::Tag,
                    value => Expected::Content(value),
                },
                Expected::Content(bytes) => {
                    taken = bytes.min(chunk.len() - at);
                    if taken < bytes { Expected::Content(bytes - taken) } else { Expected::Tag }
                }
            };
            at += taken;
            self.missing_bytes -= if was_in_message { taken } else { 0 };
            if matches!(self.expected, Expected::Tag) {
                complete = Some(at);
            }
        }
        if at < chunk.len() {
            // The chunk completes the message, which is nearly always the first chunk.
            (self.expected, self.missing_bytes, complete) = (Expected::Tag, 0, Some(chunk.len()));
        }
        if let Some(complete) = complete {
            self.output.extend(self.held.drain(..).chain([chunk.split_to(complete)]));
        }
        self.held.extend(Some(chunk).filter(|rest| !rest.is_empty()));
    }

    /// Replaces the part of the message that was not passed on.
    fn pad(&mut self) {
        let held_bytes: usize = self.held.drain(..).map(|chunk| chunk.len()).sum();
        if self.is_in_message() {
            self.output.extend(list_padding(held_bytes + std::mem::take(&mut self.missing_bytes)));
        }
    }
}

/// The body of a forwarded `Range` response.
pub(super) struct ForwardedList {
    body: Body,
    fields: Fields,
    trailers: Option<Frame<Bytes>>,
    /// The bytes in `fields`, and their memory.
    buffered_bytes: usize,
    charge: Charge,
}

impl ForwardedList {
    /// `body` must report a failure in its trailers.
    pub(super) fn new(body: Body, charge: Charge) -> Self {
        Self { body, fields: Fields::new(), trailers: None, buffered_bytes: 0, charge }
    }

    fn push(&mut self, chunk: Bytes) {
        self.buffered_bytes += chunk.len();
        self.fields.push(chunk);
        let is_large = !self.fields.held.is_empty() && self.buffered_bytes > SMALL_BYTES;
        if is_large && !take_spare(&mut self.charge, self.buffered_bytes) {
            self.fields.output.extend(self.fields.held.drain(..));
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let chunk = self.fields.output.pop_front()?;
        // The padding of a broken list was never counted.
        self.buffered_bytes = self.buffered_bytes.saturating_sub(chunk.len());
        self.charge.resize(self.charge.amount().min(self.buffered_bytes));
        Some(chunk)
    }
}

impl http_body::Body for ForwardedList {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let Some(frame) = this.pop().map(Frame::data).or_else(|| this.trailers.take()) {
                return Poll::Ready(Some(Ok(frame)));
            }
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(chunk) => this.push(chunk),
                    Err(trailers) => {
                        this.fields.pad();
                        this.trailers = Some(trailers);
                    }
                },
                end => return Poll::Ready(end),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.fields.output.is_empty() && self.trailers.is_none() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::{RangeResponse, ResponseHeader};
    use pontoon_proto::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;
    use crate::admission::{Account, Pool};

    #[test]
    fn a_large_key_is_held_back_only_while_its_memory_is_charged() {
        let kv = KeyValue { value: vec![7; 1 << 20].into(), ..KeyValue::default() };
        let list = RangeResponse { kvs: vec![kv], count: 1, ..RangeResponse::default() }.encode_to_vec();
        let body = [&[0], &u32::try_from(list.len()).unwrap().to_be_bytes()[..], &list].concat();
        for (capacity, is_held) in [(64 << 20, true), (64 << 10, false)] {
            let pool = Pool::new("test", pontoon_flow::tenant_pool::Size::of(capacity, 0));
            let mut list = ForwardedList::new(Body::empty(), Charge::new(&pool, Account::for_connection()));
            let (mut arrived, mut passed, mut held_max) = (0, Vec::new(), 0);
            for chunk in body.chunks(64 << 10) {
                list.push(Bytes::copy_from_slice(chunk));
                passed.extend(std::iter::from_fn(|| list.pop()).flatten());
                arrived += chunk.len();
                assert_eq!(pool.used(), arrived - passed.len());
                held_max = pool.used().max(held_max);
            }
            assert!(passed == body);
            assert_eq!(held_max > 0, is_held);
        }
    }

    #[test]
    fn a_list_that_breaks_anywhere_is_a_valid_message_of_its_announced_length() {
        let kvs =
            [0, 3, 200, 9].map(|bytes| KeyValue { value: vec![0x92; bytes].into(), ..KeyValue::default() });
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let list = RangeResponse { header, kvs: kvs.to_vec(), more: true, count: 300 };
        let length = u32::try_from(list.encoded_len()).unwrap().to_be_bytes();
        let body = [&[0], &length[..], &list.encode_to_vec()].concat();
        for (end, chunk_bytes) in (0..=body.len()).flat_map(|end| [1, 7, 500].map(|bytes| (end, bytes))) {
            let mut fields = Fields::new();
            body[..end].chunks(chunk_bytes).for_each(|chunk| fields.push(Bytes::copy_from_slice(chunk)));
            fields.pad();
            let passed: Vec<u8> = fields.output.into_iter().flatten().collect();
            if end < PREFIX_BYTES {
                assert!(passed.is_empty());
                continue;
            }
            assert_eq!(passed.len(), body.len(), "{end} bytes in chunks of {chunk_bytes}");
            let decoded = RangeResponse::decode(&passed[PREFIX_BYTES..]).unwrap();
            assert!(kvs.starts_with(&decoded.kvs));
            assert_eq!(passed == body, end == body.len());
        }
    }
}
