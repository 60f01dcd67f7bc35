//! Transactions that are nested more deeply than prost decodes.
//!
//! prost stops at 100 nested messages, which is 49 nested transactions. etcd allows one for each of its 128 operations. The decoders
//! here descend into nested transactions themselves, and leave all other fields to prost.

use std::ops::ControlFlow;

use bytes::{Buf, BufMut, Bytes};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::response_op::Response;
use pontoon_proto::etcdserverpb::{RequestOp, ResponseOp, TxnRequest, TxnResponse};
use prost::encoding::{self, DecodeContext, WireType, decode_key};
use prost::{DecodeError, Message};

/// The maximum nesting depth below the outermost transaction. Replicas decode commands with this limit, so it
/// must not depend on a store's settings.
pub(crate) const DEPTH_MAX: usize = 128;

/// The deepest nesting that prost decodes.
pub(crate) const PROST_DEPTH_MAX: usize = 49;

const COMPARE_FIELD: u32 = 1;
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
const RESPONSES_FIELD: u32 = 3;
/// The protobuf field number of the nested transaction in a `RequestOp` or `ResponseOp`.
const TXN_FIELD: u32 = 4;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Undecodable {
    Malformed,
    TooDeep,
}

impl From<DecodeError> for Undecodable {
    fn from(_: DecodeError) -> Self {
        Self::Malformed
    }
}

/// Returns the number of transactions below `txn` on its deepest path.
pub(crate) fn depth(txn: &TxnRequest) -> usize {
    let below = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + depth(nested),
        _ => 0,
    };
    txn.success.iter().chain(&txn.failure).map(below).max().unwrap_or(0)
}

/// Takes the payload of a length-delimited protobuf field from `buf`.
fn payload(wire_type: WireType, buf: &mut impl Buf) -> Result<Bytes, DecodeError> {
    let mut payload = Bytes::new();
    encoding::bytes::merge(wire_type, &mut payload, buf, DecodeContext::default())?;
    Ok(payload)
}

/// A transaction and all its nested ones together may have this many times the operations and comparisons of one list.
/// Every valid transaction with a single level of nesting fits at etcd's default limit.
const TOTAL_OPS_FACTOR: usize = 256;

/// A message up to this size decodes to less than half a megabyte, so its operations need not be counted first.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

/// Returns whether an encoded transaction has too many operations, without decoding it. An empty operation takes two bytes on
/// the wire and about a hundred times as much once it is decoded.
pub(crate) fn has_too_many_ops(bytes: &[u8], ops_max: usize) -> bool {
    let mut total_left = ops_max.max(DEPTH_MAX).saturating_mul(TOTAL_OPS_FACTOR);
    bytes.len() > UNCOUNTED_BYTES_MAX && count_ops(bytes, ops_max, &mut total_left, DEPTH_MAX).is_break()
}

/// Breaks as soon as a list exceeds `ops_max`, or all lists together exceed `total_left`.
fn count_ops(mut txn: &[u8], ops_max: usize, total_left: &mut usize, levels_left: usize) -> ControlFlow<()> {
    let mut counts = [0; 3];
    while let Some((field, mut op)) = next_payload(&mut txn) {
        let Some(list) = [COMPARE_FIELD, SUCCESS_FIELD, FAILURE_FIELD].iter().position(|list| *list == field)
        else {
            continue;
        };
        counts[list] += 1;
        if counts[list] > ops_max || *total_left == 0 {
            return ControlFlow::Break(());
        }
        *total_left -= 1;
        while let Some((kind, nested)) = next_payload(&mut op).filter(|_| field != COMPARE_FIELD) {
            if kind == TXN_FIELD {
                let Some(levels_left) = levels_left.checked_sub(1) else { return ControlFlow::Break(()) };
                count_ops(nested, ops_max, total_left, levels_left)?;
            }
        }
    }
    ControlFlow::Continue(())
}

/// Takes the next length-delimited field from a message. Returns `None` at its end, and at malformed bytes, where decoding
/// stops too.
fn next_payload<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    while !message.is_empty() {
        let (field, wire_type) = decode_key(message).ok()?;
        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(encoding::decode_varint(message).ok()?).ok()?;
            return Some((field, message.split_off(..length)?));
        }
        encoding::skip_field(wire_type, field, message, DecodeContext::default()).ok()?;
    }
    None
}

/// Decodes a transaction with up to [`DEPTH_MAX`] levels below it.
pub(crate) fn decode_request(bytes: Bytes) -> Result<TxnRequest, Undecodable> {
    let mut txn = TxnRequest::default();
    merge_request(&mut txn, bytes, DEPTH_MAX)?;
    Ok(txn)
}

