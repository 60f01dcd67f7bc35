//! Splits a gRPC body into its messages, so that only complete ones are passed on.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};
use pontoon_proto::framing::{PREFIX_BYTES, message_bytes, payload, prefix};
use prost::Message;

/// A message that is too large to hold is inspected once this much of it has arrived.
const HEAD_BYTES: usize = 128;
/// Reassembled messages are passed on in chunks of at most this size, which `admission/sending.rs` does not charge. Without a
/// limit on the held bytes, they are passed on whole, and so are charged.
const CHUNK_BYTES: usize = 64 << 10;

/// The decision about one message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    Drop,
    Replace(Bytes),
}

/// Decodes a message with its gRPC prefix. The result shares no memory with the body's chunk.
pub(super) fn decode<M: Message + Default>(message: &[u8]) -> Option<M> {
    M::decode(payload(message)?).ok()
}

/// Encodes a message with its gRPC prefix.
pub(super) fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length).expect("a request is limited to a few megabytes"));
    message.encode_raw(&mut bytes);
    bytes.into()
}

/// The state of one direction of a call.
#[derive(Debug, Default)]
pub(super) struct Framer {
    /// The start of an incomplete message.
    held: Vec<u8>,
    /// The missing bytes of a large message whose start has been passed on.
    owed_bytes: usize,
    /// The chunks to pass on.
    pub(super) output: VecDeque<Bytes>,
}

impl Framer {
    /// Adds a chunk of the body, and calls `inspect` for each message. An incomplete message above `held_bytes_max` is passed on
    /// as it arrives, and `inspect` gets only its start.
    pub(super) fn push(
        &mut self,
        mut chunk: Bytes,
        held_bytes_max: usize,
        mut inspect: impl FnMut(&[u8]) -> Verdict,
    ) {
        let owed = chunk.split_to(self.owed_bytes.min(chunk.len()));
        self.owed_bytes -= owed.len();
        self.emit(owed, usize::MAX);
        let is_ready = |data: &[u8]| {
            message_bytes(data)
                .filter(|bytes| *bytes <= data.len() || (*bytes > held_bytes_max && data.len() >= HEAD_BYTES))
        };
        let mut chunk_bytes_max = usize::MAX;
        if !self.held.is_empty() {
            self.held.extend_from_slice(&chunk);
            if is_ready(&self.held).is_none() {
                return;
            }
            chunk = std::mem::take(&mut self.held).into();
            if held_bytes_max < usize::MAX {
                chunk_bytes_max = CHUNK_BYTES;
            }
        }
        let mut passed = 0;
        while let Some(bytes) = is_ready(&chunk[passed..]) {
            let here = bytes.min(chunk.len() - passed);
            self.owed_bytes = bytes - here;
            let verdict = inspect(&chunk[passed..passed + here]);
            if verdict == Verdict::Pass || here < bytes {
                passed += here;
                continue;
            }
            self.emit(chunk.split_to(std::mem::take(&mut passed)), chunk_bytes_max);
            chunk.advance(here);
            if let Verdict::Replace(message) = verdict {
                self.output.push_back(message);
            }
        }
        self.emit(chunk.split_to(passed), chunk_bytes_max);
        self.held = chunk.to_vec();
    }

    fn emit(&mut self, mut bytes: Bytes, chunk_bytes_max: usize) {
        while !bytes.is_empty() {
            self.output.push_back(bytes.split_to(bytes.len().min(chunk_bytes_max)));
        }
    }

    /// Returns whether a part of a message has been passed on.
    pub(super) fn is_within_message(&self) -> bool {
        self.owed_bytes > 0
    }

    pub(super) fn owed_bytes(&self) -> usize {
        self.owed_bytes
    }

    /// Removes the start of an incomplete message.
    pub(super) fn take_held(&mut self) -> Bytes {
        std::mem::take(&mut self.held).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_message_is_passed_on_before_it_is_complete() {
        let messages = [0, 3, 7, 400, 9].map(|bytes| encode(&vec![1_u8; bytes]));
        let body = messages.concat();
        let expected = [&messages[0], &messages[0], &messages[3], &messages[4]].map(|it| it.to_vec());
        let boundaries: Vec<_> = (0..=expected.len()).map(|n| expected[..n].concat().len()).collect();
        for size in 1..=body.len() {
            let (mut framer, mut passed, mut seen) = (Framer::default(), Vec::new(), 0);
            for chunk in body.chunks(size) {
                framer.push(Bytes::copy_from_slice(chunk), 200, |message| {
                    assert!(messages[seen].starts_with(message));
                    seen += 1;
                    match seen {
                        2 => Verdict::Drop,
                        3 => Verdict::Replace(messages[0].clone()),
                        _ => Verdict::Pass,
                    }
                });
                passed.extend(framer.output.drain(..).flatten());
                assert_eq!(framer.is_within_message(), !boundaries.contains(&passed.len()), "{size}");
                assert!(!framer.is_within_message() || seen == 4);
            }
            assert_eq!(passed, expected.concat(), "chunks of {size}");
        }
    }
}
