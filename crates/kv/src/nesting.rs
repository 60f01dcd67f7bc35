//! Transactions that are nested more deeply than prost decodes.
//!
//! prost stops at 100 nested messages, which is 49 nested transactions. etcd allows one for each of its 128 operations. The decoders
//! here descend into nested transactions themselves, and leave all other fields to prost.

use bytes::{Buf, BufMut, Bytes};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::response_op::Response;
use pontoon_proto::etcdserverpb::{RequestOp, ResponseOp, TxnRequest, TxnResponse};
use prost::encoding::{self, DecodeContext, WireType, decode_key};
use prost::{DecodeError, Message};

/// The maximum nesting depth below the outermost transaction. Replicas decode commands with this limit, so it
/// must not depend on a store's settings.
pub(crate) const DEPTH_MAX: usize = 128;

/// The deepest nesting that prost decodes. It is the limit of older stores, which lack `FEATURE_DEEP_TXNS`.
pub(crate) const PROST_DEPTH_MAX: usize = 49;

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
