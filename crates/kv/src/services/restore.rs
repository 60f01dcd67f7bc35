//! `pontoon.v1.Restore`: loads an incoming keyspace, changes a keyspace's ownership state, and rewinds it.

use std::sync::Arc;
use std::time::Duration;

use pontoon_proto::etcdserverpb::{AuthDisableResponse, RangeRequest, TxnRequest};
use pontoon_proto::metadata::KEYSPACE_ID;
use pontoon_proto::v1::restore_server::Restore;
use pontoon_proto::v1::{
    FillRequest, FillResponse, FollowRequest, FollowResponse, GiveUpRequest, GiveUpResponse, HandOverRequest,
    HashCopyRequest, HashCopyResponse, LookRequest, LookResponse, MoveState, OpenRequest, OpenResponse,
    Replay, RewindAction, RewindState, RewindStep, RewriteRequest, RewriteResponse, ScanRequest,
    ScanResponse,
};
use prost::Message as _;
use tonic::{Code, Request, Response, Status, Streaming};

use super::rewind_audit::{audited, describe};
use super::session::Session;
use super::{EtcdServices, blocking, compat};
use crate::archive::term_base_now;
use crate::auth::Access;
use crate::check;
use crate::command::{Command, RestoreStep};
use crate::consensus::Consensus;
use crate::error::EtcdError;
use crate::mvcc::state::Keyspace;
use crate::mvcc::txn;
use crate::nesting::{self, PROST_DEPTH_MAX};
use crate::ownership::MOVE_FENCE;

/// The maximum number of attempts at a restore step whose outcome is unknown. Steps are idempotent.
const ATTEMPTS: usize = 5;
const PAUSE: Duration = Duration::from_millis(500);

/// The largest transaction of a rewind.
const REWRITE_BYTES_MAX: usize = 33 << 20;
/// The most keys in the response to a scan.
const SCAN_KEYS_MAX: i64 = 256;

fn undecodable<E>(_: E) -> Status {
    Status::invalid_argument("pontoon: the enclosed request cannot be decoded")
}

impl<C: Consensus> EtcdServices<C> {
    /// Finds the request's keyspace, and checks its id. A delayed request must not reach a later keyspace of the same name.
    fn expected_keyspace<T>(&self, request: &Request<T>) -> Result<Arc<Keyspace>, Status> {
        let keyspace = self.keyspace(request)?;
        match request.metadata().get(KEYSPACE_ID) {
            Some(id) if *id != keyspace.group().0.to_string() => {
                Err(Status::aborted("pontoon: another keyspace has taken this name"))
            }
            _ => Ok(keyspace),
        }
    }

