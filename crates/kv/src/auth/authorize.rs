//! The permissions that a command or a transaction needs.

use bytes::Bytes;
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::{Access, AuthStore, Caller};
use crate::command::{Command, RestoreStep};
use crate::error::{EtcdError, Fault, StoreError};

/// Returns the keys attached to a lease. Changing a lease affects all of them.
type KeysOf<'a, K> = &'a mut dyn FnMut(i64) -> Result<K, StoreError>;

/// The keys of a lease. There may be too many to hold in memory.
pub(crate) trait Keys: IntoIterator<Item = Result<Bytes, StoreError>> {}

impl<K: IntoIterator<Item = Result<Bytes, StoreError>>> Keys for K {}

/// Authorizes a command at apply time.
pub(crate) fn authorize_command(
    auth: &AuthStore,
    caller: &Caller,
    command: &Command,
    keys_of: KeysOf<'_, impl Keys>,
) -> Result<(), Fault> {
    if !auth.is_enabled() {
        return Ok(());
    }
    match command {
        Command::Put(r) => put(auth, caller, r, keys_of),
        Command::DeleteRange(r) => Ok(delete_range(auth, caller, r)?),
        Command::Txn(r) => authorize_txn(auth, caller, r, keys_of),
        Command::LeaseRevoke(r) => lease_keys(auth, caller, r.id, keys_of),
        Command::Auth(_) => Ok(auth.permit_admin(caller)?),
        // At apply time these commands need an authenticated user, but no permission, as in etcd. The KV
        // service requires the root role before it proposes a compaction.
        Command::Compact(_) | Command::LeaseGrant(_) => Ok(auth.permit_user(caller)?),
        Command::Alarm(_) => Ok(auth.permit_admin(caller)?),
        Command::Restore(RestoreStep::Rewind(step)) => {
            Ok(step.edits.iter().try_for_each(|edit| auth.permit(caller, Access::Write, &edit.key, &[]))?)
        }
        // These commands need no check, because only stores propose them.
        Command::LeaseExpire { .. }
        | Command::Quota { .. }
        | Command::AutoCompact { .. }
        | Command::Restore(_) => Ok(()),
    }
}

fn put(
    auth: &AuthStore,
    caller: &Caller,
    r: &PutRequest,
    keys_of: KeysOf<'_, impl Keys>,
) -> Result<(), Fault> {
    auth.permit(caller, Access::Write, &r.key, &[])?;
    if r.lease != 0 {
        // Revoking a lease deletes its keys, so attaching a key to a lease needs write permission on all keys
        // that the lease already has.
        lease_keys(auth, caller, r.lease, keys_of)?;
    }
    if r.prev_kv {
        auth.permit(caller, Access::Read, &r.key, &[])?;
    }
    Ok(())
}

fn delete_range(auth: &AuthStore, caller: &Caller, r: &DeleteRangeRequest) -> Result<(), EtcdError> {
    auth.permit(caller, Access::Write, &r.key, &r.range_end)?;
    if r.prev_kv {
        auth.permit(caller, Access::Read, &r.key, &r.range_end)?;
    }
    Ok(())
}

fn lease_keys(
    auth: &AuthStore,
    caller: &Caller,
    lease: i64,
    keys_of: KeysOf<'_, impl Keys>,
) -> Result<(), Fault> {
    auth.permit_user(caller)?;
    for key in keys_of(lease)? {
        auth.permit(caller, Access::Write, &key?, &[])?;
    }
    Ok(())
}

/// Authorizes a transaction: all its comparisons, and both branches.
pub(crate) fn authorize_txn(
    auth: &AuthStore,
    caller: &Caller,
    r: &TxnRequest,
    keys_of: KeysOf<'_, impl Keys>,
) -> Result<(), Fault> {
    if !auth.is_enabled() {
        return Ok(());
    }
    for compare in &r.compare {
        auth.permit(caller, Access::Read, &compare.key, &compare.range_end)?;
    }
    for RequestOp { request } in r.success.iter().chain(&r.failure) {
        match request {
            Some(Request::RequestRange(r)) => auth.permit(caller, Access::Read, &r.key, &r.range_end)?,
            Some(Request::RequestPut(r)) => put(auth, caller, r, keys_of)?,
            Some(Request::RequestDeleteRange(r)) => delete_range(auth, caller, r)?,
            Some(Request::RequestTxn(r)) => authorize_txn(auth, caller, r, keys_of)?,
            None => {}
        }
    }
    // An empty transaction must not bypass authentication.
    Ok(auth.permit_user(caller)?)
}
