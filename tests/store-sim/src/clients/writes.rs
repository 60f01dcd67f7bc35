//! Puts, deletions and transactions.

use bytes::Bytes;
use pontoon_kv::outcome;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as OpResponse;
use pontoon_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use tonic::Status;

use super::{random_directory, random_key};
use crate::history::{Change, KeyRange, Outcome, Write};
use crate::ledger::Claim;
use crate::tenant::Connection;

pub(super) async fn random(connection: &Connection<'_>) -> Result<(), Status> {
    let (tenant, world) = (connection.tenant, connection.tenant.world());
    let len = if world.chance(30) { 30_000 } else { world.pick([8, 60, 700]).unwrap_or_default() };
    let (key, value) = (random_key(world), tenant.ledger().next_value(len));
    let put = |key| Change::Put { key, value: value.clone(), lease: 0 };
    let (condition, changes) = match world.random(|rng| rng.below(20)) {
        0 => (None, vec![Change::Delete(random_directory(world))]),
        1..4 => (None, vec![Change::Delete(KeyRange::key(key))]),
        4..12 => (None, vec![put(key)]),
        _ => {
            let ledger = tenant.ledger();
            let known = ledger.history.get(&key, i64::MAX).map_or(0, |kv| kv.mod_revision);
            let mut keys = vec![key.clone()];
            for other in [(); 3].map(|()| random_key(world)) {
                if !keys.contains(&other) {
                    keys.push(other);
                }
            }
            let change = |(n, key)| {
                if n == 0 || world.chance(700) { put(key) } else { Change::Delete(KeyRange::key(key)) }
            };
            (Some((key, known)), keys.into_iter().enumerate().map(change).collect())
        }
    };
    send(connection, Write { condition, changes }).await
}

/// Puts a random key.
pub(crate) async fn put(connection: &Connection<'_>) -> Result<(), Status> {
    let (key, value) = (random_key(connection.tenant.world()), connection.tenant.ledger().next_value(8));
    send(connection, Write { condition: None, changes: vec![Change::Put { key, value, lease: 0 }] }).await
}

/// Puts an incompressible value under a key that no other client writes, and returns the value.
pub(crate) async fn put_noise(connection: &Connection<'_>, len: usize) -> Result<Bytes, Status> {
    let mut value = connection.tenant.ledger().next_value(8).to_vec();
    connection.tenant.world().random(|rng| value.resize_with(len, || rng.next_u64() as u8));
    let value = Bytes::from(value);
    let put = Change::Put { key: "/keys/noise".into(), value: value.clone(), lease: 0 };
    send(connection, Write { condition: None, changes: vec![put] }).await.map(|()| value)
}

/// Submits a write whose values the ledger has just issued, and checks its response.
pub(super) async fn send(connection: &Connection<'_>, write: Write) -> Result<(), Status> {
    let (tenant, store) = (connection.tenant, connection.process.store);
    let id = tenant.ledger().submit(write.clone());
    match execute(connection, write).await {
        Ok((header, outcome)) => {
            let revision = header.unwrap_or_default().revision;
            let detail = format_args!("{} write {id} at store {store}, revision {revision}", tenant.name);
            tenant.world().event("write acknowledged", detail);
            tenant.check(|ledger| ledger.claim(revision, Claim::Write(id, outcome)));
            Ok(())
        }
        Err(status) => {
            let is_rejected =
                status.metadata().get(outcome::METADATA).is_some_and(|it| it == outcome::NOT_EXECUTED);
            let detail = format_args!("{} write {id} at store {store}: {}", tenant.name, status.message());
            tenant.world().event(if is_rejected { "write rejected" } else { "write in doubt" }, detail);
            if is_rejected {
                tenant.check(|ledger| ledger.reject(id));
            }
            Err(status)
        }
    }
}

async fn execute(
    connection: &Connection<'_>,
    write: Write,
) -> Result<(Option<ResponseHeader>, Outcome), Status> {
    let mut client = KvClient::new(connection.services.etcd.kv());
    let ops: Vec<_> = write.changes.into_iter().map(op).collect();
    let (compare, failure) = match (write.condition, &ops[..]) {
        (None, [Op::RequestPut(put)]) => {
            let put = connection.call(client.put(connection.request(put.clone()))).await?;
            return Ok((put.header, Outcome { succeeded: true, kvs: put.prev_kv.into_iter().collect() }));
        }
        (None, [Op::RequestDeleteRange(delete)]) => {
            let deleted = connection.call(client.delete_range(connection.request(delete.clone()))).await?;
            return Ok((deleted.header, Outcome { succeeded: true, kvs: deleted.prev_kvs }));
        }
        (None, _) => (Vec::new(), Vec::new()),
        (Some((key, revision)), _) => {
            let compare = Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            (vec![compare], vec![Op::RequestRange(RangeRequest { key, ..RangeRequest::default() })])
        }
    };
    let branch = |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    let txn = TxnRequest { compare, success: branch(ops), failure: branch(failure) };
    let txn = connection.call(client.txn(connection.request(txn))).await?;
    let kvs = txn.responses.into_iter().flat_map(|op| match op.response {
        Some(OpResponse::ResponsePut(put)) => put.prev_kv.into_iter().collect(),
        Some(OpResponse::ResponseDeleteRange(deleted)) => deleted.prev_kvs,
        Some(OpResponse::ResponseRange(range)) => range.kvs,
        other => panic!("a transaction returned {other:?}"),
    });
    Ok((txn.header, Outcome { succeeded: txn.succeeded, kvs: kvs.collect() }))
}

fn op(change: Change) -> Op {
    match change {
        Change::Put { key, value, lease } => {
            Op::RequestPut(PutRequest { key, value, lease, prev_kv: true, ..PutRequest::default() })
        }
        Change::Delete(KeyRange { start, end }) => {
            Op::RequestDeleteRange(DeleteRangeRequest { key: start, range_end: end, prev_kv: true })
        }
    }
}
