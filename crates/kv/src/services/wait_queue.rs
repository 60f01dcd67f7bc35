//! Named wait queues, the common basis of locks and elections.
//!
//! A queue entry is a key `NAME/LEASE` that is attached to the lease. The key with the lowest create revision is at the
//! front. etcd's client-side lock and election libraries use the same keys, so both kinds of client share a queue.
//!
//! A cancelled call deletes its key. An earlier attempt of a [resumed](Resumable) call may do that at any later time, even while the
//! client holds the lock. So the resumed call writes the key again, and an attempt deletes only the version that it has written.

use bytes::{Bytes, BytesMut};
use pontoon_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use pontoon_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::response_op::Response as Done;
use pontoon_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, PutRequest,
    RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use pontoon_proto::metadata::ACCESS_REVISION;
use pontoon_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use super::open_call::{OpenCall, Permission};
use super::resumable::Resumable;
use super::session::Session;
use super::{EtcdServices, LEASE_COST_BYTES, blocking, lease};
use crate::access::Authorization;
use crate::auth::{Access, AuthStore, Caller};
use crate::command::Command;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::error::outcome;
use crate::mvcc::key_changes::KeyChanges;
use crate::mvcc::state::Keyspace;

/// The TTL of the lease that is granted to a caller without one. etcd's default.
const LEASE_TTL_SECONDS: i64 = 60;

/// An entry in the wait queue of a lock or an election.
#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The create revision of the entry's key, which determines its position in the queue.
    pub(super) since: i64,
    /// Whether the entry's key holds the value that the caller passed. A key that already existed may hold a
    /// different value.
    pub(super) has_value: bool,
}

/// The start and the exclusive end of a queue's keys.
pub(super) fn bounds(name: &[u8]) -> (Bytes, Bytes) {
    let mut start = BytesMut::with_capacity(name.len() + 1);
    start.extend_from_slice(name);
    start.extend_from_slice(b"/");
    let mut end = start.clone();
    end[name.len()] = b'/' + 1;
    (start.freeze(), end.freeze())
}

/// The request for the front entry of a queue, or for the entry just before the create revision `before`.
pub(super) fn nearest(name: &[u8], before: Option<i64>) -> RangeRequest {
    let (key, range_end) = bounds(name);
    let order = if before.is_some() { SortOrder::Descend } else { SortOrder::Ascend };
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: before.map_or(0, |revision| revision - 1),
        ..RangeRequest::default()
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Builds a transaction that depends on a key's create revision; 0 means that the key does not exist.
pub(super) fn if_made_at(key: &Bytes, revision: i64, then: Op, otherwise: Option<Op>) -> Command {
    if_equal(key, (CompareTarget::Create, TargetUnion::CreateRevision(revision)), then, otherwise)
}

fn if_equal(
    key: &Bytes,
    (target, value): (CompareTarget, TargetUnion),
    then: Op,
    otherwise: Option<Op>,
) -> Command {
    Command::Txn(TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key.clone(),
            target_union: Some(value),
            ..Compare::default()
        }],
        success: vec![op(then)],
        failure: otherwise.into_iter().map(op).collect(),
    })
}

/// A guard that removes a caller's queue entry if its call is cancelled before the entry reaches the front.
pub(super) struct Waiting<C: Consensus> {
    services: EtcdServices<C>,
    keyspace: Session,
    /// The key and the revision at which this call has written it; `None` if the call has only found the key.
    key: Option<(Bytes, i64)>,
}

impl<C: Consensus> Waiting<C> {
    /// Waits until the entry is at the front of its queue, while the caller may use that queue. Returns false if the entry was deleted.
    pub(super) async fn until_first(
        mut self,
        call: &OpenCall,
        name: &[u8],
        place: &QueueEntry,
    ) -> Result<bool, Status> {
        let needs = |auth: &AuthStore, caller: &Caller| {
            reads_queue(name)(auth, caller)?;
            auth.permit(caller, Access::Write, &place.key, &[])
        };
        let wait = self.services.wait_until_first(&self.keyspace, name, place);
        let waited = call.while_permitted(needs, wait).await;
        // The store that has forwarded the call authorizes it again and resumes it, so the entry must keep its place.
        if waited.as_ref().err().is_none_or(|status| status.metadata().contains_key(ACCESS_REVISION)) {
            self.key = None;
        }
        waited
    }
}

