//! Finds the range deletions, lease revocations and rewinds in encoded commands. It runs before every batch of log entries, so it
//! decodes nothing else, and does not allocate unless it finds one.

use prost::encoding::{self, DecodeContext, WireType};

use super::{
    FORMAT, KIND_AUTHORED, KIND_DELETE_RANGE, KIND_IDEMPOTENT, KIND_LEASE_EXPIRE, KIND_LEASE_REVOKE,
    KIND_OF_USER, KIND_RESTORE, KIND_TXN, STEP_REWIND,
};
use crate::access::KIND_STAMPED;
use crate::db::take_varint;
use crate::mvcc::records::KeyRange;
use crate::nesting::DEPTH_MAX;

const IDEMPOTENCY_KEY_BYTES: usize = 16;

/// The keys that commands may delete, in either branch of a transaction. Malformed parts of a command are ignored.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Deletions<'a> {
    pub(crate) ranges: Vec<KeyRange<'a>>,
    pub(crate) leases: Vec<i64>,
    /// Whether a command publishes or discards a rewind, which can change any number of keys.
    pub(crate) ends_rewind: bool,
}

impl<'a> Deletions<'a> {
    pub(crate) fn of(commands: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut found = Self::default();
        for (kind, body) in commands.filter_map(unwrapped) {
            match kind {
                KIND_DELETE_RANGE => found.add_range(body),
                KIND_TXN => found.add_txn(body, DEPTH_MAX),
                KIND_LEASE_REVOKE => {
                    // The request's only field is the id: field 1, a varint.
                    let id = body.strip_prefix(&[8]).and_then(|mut id| take_varint(&mut id));
                    found.leases.extend(id.map(u64::cast_signed));
                }
                KIND_LEASE_EXPIRE => found.leases.extend(body.first_chunk().copied().map(i64::from_le_bytes)),
                KIND_RESTORE => {
                    // Only a step that stages has length-delimited fields, which are its edits.
                    let step = body.strip_prefix(&[STEP_REWIND]);
                    found.ends_rewind |= step.is_some_and(|step| fields(step).next().is_none());
                }
                _ => {}
            }
        }
        found
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.leases.is_empty()
    }

    fn add_range(&mut self, request: &'a [u8]) {
        let field =
            |number| fields(request).find_map(|(found, payload)| (found == number).then_some(payload));
        if let (Some(key), Some(range_end @ [_, ..])) = (field(1), field(2)) {
            self.ranges.push(KeyRange::new(key, range_end));
        }
    }

    fn add_txn(&mut self, request: &'a [u8], levels_left: usize) {
        // Fields 2 and 3 are the branches. In an operation, 3 is a deletion and 4 a nested transaction.
        let operations = fields(request).filter(|(number, _)| matches!(number, 2 | 3));
        for (number, payload) in operations.flat_map(|(_, operation)| fields(operation)) {
            match number {
                3 => self.add_range(payload),
                4 if levels_left > 0 => self.add_txn(payload, levels_left - 1),
                _ => {}
            }
        }
    }
}

/// Returns the kind and the body of a command, without its wrappers.
fn unwrapped(mut command: &[u8]) -> Option<(u8, &[u8])> {
    loop {
        let [FORMAT, kind, body @ ..] = command else { return None };
        let mut rest = body;
        let skipped = match *kind {
            KIND_STAMPED => take_varint(&mut rest).map(|_| 0)?,
            KIND_IDEMPOTENT => IDEMPOTENCY_KEY_BYTES,
            KIND_AUTHORED => usize::try_from(take_varint(&mut rest)?).ok()?,
            KIND_OF_USER => 10 + usize::from(u16::from_le_bytes(*rest.get(8..)?.first_chunk()?)),
            _ => return Some((*kind, body)),
        };
        command = rest.get(skipped..)?;
    }
}

/// Iterates over the length-delimited fields of a protobuf message, as (field number, payload).
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, wire_type) = encoding::decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(take_varint(&mut message)?).ok()?;
                let (payload, rest) = message.split_at_checked(len)?;
                message = rest;
                return Some((number, payload));
            }
            encoding::skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::request_op::Request;
    use pontoon_proto::etcdserverpb::{
        DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
    };
    use pontoon_raft_core::types::LogIndex;

    use super::*;
    use crate::auth::Caller;
    use crate::command::{of_caller, with_author};
    use crate::{Command, IdempotencyKey};

    #[test]
    fn deletions_are_found_in_all_wrappers_and_branches() {
        let delete = |key: &'static str, end: &'static str| DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: true,
        };
        let op = |request| RequestOp { request: Some(request) };
        let failure = vec![op(Request::RequestDeleteRange(delete("c", "\0")))];
        let success = vec![
            op(Request::RequestPut(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() })),
            op(Request::RequestTxn(TxnRequest { failure, ..Default::default() })),
        ];
        let commands = [
            Command::DeleteRange(delete("single", "")),
            Command::DeleteRange(delete("a", "b")),
            Command::Txn(TxnRequest { success, ..Default::default() }),
            Command::LeaseRevoke(LeaseRevokeRequest { id: -7 }),
            Command::LeaseExpire { id: 9, term: 1 },
        ];
        let wrapped = commands.map(|command| {
            let command = of_caller(&Caller::User { name: "ann".into(), revision: 3 }, command.encode());
            IdempotencyKey { position: LogIndex(7), nonce: 9 }.name(&with_author(b"author", &command))
        });
        let ranges = vec![KeyRange::Between(b"a", b"b"), KeyRange::From(b"c")];
        let found = Deletions::of(wrapped.iter().map(|command| &command[..]));
        assert_eq!(found, Deletions { ranges, leases: vec![-7, 9], ends_rewind: false });
        let truncated = (0..wrapped[2].len()).map(|len| &wrapped[2][..len]);
        assert!(Deletions::of(truncated).leases.is_empty());
    }
}
