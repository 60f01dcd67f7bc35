//! Classifies requests for the fair queue.

use bytes::Bytes;
use http::HeaderMap;
use pontoon_flow::fair::{COST_MAX, Kind, LIGHT_COST};
use pontoon_flow::{Class, LARGE_BYTES};
use pontoon_kv::internal::{Account, write_price};
use pontoon_proto::etcdserverpb::RangeRequest;
use pontoon_proto::framing::PREFIX_BYTES;
use pontoon_proto::metadata::CLASS;
use prost::Message as _;

use crate::protocol::methods::Queueing;

/// The unit of cost is the price of a small write in the tenants' accounts.
const UNIT_PRICE: u64 = write_price(0, 0);
/// The base cost of a scan, whose size is unknown in advance. A request bypasses the queue only while its
/// tenant's requests in flight cost less than `LIGHT_COST` in total. With this cost, at most one scan per
/// tenant bypasses the queue at a time.
const SCAN_COST: usize = LIGHT_COST as usize;

/// The parts of a `TxnRequest` that determine its kind and cost. Decoding skips the rest, including nested transactions.
#[derive(prost::Message)]
struct TxnOutline {
    #[prost(message, repeated, tag = "2")]
    success: Vec<OpOutline>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<OpOutline>,
}

#[derive(prost::Message)]
struct OpOutline {
    #[prost(message, optional, boxed, tag = "1")]
    range: Option<Box<RangeRequest>>,
}

impl Queueing {
    /// Returns the kind and cost of a request, given its `message` with the gRPC prefix. A message that cannot be decoded is
    /// charged by its size; the service reports the error.
    pub(super) fn classify(self, message: &Bytes) -> (Kind, u32) {
        let write = write_kind(message.len());
        // Do not decode a large message to classify it: its size alone gives it a high cost, and the service
        // would have to decode it a second time.
        let is_readable = write == Kind::Write && message.len() >= PREFIX_BYTES && message[0] == 0;
        let body = || is_readable.then(|| message.slice(PREFIX_BYTES..));
        let (kind, ops) = match self {
            Self::Write => (write, 0),
            Self::Scan => (Kind::Scan, 0),
            Self::Range => match body().and_then(|body| RangeRequest::decode(body).ok()) {
                Some(range) if is_health_check(&range) => (Kind::Probe, 0),
                Some(range) => (read_kind(std::iter::once(&range)), 0),
                None => (Kind::Scan, 0),
            },
            Self::Txn => match body().and_then(|body| TxnOutline::decode(body).ok()) {
                Some(TxnOutline { success, failure }) => {
                    let ranges = success.iter().chain(&failure).map(|op| op.range.as_deref());
                    let is_read_only = ranges.clone().all(|range| range.is_some());
                    let kind = if is_read_only { read_kind(ranges.flatten()) } else { write };
                    (kind, success.len().max(failure.len()))
                }
                None => (write, 0),
            },
        };
        (kind, cost(kind, message.len(), ops))
    }
}

pub(super) fn write_kind(bytes: usize) -> Kind {
    if (bytes as u64) < LARGE_BYTES { Kind::Write } else { Kind::LargeWrite }
}

/// Returns the cost of a request of `bytes` with `ops` operations.
pub(super) fn cost(kind: Kind, bytes: usize, ops: usize) -> u32 {
    let base = if kind == Kind::Scan { SCAN_COST as u64 - 1 } else { 0 };
    let units = |bytes, ops| write_price(bytes as u64, ops as u64) / UNIT_PRICE;
    (base + units(bytes, 0) + units(0, ops) - 1).min(COST_MAX.into()) as u32
}

/// Returns the cost that only the tenant's account can predict: that of a write's events, or of a scan's response.
pub(super) fn consequences(kind: Kind, account: &Account) -> u32 {
    let price = match kind {
        Kind::Write | Kind::LargeWrite => account.events_per_write(),
        Kind::Scan => account.response_per_call().saturating_sub(SCAN_COST as u64 * UNIT_PRICE),
        _ => 0,
    };
    (price / UNIT_PRICE).min(COST_MAX.into()) as u32
}

/// Returns whether the request is a write that the client marked as elastic (low-priority background work).
/// Flow control already makes such a write yield to all others; in the fair queue its long waits would delay
/// the regular requests of its own keyspace.
pub(super) fn is_elastic_write(headers: &HeaderMap, kind: Kind) -> bool {
    matches!(kind, Kind::Write | Kind::LargeWrite)
        && headers.get(CLASS).is_some_and(|class| class == Class::Elastic.name())
}

