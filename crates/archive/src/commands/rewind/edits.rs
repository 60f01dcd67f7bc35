//! Writes the edits of a rewind: staged and published as one revision if the caller can, and otherwise as transactions.

use bytes::Bytes;
use pontoon_common::random_id;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::response_op::Response;
use pontoon_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use pontoon_proto::v1::{RewindAction, RewindEdit, RewindStep};

use super::client::Keyspace;
use super::old_state::{OldState, OldValue};

/// The most keys and bytes in one transaction through the etcd API, well below the stores' default limits.
const TXN_KEYS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 256 * 1024;
/// The most bytes in one transaction of an operator's rewind, well below the limit of a Raft log entry.
const REWRITE_BYTES_MAX: usize = 8 << 20;
/// The most bytes in one staged chunk.
const CHUNK_BYTES_MAX: usize = 512 << 10;
/// An upper bound on the bytes that frame one key's change in a transaction.
const EDIT_OVERHEAD_BYTES: usize = 64;

/// A put or deletion that rewinds one key. It is applied only if no client has changed the key since it was
/// read.
pub(super) struct Edit {
    pub(super) key: Bytes,
    /// The key's mod revision when it was read; 0 if the key did not exist.
    pub(super) mod_revision: i64,
    /// `None` deletes the key.
    pub(super) value: Option<OldValue>,
}

/// Splits edits into the requests that the caller sends.
pub(super) fn split<'a>(mut edits: &'a [Edit], keyspace: &Keyspace<'_>) -> Vec<&'a [Edit]> {
    let (keys_max, bytes_max) = match (&keyspace.rewinds, keyspace.is_operator) {
        (Some(_), _) => (usize::MAX, CHUNK_BYTES_MAX),
        (None, true) => (usize::MAX, REWRITE_BYTES_MAX),
        (None, false) => (TXN_KEYS_MAX, TXN_BYTES_MAX),
    };
    let mut parts = Vec::new();
    while !edits.is_empty() {
        let mut bytes = 0;
        let fits = |edit: &&Edit| {
            bytes += EDIT_OVERHEAD_BYTES + 2 * edit.key.len() + edit.value.map_or(0, |value| value.len);
            bytes <= bytes_max
        };
        let part;
        (part, edits) = edits.split_at(edits.iter().take(keys_max).take_while(fits).count().max(1));
        parts.push(part);
    }
    parts
}

fn load(edits: &[Edit], old: &mut OldState) -> std::io::Result<Vec<RewindEdit>> {
    let load = |edit: &Edit| {
        let value = edit.value.map(|value| old.read(value)).transpose()?;
        Ok(RewindEdit { key: edit.key.clone(), mod_revision: edit.mod_revision, value })
    };
    edits.iter().map(load).collect()
}

/// Stages the chunks and publishes them. Returns the positions of the edits that were skipped because a client has changed
/// their key meanwhile, in order.
pub(super) async fn stage_and_publish(
    keyspace: &mut Keyspace<'_>,
    chunks: &[&[Edit]],
    old: &mut OldState,
    to_revision: i64,
) -> anyhow::Result<Vec<u64>> {
    let mut base = RewindStep { attempt: random_id()?.max(1), to_revision, ..RewindStep::default() };
    let published = async {
        for chunk in chunks {
            keyspace.step(RewindStep { edits: load(chunk, old)?, ..base.clone() }).await?;
            base.chunks += 1;
        }
        keyspace.step(RewindStep { action: RewindAction::Publish.into(), ..base.clone() }).await
    };
    let published = published.await;
    // Ignore a failure: the keyspace's leader discards what is left.
    let _ = keyspace.try_step(&RewindStep { action: RewindAction::Discard.into(), ..base }).await;
    Ok(published?.conflicts)
}

/// Writes each part as a transaction. Returns the same as [`stage_and_publish`].
pub(super) async fn transact(
    keyspace: &Keyspace<'_>,
    parts: &[&[Edit]],
    old: &mut OldState,
) -> anyhow::Result<Vec<u64>> {
    let (mut conflicts, mut positions) = (Vec::new(), 0..);
    for part in parts {
        let success = load(part, old)?.into_iter().map(if_unchanged).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let response = keyspace.txn(&txn).await.map_err(|status| keyspace.refusal(&status))?;
        for (outcome, position) in response.responses.into_iter().zip(&mut positions) {
            if !matches!(outcome.response, Some(Response::ResponseTxn(nested)) if nested.succeeded) {
                conflicts.push(position);
            }
        }
    }
    Ok(conflicts)
}

/// Returns the nested transaction that makes an edit unless its key has changed.
fn if_unchanged(RewindEdit { key, mod_revision, value }: RewindEdit) -> RequestOp {
    let is_unchanged = Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    };
    let write = match value {
        Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    };
    let success = vec![RequestOp { request: Some(write) }];
    RequestOp {
        request: Some(Request::RequestTxn(TxnRequest {
            compare: vec![is_unchanged],
            success,
            failure: Vec::new(),
        })),
    }
}
