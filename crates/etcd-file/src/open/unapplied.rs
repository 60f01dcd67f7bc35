//! Decides which commands at the end of a member's WAL have effects that its database lacks.
//!
//! The database's applied index alone does not tell. etcd 3.4 saves that index only with changes of keys and users, so even
//! after a clean shutdown the WAL may end with later commands: lease operations, and writes that had no effect. So each
//! command is evaluated against the database.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::request_op::Request;
use pontoon_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use super::EtcdFile;
use crate::error::FileError;

/// The fields of etcd's `InternalRaftRequest` that change keys or leases. Commands of the v2 API fail to decode.
#[derive(Clone, PartialEq, Message)]
struct Command {
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete_range: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "8")]
    lease_grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
}

/// Whether a command enables or disables authentication, or changes a user or a role.
fn changes_auth(mut command: Bytes) -> bool {
    while let Ok((tag, wire_type)) = decode_key(&mut command) {
        // These are the field numbers of the auth writes in `InternalRaftRequest`. 1102, 1106, 1107 and 1202
        // are reads.
        let is_write = matches!(tag, 1000 | 1011 | 1100 | 1101 | 1103..=1105 | 1200 | 1201 | 1203 | 1204);
        if is_write && wire_type == WireType::LengthDelimited {
            return true;
        }
        if skip_field(wire_type, tag, &mut command, DecodeContext::default()).is_err() {
            break;
        }
    }
    false
}

/// Counts the commands from the end of a WAL that would change the database. Each is evaluated without the
/// effects of the earlier ones, so the count is approximate: only zero versus non-zero is reliable. A write
/// that etcd refused for lack of permission or quota counts too.
pub(super) fn count(file: &EtcdFile, commands: Vec<Bytes>) -> Result<usize, FileError> {
    let (mut changes, mut writes) = (0, Vec::new());
    // For each lease that the commands grant or revoke, whether it exists after the last of them.
    let mut leases = BTreeMap::new();
    for bytes in commands {
        let Ok(command) = Command::decode(bytes.clone()) else { continue };
        changes += usize::from(changes_auth(bytes));
        leases.extend(command.lease_grant.map(|grant| (grant.id, true)));
        leases.extend(command.lease_revoke.map(|revoke| (revoke.id, false)));
        writes.extend(command.put.map(Request::RequestPut));
        writes.extend(command.delete_range.map(Request::RequestDeleteRange));
        writes.extend(command.txn.map(Request::RequestTxn));
    }
    let stored: BTreeSet<i64> =
        file.leases()?.map(|lease| lease.map(|lease| lease.id)).collect::<Result<_, _>>()?;
    changes += leases.iter().filter(|(id, exists)| stored.contains(id) != **exists).count();
    let mut state = State { keys: BTreeMap::new(), leases: stored };
    // Treat every lease that the commands mention as existing, because a put may have used a lease that was
    // revoked later.
    state.leases.extend(leases.keys());
    let mut ranges = BTreeSet::new();
    writes.iter().for_each(|write| add_ranges(write, &mut ranges));
    if !ranges.is_empty() {
        let (single, wide): (BTreeSet<_>, BTreeSet<_>) =
            ranges.into_iter().partition(|(_, end)| end.is_empty());
        for change in file.changes()? {
            let change = change?;
            let key = change.kv.key.clone();
            if change.deleted {
                state.keys.remove(&key);
            } else if single.contains(&(key.clone(), Bytes::new()))
                || wide.iter().any(|(start, end)| contains(start, end, &key))
            {
                state.keys.insert(key, change.kv);
            }
        }
    }
    Ok(changes + writes.iter().filter(|write| state.is_changed_by(write)).count())
}

/// Whether `key` is in a range of the etcd API. An empty `end` means the single key `start`, and a zero byte means no end.
fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    if end.is_empty() { key == start } else { key >= start && (end == [0] || key < end) }
}

/// Adds to `ranges` the key ranges that must be read to decide whether `request` changes the database.
fn add_ranges(request: &Request, ranges: &mut BTreeSet<(Bytes, Bytes)>) {
    match request {
        Request::RequestDeleteRange(delete) => {
            _ = ranges.insert((delete.key.clone(), delete.range_end.clone()));
        }
        Request::RequestTxn(txn) => {
            ranges.extend(txn.compare.iter().map(|compare| (compare.key.clone(), compare.range_end.clone())));
            let requests = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
            requests.for_each(|request| add_ranges(request, ranges));
        }
        Request::RequestPut(_) | Request::RequestRange(_) => {}
    }
}

/// The part of the database against which WAL commands are evaluated: the leases, and the live keys that the
/// commands refer to.
struct State {
    keys: BTreeMap<Bytes, KeyValue>,
    leases: BTreeSet<i64>,
}

impl State {
    fn range<'a>(&'a self, start: &'a Bytes, end: &'a Bytes) -> impl Iterator<Item = &'a KeyValue> {
        self.keys.range(start.clone()..).map(|(_, kv)| kv).take_while(|kv| contains(start, end, &kv.key))
    }

    fn is_changed_by(&self, request: &Request) -> bool {
        match request {
            Request::RequestRange(_) => false,
            Request::RequestPut(put) => put.lease == 0 || self.leases.contains(&put.lease),
            Request::RequestDeleteRange(delete) => {
                self.range(&delete.key, &delete.range_end).next().is_some()
            }
            Request::RequestTxn(txn) => {
                let branch = if txn.compare.iter().all(|compare| self.holds(compare)) {
                    &txn.success
                } else {
                    &txn.failure
                };
                branch.iter().filter_map(|op| op.request.as_ref()).any(|request| self.is_changed_by(request))
            }
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let (number, value) = match &compare.target_union {
            Some(TargetUnion::Value(value)) => (0, &value[..]),
            Some(
                TargetUnion::Version(n)
                | TargetUnion::CreateRevision(n)
                | TargetUnion::ModRevision(n)
                | TargetUnion::Lease(n),
            ) => (*n, &[][..]),
            None => (0, &[][..]),
        };
        let holds_for = |kv: &KeyValue| {
            let order = match compare.target() {
                CompareTarget::Version => kv.version.cmp(&number),
                CompareTarget::Create => kv.create_revision.cmp(&number),
                CompareTarget::Mod => kv.mod_revision.cmp(&number),
                CompareTarget::Lease => kv.lease.cmp(&number),
                CompareTarget::Value => kv.value[..].cmp(value),
            };
            match compare.result() {
                CompareResult::Equal => order.is_eq(),
                CompareResult::NotEqual => order.is_ne(),
                CompareResult::Greater => order.is_gt(),
                CompareResult::Less => order.is_lt(),
            }
        };
        let mut found = self.range(&compare.key, &compare.range_end).peekable();
        match found.peek() {
            Some(_) => found.all(holds_for),
            // As in etcd, a missing key compares as having version, revisions and lease 0, and fails every
            // comparison of its value.
            None => compare.target() != CompareTarget::Value && holds_for(&KeyValue::default()),
        }
    }
}
