//! Decides when a unary call leaves its replica, and whether another one may repeat it.
//!
//! A read is repeated. A write is repeated only if its store has not received it, or reports that it was not executed. Otherwise it
//! fails with an unknown outcome: when a probe of its store times out, or soon after that store's disk has begun to hang or
//! the store was cut off from the quorum. A write stays at a replica that is only behind or without a leader, because that replica
//! will learn its outcome.

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use pontoon_kv::outcome;
use pontoon_node::Node;
use pontoon_node::internal::{Condition, ReplicaHealth};
use pontoon_proto::etcdserverpb::TxnRequest;
use pontoon_proto::etcdserverpb::request_op::Request as Operation;
use pontoon_proto::framing::{message_bytes, payload};
use pontoon_proto::metadata::FENCED;
use pontoon_raft_core::types::StoreId;
use pontoon_transport::internal::{is_unanswered, probe};
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::protocol::methods::{GrpcMethod, Repeat};

/// The interval at which a slow call checks the health of its replica.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A write waits this long for a hanging disk, because its client cannot simply repeat it.
const WRITE_DISK_WAIT_MAX: Duration = Duration::from_secs(2);
/// A write waits this long at a store that is cut off. By then, a probe shows whether another store is really better off.
pub(super) const WRITE_CUT_OFF_WAIT_MAX: Duration = Duration::from_millis(600);
/// An error that comes later is retried only if another replica can serve. Otherwise that one would wait as long for a leader.
pub(super) const RETRIED_ERROR_AGE_MAX: Duration = Duration::from_secs(3);

fn only_reads(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
        Some(Operation::RequestRange(_)) => true,
        Some(Operation::RequestTxn(nested)) => only_reads(nested),
        _ => false,
    })
}

/// Returns whether the bytes are one complete message with a transaction that writes nothing.
fn is_reading_txn(bytes: &[u8]) -> bool {
    message_bytes(bytes) == Some(bytes.len())
        && payload(bytes).is_some_and(|txn| TxnRequest::decode(txn).is_ok_and(|txn| only_reads(&txn)))
}

/// Returns whether the call changes nothing. It decodes a transaction, so only slow and failed calls ask.
pub(super) fn is_read(method: &GrpcMethod, message: impl FnOnce() -> Bytes) -> bool {
    match method.repeat {
        Repeat::Never => false,
        Repeat::Always => true,
        Repeat::IfReadOnly => is_reading_txn(&message()),
    }
}

/// Returns the error of a response, if another replica of the keyspace may not have it.
pub(super) fn transient_error<B>(response: &Response<B>) -> Option<Status> {
    Status::from_header_map(response.headers()).filter(is_transient)
}

/// Returns whether another replica of the keyspace may serve a call that has failed with this status.
pub(super) fn is_transient(status: &Status) -> bool {
    status.code() == Code::Unavailable && !status.metadata().contains_key(FENCED)
}

pub(super) fn is_not_executed(status: &Status) -> bool {
    status.metadata().get(outcome::METADATA).is_some_and(|outcome| outcome == outcome::NOT_EXECUTED)
}

/// The error of an attempt that leaves its store for a healthier one.
pub(super) fn outdone() -> Status {
    Status::unavailable(
        "pontoon: the store of the keyspace cannot be reached: it is silent or cut off, or its disk hangs",
    )
}

/// Returns whether a call leaves `replica` for `other`. `is_overdue` says that the call has waited for [`WRITE_CUT_OFF_WAIT_MAX`],
/// and that the other store has responded meanwhile.
fn leaves(
    replica: &ReplicaHealth,
    other: &ReplicaHealth,
    is_overdue: bool,
    can_repeat: impl FnOnce() -> bool,
) -> bool {
    let ReplicaHealth { store, condition } = replica;
    let has_lost_quorum =
        is_overdue && *condition == Condition::CutOff && other.condition < Condition::Indirect;
    let has_failed =
        store.is_worse_than(&other.store) && (store.has_timed_out || store.disk_wait > WRITE_DISK_WAIT_MAX);
    replica.is_worse_than(other) && (has_failed || has_lost_quorum || can_repeat())
}