impl<C: Consensus> Drop for Waiting<C> {
    fn drop(&mut self) {
        if let (Some((key, written)), Ok(runtime)) = (self.key.take(), tokio::runtime::Handle::try_current())
        {
            // The entry would block the queue, so it is removed whatever has happened to its caller's authorization.
            let keyspace = Session { authorization: Authorization::default(), ..self.keyspace.clone() };
            let keyspace = match keyspace.caller.clone() {
                Caller::User { name, .. } => Session {
                    caller: Caller::User { name, revision: keyspace.control().auth.revision() },
                    ..keyspace
                },
                Caller::Anonymous => keyspace,
            };
            let services = self.services.clone();
            let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            let unchanged = (CompareTarget::Mod, TargetUnion::ModRevision(written));
            let command = if_equal(&key, unchanged, Op::RequestDeleteRange(delete), None).encode();
            // If deleting the cancelled waiter's key fails, the expiry of its lease removes it from the
            // queue.
            runtime.spawn(async move {
                services.propose::<TxnResponse>(&keyspace, None, command).await.map(drop)
            });
        }
    }
}

impl<C: Consensus> EtcdServices<C> {
    pub(super) async fn delete_key(
        &self,
        keyspace: &Session,
        key: Bytes,
    ) -> Result<DeleteRangeResponse, Status> {
        let command = Command::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
        self.propose(keyspace, None, command.encode()).await
    }

