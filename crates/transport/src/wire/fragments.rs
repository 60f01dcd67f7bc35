//! Encodes large messages as a list of slices, to avoid copying their commands, and validates reassembled messages.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};
use pontoon_proto::peer::v1 as pb;
use pontoon_raft_core::message::Message;
use pontoon_raft_core::types::{Entry, GroupId, Payload};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::scan::{APPEND_ENTRIES, MESSAGE_APPEND};
use super::{
    CopyPolicy, Endpoints, entry_to_wire, message_from_wire, message_to_wire, proposal_from_wire, scan,
};
use crate::api::RelayedProposal;
use crate::error::WireError;

// Protobuf field numbers from `peer.proto`.
const ENTRY_COMMAND: u32 = 5;
const PROPOSAL_DATA: u32 = 4;

/// A command below this size is copied into the encoding buffer, which is as cheap as keeping it as a
/// separate zero-copy slice.
const SLICE_BYTES_MIN: usize = 4096;

/// An encoded message under construction, as an append-only list of byte slices.
#[derive(Default)]
struct Rope {
    slices: VecDeque<Bytes>,
    last: BytesMut,
}

impl Rope {
    /// Appends a `bytes` field, without copying if it is large.
    fn data(&mut self, field: u32, data: &Bytes) {
        encode_key(field, WireType::LengthDelimited, &mut self.last);
        encode_varint(data.len() as u64, &mut self.last);
        if data.len() < SLICE_BYTES_MIN {
            self.last.put_slice(data);
        } else {
            self.slices.push_back(self.last.split().freeze());
            self.slices.push_back(data.clone());
        }
    }

    fn finish(mut self) -> VecDeque<Bytes> {
        if !self.last.is_empty() {
            self.slices.push_back(self.last.freeze());
        }
        self.slices
    }
}

/// Returns the encoded length of a `bytes` field with `len` bytes.
fn data_len(field: u32, len: usize) -> usize {
    key_len(field) + encoded_len_varint(len as u64) + len
}

/// Encodes an append with these entries, as `message_to_wire` and `encode` would.
pub(crate) fn append(group: GroupId, message: Message, entries: &[Entry]) -> VecDeque<Bytes> {
    let mut rope = Rope::default();
    let head = message_to_wire(group, message, Vec::new());
    rope.last.reserve(head.encoded_len());
    // Encoding into a growable buffer cannot fail.
    let _ = head.encode(&mut rope.last);
    for entry in entries {
        // Encode each entry as a separate occurrence of the message's `append` field. A protobuf decoder
        // merges repeated occurrences of an embedded message into one.
        let (head, command) = match &entry.payload {
            Payload::Command(data) => {
                let head = Entry { payload: Payload::Noop, ..entry.clone() };
                (pb::Entry { payload: None, ..entry_to_wire(head) }, Some(data))
            }
            _ => (entry_to_wire(entry.clone()), None),
        };
        let entry_len = head.encoded_len() + command.map_or(0, |data| data_len(ENTRY_COMMAND, data.len()));
        encode_key(MESSAGE_APPEND, WireType::LengthDelimited, &mut rope.last);
        encode_varint(data_len(APPEND_ENTRIES, entry_len) as u64, &mut rope.last);
        encode_key(APPEND_ENTRIES, WireType::LengthDelimited, &mut rope.last);
        encode_varint(entry_len as u64, &mut rope.last);
        let _ = head.encode(&mut rope.last);
        if let Some(data) = command {
            rope.data(ENTRY_COMMAND, data);
        }
    }
    rope.finish()
}

/// Encodes a forwarded proposal as a list of byte slices, without copying a large command.
pub(crate) fn proposal(mut proposal: RelayedProposal) -> VecDeque<Bytes> {
    let data = std::mem::take(&mut proposal.data);
    let mut rope = Rope::default();
    let _ = super::proposal_to_wire(proposal).encode(&mut rope.last);
    rope.data(PROPOSAL_DATA, &data);
    rope.finish()
}

/// A reassembled message.
#[derive(Debug)]
pub(crate) enum Reassembled {
    Append(GroupId, Message),
    Proposal(RelayedProposal),
}

/// Decodes and validates a reassembled message.
pub(crate) fn whole(of: pb::PieceOf, encoded: Bytes, ends: Endpoints) -> Result<Reassembled, WireError> {
    let malformed = |e: prost::DecodeError| WireError::Malformed { reason: e.to_string() };
    let keep = CopyPolicy { frame_bytes: encoded.len() };
    match of {
        pb::PieceOf::Append => {
            scan::whole_message(&encoded)?;
            let message = pb::RaftMessage::decode(encoded).map_err(malformed)?;
            if !matches!(message.body, Some(pb::raft_message::Body::Append(_))) {
                return Err(WireError::Missing { what: "the append of a fragmented message" });
            }
            message_from_wire(message, ends, keep).map(|(group, message)| Reassembled::Append(group, message))
        }
        pb::PieceOf::Proposal => {
            let proposal = pb::RelayedProposal::decode(encoded).map_err(malformed)?;
            proposal_from_wire(proposal, keep).map(Reassembled::Proposal)
        }
        pb::PieceOf::Unspecified => Err(WireError::Missing { what: "the kind of a fragmented message" }),
    }
}
