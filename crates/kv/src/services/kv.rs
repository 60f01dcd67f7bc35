//! `etcdserverpb.KV`: reads and writes.

use std::sync::Arc;

use pontoon_proto::etcdserverpb::kv_server::Kv;
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::lists::takes_encoded;
use super::range_stream::RangeStream;
use super::session::Session;
use super::{EtcdServices, gather, list_limit, put_position, write_id};
use crate::auth::{Access, authorize_txn};
use crate::check;
use crate::command::Command;
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::idempotency_key::IdempotencyKey;
use crate::limits::responses::Meter;
use crate::mvcc::state::Keyspace;
use crate::mvcc::txn;
use crate::nesting::{self, DEPTH_MAX, TxnReply};

/// Authorizes a read-only transaction. It attaches no key to a lease, so no lease is looked up.
fn authorize_read_only(session: &Session, r: &TxnRequest) -> Result<(), Status> {
    let authorized = authorize_txn(&session.control().auth, &session.caller, r, &mut |_| Ok(Vec::new()));
    authorized.map_err(|fault| fault.status())
}

/// The KV handlers that both tonic and the fast path in `fast_path.rs` call.
impl<C: Consensus> EtcdServices<C> {
    pub(super) async fn range_in(
        &self,
        keyspace: &Session,
        r: RangeRequest,
    ) -> Result<Response<RangeResponse>, Status> {
        check::check_range(&r).map_err(EtcdError::status)?;
        if !r.serializable {
            self.read_barrier(keyspace).await?;
        }
        keyspace.permit(Access::Read, &r.key, &r.range_end)?;
        let is_short = r.range_end.is_empty();
        let read = move |reader: &Arc<Keyspace>, meter: &mut Meter| reader.read_range(&r, meter);
        let (mut response, meter) = gather(&keyspace.keyspace, is_short, read).await?;
        keyspace.check_unchanged()?;
        self.complete(keyspace, &mut response.header);
        Ok(meter.respond(response))
    }

    pub(super) async fn put_in(
        &self,
        keyspace: &Session,
        id: Option<IdempotencyKey>,
        r: PutRequest,
    ) -> Result<Response<PutResponse>, Status> {
        check::check_put(&r).map_err(EtcdError::status)?;
        self.check_quota(keyspace, id, r.key.len() + r.value.len()).await?;
        if r.prev_kv || r.ignore_value {
            Box::pin(self.check_reads_of_op(keyspace, Op::RequestPut(r.clone()))).await?;
        }
        let command = Command::encode_put(&r);
        // Free the request now: its key and value keep their whole receive buffer alive, and the proposal may
        // wait a long time.
        drop(r);
        let mut response: PutResponse = self.propose(keyspace, id, command).await?;
        self.complete(keyspace, &mut response.header);
        self.answer(keyspace, id, response).await
    }

    pub(super) async fn txn_in(
        &self,
        keyspace: &Session,
        id: Option<IdempotencyKey>,
        r: TxnRequest,
    ) -> Result<Response<TxnResponse>, Status> {
        check::check_txn(&r, self.limits().txn_ops_max).map_err(EtcdError::status)?;
        if txn::is_read_only(&r) {
            if !txn::is_serializable(&r) {
                self.read_barrier(keyspace).await?;
            }
            authorize_read_only(keyspace, &r)?;
            let read = move |reader: &Arc<Keyspace>, meter: &mut Meter| reader.read_only_txn(&r, meter);
            let (mut response, meter) = gather(&keyspace.keyspace, false, read).await?;
            keyspace.check_unchanged()?;
            self.complete(keyspace, &mut response.header);
            let mut response = meter.respond(response);
            if id.is_some() {
                put_position(keyspace, response.metadata_mut());
            }
            return Ok(response);
        }
        // The replicas could not decode a deeper one. Only a caller in this process can have bypassed the request's decoder.
        if nesting::depth(&r) > DEPTH_MAX {
            return Err(EtcdError::TooManyOps.status());
        }
        if txn::puts(&r) {
            if id.is_none() && keyspace.admits_compactor(&r) {
                let mut response = Box::pin(self.execute_past_quota(keyspace, r)).await?;
                self.complete(keyspace, &mut response.header);
                return self.answer(keyspace, id, response).await;
            }
            self.check_quota(keyspace, id, r.encoded_len()).await?;
        }
        list_limit::check_txn_response_size(keyspace, &r).await?;
        self.check_reads(keyspace, &r).await?;
        // Encode in a separate statement, so that the request's memory is freed before the proposal is awaited.
        let command = Command::Txn(r).encode();
        let TxnReply(mut response) = self.propose(keyspace, id, command).await?;
        self.complete(keyspace, &mut response.header);
        self.answer(keyspace, id, response).await
    }
}

#[tonic::async_trait]
impl<C: Consensus> Kv for EtcdServices<C> {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        if takes_encoded(&request) {
            return self.read_list(request).await;
        }
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        self.range_in(&keyspace, request.into_inner()).await
    }

    type RangeStreamStream = RangeStream;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.read_range_stream(request).await
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let id = write_id(request.metadata().as_ref())?;
        self.put_in(&keyspace, id, request.into_inner()).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let id = write_id(request.metadata().as_ref())?;
        let r = request.into_inner();
        check::check_delete_range(&r).map_err(EtcdError::status)?;
        list_limit::check_delete_response_size(&keyspace, &r).await?;
        if r.prev_kv {
            self.check_reads_of_op(&keyspace, Op::RequestDeleteRange(r.clone())).await?;
        }
        let command = Command::DeleteRange(r).encode();
        let mut response: DeleteRangeResponse = self.propose(&keyspace, id, command).await?;
        self.complete(&keyspace, &mut response.header);
        self.answer(&keyspace, id, response).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let id = write_id(request.metadata().as_ref())?;
        self.txn_in(&keyspace, id, request.into_inner()).await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        // Compaction needs the root role. That is checked here and not at apply time, where stores of earlier
        // releases accept a compaction from any user and the replicas would diverge.
        keyspace.permit_admin()?;
        let id = write_id(request.metadata().as_ref())?;
        let r = request.into_inner();
        let mut response: CompactionResponse =
            self.propose(&keyspace, id, Command::Compact(r).encode()).await?;
        if r.physical {
            tokio::select! {
                biased;
                () = keyspace.compacted(r.revision) => {}
                // The compaction is committed, and a closed replica removes no more versions.
                () = keyspace.ended() => {}
            }
        }
        self.complete(&keyspace, &mut response.header);
        self.answer(&keyspace, id, response).await
    }
}