    /// Appends an entry to a queue, or finds the lease's existing one.
    pub(super) async fn enqueue(
        &self,
        keyspace: &Session,
        name: &[u8],
        lease: i64,
        value: Bytes,
        resumable: Resumable,
    ) -> Result<(QueueEntry, Waiting<C>), Status> {
        self.check_quota(keyspace, None, name.len() + value.len() + LEASE_COST_BYTES).await?;
        let is_resumed = resumable.position.is_some();
        let lease = match lease {
            0 => {
                let id = if resumable.lease > 0 { resumable.lease } else { lease::random_id()? };
                let grant = Command::LeaseGrant(LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id }).encode();
                match self.propose::<LeaseGrantResponse>(keyspace, None, grant).await {
                    // An earlier attempt has granted the lease.
                    Err(status) if is_resumed && status.code() == Code::FailedPrecondition => id,
                    granted => granted?.id,
                }
            }
            lease => lease,
        };
        let mut key = bounds(name).0.to_vec();
        key.extend_from_slice(format!("{lease:x}").as_bytes());
        let key = Bytes::from(key);
        let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
        let if_found = match is_resumed {
            true => Op::RequestPut(PutRequest { prev_kv: true, ..put.clone() }),
            false => Op::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() }),
        };
        let command = if_made_at(&key, 0, Op::RequestPut(put), Some(if_found));
        let done: Result<TxnResponse, Status> = self.propose(keyspace, None, command.encode()).await;
        let done = done.map_err(|status| match status.code() {
            // Report NOT_FOUND as UNKNOWN, as etcd does: its lock and election services call the KV service
            // through a client, which loses the status code.
            Code::NotFound => Status::unknown(status.message()),
            _ => status,
        })?;
        let revision = done.header.map_or(0, |header| header.revision);
        let mut place = QueueEntry { key, lease, since: revision, has_value: true };
        if !done.succeeded {
            let found = match done.responses.into_iter().next().and_then(|r| r.response) {
                Some(Done::ResponseRange(r)) => r.kvs.into_iter().next(),
                Some(Done::ResponsePut(r)) => r.prev_kv,
                _ => None,
            };
            let kv = found.ok_or_else(|| {
                outcome::internal("pontoon: the caller's key in the wait queue was neither created nor found")
            })?;
            (place.since, place.has_value) = (kv.create_revision, is_resumed || kv.value == value);
        }
        let key = (done.succeeded || is_resumed).then(|| (place.key.clone(), revision));
        Ok((place, Waiting { services: self.clone(), keyspace: keyspace.clone(), key }))
    }

    /// Waits until an entry is at the front of its lock's or election's queue. Returns false if the entry was
    /// deleted, by a client or with its lease.
    ///
    /// Reads of the local state suffice, because no entry is ever inserted ahead of an existing one.
    async fn wait_until_first(
        &self,
        keyspace: &Session,
        name: &[u8],
        place: &QueueEntry,
    ) -> Result<bool, Status> {
        // Read only keys. Otherwise each waiter would keep the value of the preceding queue entry in memory.
        let previous = RangeRequest { keys_only: true, ..nearest(name, Some(place.since)) };
        while let Some(ahead) = self.first(keyspace, previous.clone()).await? {
            loop {
                let keys = [&ahead.key, &place.key].map(|key| (key.clone(), Bytes::new()));
                let changes = KeyChanges::of(&keyspace.keyspace, keys);
                let now = self.get(keyspace, &ahead.key)?;
                if now.is_none_or(|kv| kv.create_revision != ahead.create_revision) {
                    break;
                }
                if self.get(keyspace, &place.key)?.is_none_or(|kv| kv.create_revision != place.since) {
                    return Ok(false);
                }
                keyspace.next_change(changes).await?;
            }
        }
        self.read_barrier(keyspace).await?;
        Ok(self.get(keyspace, &place.key)?.is_some_and(|kv| kv.create_revision == place.since))
    }

    /// Reads the first key of a range from the locally applied state.
    pub(super) async fn first(
        &self,
        keyspace: &Session,
        range: RangeRequest,
    ) -> Result<Option<KeyValue>, Status> {
        let found =
            blocking(&keyspace.keyspace, move |keyspace| keyspace.range(&range).map_err(|e| e.0)).await?;
        Ok(found.kvs.into_iter().next())
    }

    /// Reads one key, without its value, from the locally applied state.
    fn get(&self, keyspace: &Keyspace, key: &Bytes) -> Result<Option<KeyValue>, Status> {
        let range = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        let found = keyspace.range(&range).map_err(|e| e.0.status())?;
        Ok(found.kvs.into_iter().next())
    }
}

/// Returns the permission to read a queue's keys.
pub(super) fn reads_queue(name: &[u8]) -> impl Permission + Copy {
    move |auth: &AuthStore, caller: &Caller| {
        let (start, end) = bounds(name);
        auth.permit(caller, Access::Read, &start, &end)
    }
}

/// Checks that the caller may read a queue's keys.
pub(super) fn permit_queue(session: &Session, name: &[u8]) -> Result<(), Status> {
    reads_queue(name)(&session.control().auth, &session.caller).map_err(EtcdError::status)
}

/// Checks that the name of a lock or election leaves space for the lease id within the key length limit.
pub(super) fn check_name(name: &[u8]) -> Result<(), Status> {
    // The key is the name, a slash, and up to 16 hexadecimal digits of the lease id.
    if name.len() + 17 > crate::mvcc::records::KEY_BYTES_MAX {
        return Err(EtcdError::RequestTooLarge.status());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_has_only_its_own_keys() {
        let (start, end) = bounds(b"my");
        assert_eq!((&start[..], &end[..]), (&b"my/"[..], &b"my0"[..]));
        for (key, inside) in [(&b"my/1f"[..], true), (b"my", false), (b"my0", false), (b"mx/1", false)] {
            assert_eq!(start <= key && key < &end[..], inside, "{key:?}");
        }
    }
}