/// Calls `check` at an interval, until it returns a value.
pub(super) async fn until_some<T>(mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Some(found) = check() {
            return found;
        }
    }
}

/// Completes when a call should no longer wait for the replica on `store`, because one on the `others` is better.
pub(super) async fn until_outdone(
    node: &Node,
    store: StoreId,
    others: &[StoreId],
    health: impl Fn(StoreId) -> ReplicaHealth,
    can_repeat: impl Fn() -> bool,
) {
    let (transport, mut slow_since) = (node.transport(), None);
    let check = || {
        let (replica, slow_for) = (health(store), slow_since.get_or_insert_with(Instant::now).elapsed());
        let is_better = |other: &StoreId| {
            let is_overdue = CHECK_INTERVAL + slow_for >= WRITE_CUT_OFF_WAIT_MAX
                && !is_unanswered(transport, *other, CHECK_INTERVAL);
            leaves(&replica, &health(*other), is_overdue, &can_repeat)
        };
        let is_outdone = others.iter().any(is_better);
        others.iter().chain([&store]).for_each(|store| probe(transport, *store));
        is_outdone.then_some(())
    };
    until_some(check).await;
}

#[cfg(test)]
mod tests {
    use pontoon_node::internal::{Contact, StoreHealth};
    use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

    use super::*;

    #[test]
    fn a_transaction_is_a_read_only_if_it_is_complete_and_no_branch_writes() {
        let txn = |success: Operation, failure: Operation| TxnRequest {
            success: vec![RequestOp { request: Some(success) }],
            failure: vec![RequestOp { request: Some(failure) }],
            ..TxnRequest::default()
        };
        let framed =
            |txn: TxnRequest| [&[0, 0, 0, 0, txn.encoded_len() as u8], &txn.encode_to_vec()[..]].concat();
        let (get, put) = (
            || Operation::RequestRange(RangeRequest::default()),
            || Operation::RequestPut(PutRequest::default()),
        );
        assert!(is_reading_txn(&framed(txn(get(), Operation::RequestTxn(txn(get(), get()))))));
        assert!(!is_reading_txn(&framed(txn(get(), Operation::RequestTxn(txn(get(), put()))))));
        let writing = framed(txn(get(), put()));
        assert!((0..=writing.len()).all(|bytes| !is_reading_txn(&writing[..bytes])));
    }

    #[test]
    fn a_write_waits_longer_than_a_read_and_neither_leaves_while_all_disks_stall() {
        let disk =
            |millis| StoreHealth { disk_wait: Duration::from_millis(millis), ..StoreHealth::default() };
        let silent = StoreHealth { contact: Contact::Silent, ..disk(0) };
        for (store, other, by_read_and_write) in [
            (disk(1500), disk(0), [true, false]),
            (disk(2100), disk(0), [true, true]),
            (disk(2100), disk(1500), [false, false]),
            (silent, disk(0), [true, false]),
            (StoreHealth { has_timed_out: true, ..silent }, disk(0), [true, true]),
        ] {
            let [store, other] = [store, other].map(|store| ReplicaHealth { store, ..Default::default() });
            let leave = [true, false].map(|is_read| leaves(&store, &other, true, || is_read));
            assert_eq!(leave, by_read_and_write);
        }
    }

    #[test]
    fn a_write_leaves_only_a_replica_that_will_not_learn_its_outcome() {
        use Condition::{Behind, CutOff, Indirect, Leaderless, Serving};
        for (replica, other, is_overdue, by_read_and_write) in [
            (Behind, Serving, true, [true, false]),
            (Leaderless, Serving, true, [true, false]),
            (CutOff, Leaderless, true, [true, true]),
            (CutOff, Serving, false, [true, false]),
            (CutOff, Indirect, true, [true, false]),
            (CutOff, CutOff, true, [false, false]),
        ] {
            let [replica, other] =
                [replica, other].map(|condition| ReplicaHealth { condition, ..Default::default() });
            let leave = [true, false].map(|is_read| leaves(&replica, &other, is_overdue, || is_read));
            assert_eq!(leave, by_read_and_write, "{replica:?} {other:?}");
        }
    }
}
