//! The etcd KV API of one keyspace.

use std::time::Duration;

use bytes::Bytes;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op,
};
use pontoon_proto::mvccpb::KeyValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::call::{Caller, Kind};
use crate::error::CallError;
use crate::session::SessionStatus;

/// A handle to one keyspace, returned by [`Client::keyspace`](crate::Client::keyspace). Cheap to clone.
///
/// # Deadlines
/// Every call returns within its timeout, which covers the wait for a connection and all attempts.
///
/// # Cancel safety
/// Dropping the future of a *read* is always safe. Dropping the future of a *write* leaves its outcome
/// unknown: the write may be applied, possibly later, or not at all. Its idempotency key is dropped too, so
/// repeating the call is a separate write. Other calls on the same connection are not affected.
#[derive(Clone, Debug)]
pub struct Keyspace {
    caller: Caller,
}

/// Expands to a closure that sends one attempt of a call through the generated gRPC KV client.
macro_rules! kv {
    ($self:ident, $method:ident) => {{
        let limit = $self.caller.response_bytes_max;
        move |channel, request| async move {
            KvClient::new(channel).max_decoding_message_size(limit).$method(request).await
        }
    }};
}

impl Keyspace {
    pub(crate) fn new(caller: Caller) -> Self {
        Self { caller }
    }

    /// Returns this handle with a different per-call timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.caller.timeout = timeout;
        self
    }

    /// Returns the status of the session, the client's set of connections to one store.
    #[must_use]
    pub fn session(&self) -> SessionStatus {
        self.caller.session.status()
    }

    /// Like [`Admin::call_idempotent`](crate::Admin::call_idempotent), for a call that is addressed to this keyspace.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call_idempotent<M, A, S, F>(&self, message: M, send: S) -> Result<A, CallError>
    where
        M: Clone,
        S: FnMut(Channel, Request<M>) -> F,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.caller.call(Kind::Repeatable, message, send).await
    }

    /// Reads one key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`CallError`]. Reads are retried until the timeout.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, CallError> {
        let request = RangeRequest { key: key.into(), limit: 1, ..RangeRequest::default() };
        Ok(self.range(request).await?.kvs.into_iter().next())
    }

    /// Reads a range of keys.
    ///
    /// # Errors
    /// [`CallError`]. Reads are retried until the timeout.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.caller.call(Kind::Repeatable, request, kv!(self, range)).await
    }

    /// Writes one key.
    ///
    /// # Errors
    /// [`CallError`]. Writes are retried until the timeout, and executed at most once.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, CallError> {
        let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        self.put_with(request).await
    }

    /// Writes one key, with all options of a `PutRequest`.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse, CallError> {
        self.caller.call(Kind::Write, request, kv!(self, put)).await
    }

    /// Deletes one key and returns whether it existed.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, CallError> {
        let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        Ok(self.delete_range(request).await?.deleted > 0)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, CallError> {
        self.caller.call(Kind::Write, request, kv!(self, delete_range)).await
    }

    /// Executes an etcd transaction atomically. A read-only transaction is retried like a read.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, CallError> {
        let kind = if only_reads(&request) { Kind::Repeatable } else { Kind::Write };
        self.caller.call(kind, request, kv!(self, txn)).await
    }

    /// Compacts the keyspace's history before a revision.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, CallError> {
        self.caller.call(Kind::Write, request, kv!(self, compact)).await
    }
}

fn only_reads(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(request_op::Request::RequestRange(_)) | None => true,
        Some(request_op::Request::RequestTxn(inner)) => only_reads(inner),
        Some(_) => false,
    })
}