fn merge_request(txn: &mut TxnRequest, mut bytes: Bytes, levels_left: usize) -> Result<(), Undecodable> {
    while bytes.has_remaining() {
        match decode_key(&mut bytes)? {
            (SUCCESS_FIELD, wire_type) => {
                txn.success.push(request_op(payload(wire_type, &mut bytes)?, levels_left)?);
            }
            (FAILURE_FIELD, wire_type) => {
                txn.failure.push(request_op(payload(wire_type, &mut bytes)?, levels_left)?);
            }
            (field, wire_type) => txn.merge_field(field, wire_type, &mut bytes, DecodeContext::default())?,
        }
    }
    Ok(())
}

fn request_op(mut bytes: Bytes, levels_left: usize) -> Result<RequestOp, Undecodable> {
    let mut op = RequestOp::default();
    while bytes.has_remaining() {
        let (field, wire_type) = decode_key(&mut bytes)?;
        if field != TXN_FIELD {
            op.merge_field(field, wire_type, &mut bytes, DecodeContext::default())?;
            continue;
        }
        // If the nested transaction's field occurs more than once, merge the occurrences, as protobuf requires.
        let mut nested = match op.request.take() {
            Some(Request::RequestTxn(earlier)) => earlier,
            _ => TxnRequest::default(),
        };
        let levels_left = levels_left.checked_sub(1).ok_or(Undecodable::TooDeep)?;
        merge_request(&mut nested, payload(wire_type, &mut bytes)?, levels_left)?;
        op.request = Some(Request::RequestTxn(nested));
    }
    Ok(op)
}

/// A `TxnResponse` that decodes at any depth. Only for replies of the local state machine, which are as deep as their requests.
#[derive(Debug, Default)]
pub(crate) struct TxnReply(pub(crate) TxnResponse);

fn response_op(mut bytes: Bytes) -> Result<ResponseOp, DecodeError> {
    let mut op = ResponseOp::default();
    while bytes.has_remaining() {
        match decode_key(&mut bytes)? {
            (TXN_FIELD, wire_type) => {
                op.response =
                    Some(Response::ResponseTxn(TxnReply::decode(payload(wire_type, &mut bytes)?)?.0));
            }
            (field, wire_type) => op.merge_field(field, wire_type, &mut bytes, DecodeContext::default())?,
        }
    }
    Ok(op)
}

impl Message for TxnReply {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.0.encode_raw(buf);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if field != RESPONSES_FIELD {
            return self.0.merge_field(field, wire_type, buf, context);
        }
        self.0.responses.push(response_op(payload(wire_type, buf)?)?);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::{Compare, PutRequest};

    use super::*;

    fn nested(levels: usize) -> TxnRequest {
        let op = |request| vec![RequestOp { request: Some(request) }];
        let put = op(Request::RequestPut(PutRequest { key: "k".into(), ..PutRequest::default() }));
        let compare = vec![Compare { key: "c".into(), ..Compare::default() }];
        let innermost = TxnRequest { compare, success: put.clone(), failure: put };
        (0..levels).fold(innermost, |inner, level| match op(Request::RequestTxn(inner)) {
            success if level % 2 == 0 => TxnRequest { success, ..TxnRequest::default() },
            failure => TxnRequest { failure, ..TxnRequest::default() },
        })
    }

    #[test]
    fn requests_decode_up_to_the_depth_limit() {
        let encoded = |levels| Bytes::from(nested(levels).encode_to_vec());
        for levels in [0, 1, PROST_DEPTH_MAX, PROST_DEPTH_MAX + 1, DEPTH_MAX] {
            assert_eq!(decode_request(encoded(levels)), Ok(nested(levels)));
            assert_eq!(depth(&nested(levels)), levels);
            assert_eq!(TxnRequest::decode(encoded(levels)).is_ok(), levels <= PROST_DEPTH_MAX);
        }
        assert_eq!(decode_request(encoded(DEPTH_MAX + 1)), Err(Undecodable::TooDeep));
    }

    #[test]
    fn operations_are_counted_without_decoding() {
        let repeated = |inner: TxnRequest, count| {
            let ops = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; count];
            TxnRequest { compare: vec![Compare::default(); count], success: ops.clone(), failure: ops }
        };
        let levels = |counts: &[usize]| {
            let txn = counts.iter().fold(TxnRequest::default(), |inner, count| repeated(inner, *count));
            has_too_many_ops(&txn.encode_to_vec(), 128)
        };
        assert!(!levels(&[128]) && !levels(&[64, 64]));
        assert!(levels(&[1000]) && levels(&[1000, 1]), "one list is too long");
        assert!(levels(&[20, 20, 20]), "each path is short, and the tree is large");
        assert!(has_too_many_ops(&[0x0a, 0].repeat(10_000), 128), "comparisons count too");
    }

    #[test]
    fn damaged_requests_decode_as_with_prost() {
        let good = nested(3).encode_to_vec().repeat(2);
        for (at, byte) in (0..good.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut bytes = good.clone();
            bytes[at] = byte;
            assert_eq!(
                decode_request(bytes.clone().into()).ok(),
                TxnRequest::decode(&bytes[..]).ok(),
                "{bytes:?}"
            );
        }
    }
}