/// Returns whether a read is a health check. `etcdctl endpoint health` reads the key `health`, and a
/// Kubernetes API server reads `PREFIX/health`.
fn is_health_check(range: &RangeRequest) -> bool {
    range.range_end.is_empty() && (range.key == "health" || range.key.ends_with(b"/health"))
}

fn read_kind<'a>(mut ranges: impl Iterator<Item = &'a RangeRequest> + Clone) -> Kind {
    if ranges.clone().any(|range| !range.range_end.is_empty()) {
        Kind::Scan
    } else if ranges.all(|range| range.serializable) {
        Kind::LocalRead
    } else {
        Kind::Read
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::etcdserverpb::request_op::Request as Op;
    use pontoon_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

    use super::*;

    fn framed(message: &impl prost::Message) -> Bytes {
        let length = u32::try_from(message.encoded_len()).expect("a short message");
        [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat().into()
    }

    fn range(key: &'static str, end: &'static str, serializable: bool) -> RangeRequest {
        RangeRequest { key: key.into(), range_end: end.into(), serializable, ..RangeRequest::default() }
    }

    fn put(bytes: usize) -> PutRequest {
        PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() }
    }

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> Bytes {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        framed(&TxnRequest { success: ops(success), failure: ops(failure), ..TxnRequest::default() })
    }

    #[test]
    fn requests_are_classified_by_their_messages() {
        let (get, write) = (Op::RequestRange(range("k", "", false)), Op::RequestPut(put(10)));
        let cases = [
            (Queueing::Write, framed(&put(1024)), Kind::Write, 1),
            (Queueing::Write, framed(&put(4096)), Kind::Write, 3),
            (Queueing::Write, framed(&put(20_000)), Kind::Write, COST_MAX),
            (Queueing::Write, framed(&put(1 << 20)), Kind::LargeWrite, COST_MAX),
            (Queueing::Range, framed(&range("k", "", false)), Kind::Read, 1),
            (Queueing::Range, framed(&range("k", "", true)), Kind::LocalRead, 1),
            (Queueing::Range, framed(&range("health", "", false)), Kind::Probe, 1),
            (Queueing::Range, framed(&range("/registry/health", "", false)), Kind::Probe, 1),
            (Queueing::Range, framed(&range("health", "z", false)), Kind::Scan, 4),
            (Queueing::Txn, txn(vec![write.clone()], vec![get.clone()]), Kind::Write, 1),
            (Queueing::Txn, txn(vec![write; 128], vec![]), Kind::Write, 6),
            (Queueing::Txn, txn(vec![get], vec![]), Kind::Read, 1),
            (Queueing::Txn, txn(vec![Op::RequestRange(range("a", "z", true))], vec![]), Kind::Scan, 4),
        ];
        for (at, (call, message, kind, cost)) in cases.into_iter().enumerate() {
            assert_eq!(call.classify(&message), (kind, cost), "case {at}");
        }
    }

    #[test]
    fn malformed_and_compressed_messages_are_charged_too() {
        for message in [&[][..], &[0, 0], &[0, 0, 0, 0, 1, 255], &[1, 0, 0, 0, 0]] {
            let message = Bytes::copy_from_slice(message);
            assert_eq!(Queueing::Range.classify(&message), (Kind::Scan, 4));
            assert_eq!(Queueing::Txn.classify(&message), (Kind::Write, 1));
        }
    }

    #[test]
    fn a_write_pays_for_its_events_and_a_scan_for_its_response() {
        use pontoon_kv::internal::{Accounts, Item};
        let accounts = Accounts::default();
        let account = accounts.of(pontoon_raft_core::types::GroupId(1));
        let costs = || [Kind::Write, Kind::Scan, Kind::Read].map(|kind| consequences(kind, &account));
        assert_eq!(costs(), [0; 3]);
        for (item, count) in
            [(Item::Command, 10), (Item::WatchEvent, 1500), (Item::Call, 1), (Item::SentByte, 16 << 20)]
        {
            account.count(item, count);
        }
        accounts.settle();
        assert_eq!(costs(), [6, COST_MAX, 0]);
    }

    #[test]
    fn only_writes_bypass_the_queue_as_elastic() {
        let request = |class| http::Request::builder().header(CLASS, class).body(()).expect("a header");
        assert!(is_elastic_write(request("elastic").headers(), Kind::Write));
        assert!(!is_elastic_write(request("elastic").headers(), Kind::Scan));
        assert!(!is_elastic_write(request("regular").headers(), Kind::Write));
    }
}