    pub(super) async fn restore_step(
        &self,
        keyspace: &Arc<Keyspace>,
        step: RestoreStep,
    ) -> Result<(), Status> {
        let command = Command::Restore(step).encode();
        let mut attempt = 1;
        loop {
            let done = self.execute::<AuthDisableResponse>(keyspace, command.clone()).await;
            match done {
                Ok(done) => return done.map(drop).map_err(EtcdError::status),
                Err(status) if status.code() == Code::Unavailable && attempt < ATTEMPTS => {
                    attempt += 1;
                    tokio::time::sleep(PAUSE).await;
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Makes the keyspace report terms above `base`.
    async fn raise_term(&self, keyspace: &Arc<Keyspace>, base: u64) -> Result<(), Status> {
        if base > keyspace.control().term_base() {
            self.restore_step(keyspace, RestoreStep::RaiseTerm(base)).await?;
        }
        Ok(())
    }

    /// Lets an incoming keyspace serve, if it has applied exactly `pieces` requests.
    pub(super) async fn open_keyspace(&self, keyspace: &Arc<Keyspace>, pieces: u64) -> Result<(), Status> {
        // A release that cannot read authors must refuse the data directories from here on.
        if keyspace.control().restored_authors() > 0 {
            self.consensus().require_authors(keyspace.group()).await?;
        }
        self.raise_term(keyspace, term_base_now()).await?;
        self.restore_step(keyspace, RestoreStep::End { pieces }).await?;
        self.pass_floor(keyspace).await
    }

    /// Checks that a keyspace stays within twice its quota if a rewind adds `bytes` to it.
    fn check_rewind_fits(&self, session: &Session, bytes: u64) -> Result<(), Status> {
        let quota_bytes = session.quota_bytes(self.limits());
        if quota_bytes > 0 && session.size_bytes() + bytes > quota_bytes.saturating_mul(2) {
            return Err(Status::resource_exhausted(
                "pontoon: the rewind would take the keyspace to more than twice its quota; raise that with `pontoon keyspace \
                 set NAME --storage SIZE`",
            ));
        }
        Ok(())
    }

    async fn rewind_step(&self, session: &Session, step: RewindStep) -> Result<RewindState, Status> {
        session.permit_user()?;
        if step.edits.iter().any(|edit| edit.value.is_some()) {
            let staged_bytes = if step.chunks == 0 { 0 } else { session.control().rewind().bytes };
            self.check_rewind_fits(session, staged_bytes + step.encoded_len() as u64)?;
        }
        let command = session.wrap(Command::Restore(RestoreStep::Rewind(step)).encode());
        self.execute_for(session, command).await?.map_err(|error| match error {
            EtcdError::RestoreGivenUp => Status::aborted(
                "pontoon: another rewind of the keyspace has replaced this one, or it has timed out",
            ),
            error => error.status(),
        })
    }
}

#[tonic::async_trait]
impl<C: Consensus> Restore for EtcdServices<C> {
    async fn fill(&self, request: Request<Streaming<FillRequest>>) -> Result<Response<FillResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        compat::fill(self, &keyspace, request.into_inner()).await.map(Response::new)
    }

    async fn look(&self, request: Request<LookRequest>) -> Result<Response<LookResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        self.read_barrier_for(&request, &keyspace).await?;
        let restore = keyspace.unfinished_restore();
        let mut last_change_hash = 0;
        if let Some(last) = restore.filter(|restore| restore.follows).and_then(|restore| restore.last) {
            let keyspace = Arc::clone(&keyspace);
            let hashed =
                pontoon_platform::task::spawn_blocking(move || keyspace.last_change_hash(last.revision))
                    .await;
            last_change_hash =
                hashed.map_err(std::io::Error::other).and_then(|hash| hash).map_err(|error| {
                    Status::unavailable(format!("pontoon: the state cannot be read: {error}"))
                })?;
        }
        Ok(Response::new(LookResponse {
            id: keyspace.group().0,
            restore,
            last_change_hash,
            empty: keyspace.revision() == 1,
            source: self.consensus().restore_source(keyspace.group()).unwrap_or(0),
            revision: keyspace.revision(),
            awaits_restore: restore.is_none() && self.ownership(&keyspace).is_incoming(),
            move_state: Some(keyspace.move_state()),
            fenced: keyspace.fence().is_some(),
            term: keyspace.term().0,
            over_quota: (1..keyspace.size_bytes()).contains(&keyspace.quota_bytes(self.limits())),
        }))
    }

    async fn hash_copy(
        &self,
        request: Request<HashCopyRequest>,
    ) -> Result<Response<HashCopyResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        let _place = self.take_snapshot_permit(&keyspace)?;
        self.read_barrier_for(&request, &keyspace).await?;
        let hash = |keyspace: &Arc<Keyspace>| match keyspace.unchecked_cut()? {
            cut if cut.ownership().is_incoming() => Ok(cut.hash()?),
            // The hash of a keyspace that serves clients needs the rights of `HashKV`.
            _ => Err(EtcdError::RestorePiece.into()),
        };
        let hash = blocking(&keyspace, hash).await?;
        Ok(Response::new(HashCopyResponse { hash, restore: keyspace.unfinished_restore() }))
    }

    async fn hand_over(&self, request: Request<HandOverRequest>) -> Result<Response<MoveState>, Status> {
        let (keyspace, step) = (self.expected_keyspace(&request)?, request.into_inner());
        if step.id & MOVE_FENCE == 0 {
            return Err(Status::invalid_argument("pontoon: the id of a move has its highest bit set"));
        }
        // A keyspace that a standby has taken over must not move to a third cluster.
        keyspace.pass_fence_gate().await?;
        // A keyspace that is taken back by force may have clients that the other cluster has served.
        if step.raise_by > 0 && keyspace.move_state().fence == step.id {
            self.raise_term(&keyspace, term_base_now()).await?;
        }
        let state = self.execute(&keyspace, Command::Restore(RestoreStep::HandOver(step)).encode()).await?;
        state.map(Response::new).map_err(EtcdError::status)
    }

    async fn give_up(&self, request: Request<GiveUpRequest>) -> Result<Response<GiveUpResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        let GiveUpRequest { attempt, pieces } = request.into_inner();
        let command = Command::Restore(RestoreStep::GiveUp { attempt, pieces }).encode();
        let done = self.execute::<AuthDisableResponse>(&keyspace, command).await?;
        done.map_err(EtcdError::status)?;
        Ok(Response::new(GiveUpResponse {}))
    }

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<FollowResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        let applied_range = request.get_ref().replay.as_ref().is_some_and(|it| it.retained_range.is_some());
        if let Some(replay) =
            request.get_ref().replay.as_ref().filter(|_| self.ownership(&keyspace).is_incoming())
        {
            self.raise_term(&keyspace, replay.term).await?;
        }
        let changes = request.into_inner();
        self.restore_step(&keyspace, RestoreStep::Follow(changes.encode_to_vec().into())).await?;
        Ok(Response::new(FollowResponse { restore: keyspace.unfinished_restore(), applied_range }))
    }

    async fn open(&self, request: Request<OpenRequest>) -> Result<Response<OpenResponse>, Status> {
        let keyspace = self.expected_keyspace(&request)?;
        let (OpenRequest { mut pieces, continues_history }, load) =
            (request.into_inner(), keyspace.control().restore());
        let load = load.filter(|load| load.follows).ok_or_else(|| EtcdError::RestorePiece.status())?;
        if load.revision == 1 && load.compact_revision < 0 {
            // A compaction to 0 removes nothing, and shows that a blank keyspace no longer awaits its load.
            let replay = Some(Replay { pieces, compact_revision: 0, ..Replay::default() });
            let compaction = FollowRequest { replay, ..FollowRequest::default() }.encode_to_vec();
            self.restore_step(&keyspace, RestoreStep::Follow(compaction.into())).await?;
            pieces += 1;
        }
        self.continue_history(&keyspace, continues_history).await?;
        self.open_keyspace(&keyspace, pieces).await?;
        Ok(Response::new(OpenResponse {
            revision: keyspace.revision(),
            size_bytes: keyspace.size_bytes(),
            quota_bytes: keyspace.quota_bytes(self.limits()),
        }))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let session = self.session(request.metadata(), request.extensions()).await?;
        let range = RangeRequest::decode(request.into_inner().range).map_err(undecodable)?;
        let range = RangeRequest { limit: range.limit.clamp(1, SCAN_KEYS_MAX), ..range };
        check::check_range(&range).map_err(EtcdError::status)?;
        self.read_barrier(&session).await?;
        session.permit(Access::Read, &range.key, &range.range_end)?;
        let read =
            move |keyspace: &Arc<Keyspace>| keyspace.read_range(&range, &mut keyspace.answers().meter());
        let mut response = blocking(&session.keyspace, read).await?;
        session.check_unchanged()?;
        self.complete(&session, &mut response.header);
        let rewind = Some(session.control().rewind().clone());
        Ok(Response::new(ScanResponse { range: response.encode_to_vec().into(), rewind }))
    }

    async fn rewrite(&self, request: Request<RewriteRequest>) -> Result<Response<RewriteResponse>, Status> {
        let session = self.session(request.metadata(), request.extensions()).await?;
        let audit = request.extensions().get().cloned();
        let described = describe(request.get_ref());
        let RewriteRequest { txn: encoded, step, .. } = request.into_inner();
        if let Some(step) = step {
            let audit = audit.filter(|_| step.action() == RewindAction::Publish);
            let rewind = Some(audited(audit, described, self.rewind_step(&session, step)).await?);
            return Ok(Response::new(RewriteResponse { rewind, ..RewriteResponse::default() }));
        }
        if encoded.len() > REWRITE_BYTES_MAX {
            return Err(EtcdError::RequestTooLarge.status());
        }
        let txn = TxnRequest::decode(encoded).map_err(undecodable)?;
        if nesting::depth(&txn) > PROST_DEPTH_MAX {
            return Err(EtcdError::TooManyOps.status());
        }
        check::check_txn(&txn, usize::MAX).map_err(EtcdError::status)?;
        if txn::puts(&txn) {
            self.check_rewind_fits(&session, txn.encoded_len() as u64)?;
        }
        let response = audited(audit, described, self.execute_past_quota(&session, txn)).await?;
        Ok(Response::new(RewriteResponse { txn: response.encode_to_vec().into(), rewind: None }))
    }
}
