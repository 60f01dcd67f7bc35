//! `v3electionpb.Election`: named elections whose leader publishes a value.

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use pontoon_proto::etcdserverpb::request_op::Request as Op;
use pontoon_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnResponse};
use pontoon_proto::mvccpb::KeyValue;
use pontoon_proto::mvccpb::event::EventType;
use pontoon_proto::v3electionpb::election_server::Election;
use pontoon_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use tonic::{Request, Response, Status};

use super::resumable::Resumable;
use super::session::Session;
use super::wait_queue::{bounds, check_name, if_made_at, nearest, permit_queue, reads_queue};
use super::{EtcdServices, read_events, streams};
use crate::consensus::Consensus;
use crate::mvcc::hub::Interest;
use crate::mvcc::key_changes::KeyChanges;
use crate::mvcc::records::Revision;

/// The size limit of one read of past events, when an `Observe` stream looks for its election leader's next
/// value.
const PAGE_BYTES: usize = 64 * 1024;

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn leader_of(request: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    request.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

/// Watches one election of the etcd Election API, and reports each value that its leaders publish.
struct Observer<C> {
    services: EtcdServices<C>,
    keyspace: Session,
    name: bytes::Bytes,
    /// The key of the election leader that was last reported, and the first revision that has not been
    /// scanned for changes to it.
    following: Option<(KeyValue, i64)>,
}

/// Returns a copy of `kv` without its value, which an idle observer must not keep in memory.
fn without_value(kv: &KeyValue) -> KeyValue {
    KeyValue { key: bytes::Bytes::copy_from_slice(&kv.key), value: bytes::Bytes::new(), ..*kv }
}

impl<C: Consensus> Observer<C> {
    fn answer(&self, kv: KeyValue) -> LeaderResponse {
        LeaderResponse { header: self.services.header(&self.keyspace, kv.mod_revision), kv: Some(kv) }
    }

    /// Waits for the next value that the election's current or next leader publishes.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            let leader = self.following.as_ref().map(|(leader, _)| (leader.key.clone(), bytes::Bytes::new()));
            let changes =
                KeyChanges::of(&self.keyspace.keyspace, [leader.unwrap_or_else(|| bounds(&self.name))]);
            // Record the keyspace's revision before reading the election's leader. Changes after it are read
            // from the history.
            let seen = self.keyspace.revision().max(changes.since - 1);
            if let Some((leader, from)) = self.following.take() {
                if let Some(kv) = self.follow(leader, from, seen).await? {
                    return Ok(self.answer(kv));
                }
                if self.following.is_none() {
                    // The election's leader has resigned or expired. Check again at once, because the next
                    // one may already exist.
                    continue;
                }
            } else if let Some(kv) = self.services.first(&self.keyspace, nearest(&self.name, None)).await? {
                self.following = Some((without_value(&kv), kv.mod_revision.max(seen) + 1));
                return Ok(self.answer(kv));
            }
            let changed = self.keyspace.next_change(changes).await?;
            // The revisions in between may have been compacted.
            if let Some((_, from)) = &mut self.following {
                *from = changed.max(*from);
            }
        }
    }

    /// Scans the events from the revision `from` to at least `last`, and returns the next value that the election's `leader`
    /// has published, if any. Leaves `self.following` as `None` if that leader is gone.
    async fn follow(&mut self, leader: KeyValue, from: i64, last: i64) -> Result<Option<KeyValue>, Status> {
        let (key, range_end) = (leader.key.clone(), bytes::Bytes::new());
        let interest = Interest { key, range_end, puts: true, deletions: true, prev_kv: false };
        let mut from = Revision { main: from, sub: 0 };
        while from.main <= last {
            let interests = [interest.clone()];
            let page = read_events(&self.keyspace.keyspace, move |keyspace| {
                Ok(keyspace.events_for(&interests, from, PAGE_BYTES)?)
            })
            .await?;
            if page.compact_revision >= from.main {
                return Ok(None);
            }
            for event in page.events {
                let deletion = event.r#type == EventType::Delete as i32;
                match event.kv {
                    Some(kv) if kv.key == leader.key && deletion => return Ok(None),
                    Some(kv) if kv.key == leader.key => {
                        self.following = Some((without_value(&kv), kv.mod_revision + 1));
                        return Ok(Some(kv));
                    }
                    _ => {}
                }
            }
            from = Revision { main: page.next, sub: page.rest.unwrap_or(0) };
        }
        self.following = Some((leader, from.main));
        Ok(None)
    }
}

#[tonic::async_trait]
impl<C: Consensus> Election for EtcdServices<C> {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let (call, resumable) = (keyspace.open_call(&request), Resumable::of(request.extensions()));
        let CampaignRequest { name, lease, value } = request.into_inner();
        check_name(&name)?;
        permit_queue(&keyspace, &name)?;
        let (place, waiting) = self.enqueue(&keyspace, &name, lease, value.clone(), resumable).await?;
        if !place.has_value {
            let put =
                PutRequest { key: place.key.clone(), value, lease: place.lease, ..PutRequest::default() };
            let command = if_made_at(&place.key, place.since, Op::RequestPut(put), None);
            let _: TxnResponse = self.propose(&keyspace, None, command.encode()).await?;
        }
        let leads = waiting.until_first(&call, &name, &place).await?;
        if !leads {
            return Err(not_leader());
        }
        let leader = LeaderKey { name, key: place.key, rev: place.since, lease: place.lease };
        let header = self.header(&keyspace, keyspace.revision());
        Ok(Response::new(CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader_of(leader)?;
        let put = PutRequest { key: leader.key.clone(), value, lease: leader.lease, ..PutRequest::default() };
        let command = if_made_at(&leader.key, leader.rev, Op::RequestPut(put), None);
        let mut done: TxnResponse = self.propose(&keyspace, None, command.encode()).await?;
        if !done.succeeded {
            return Err(not_leader());
        }
        self.complete(&keyspace, &mut done.header);
        Ok(Response::new(ProclaimResponse { header: done.header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        self.read_barrier(&keyspace).await?;
        permit_queue(&keyspace, &request.get_ref().name)?;
        let found = self.first(&keyspace, nearest(&request.get_ref().name, None)).await?;
        let kv = found.ok_or_else(|| Status::unknown("election: no leader"))?;
        let header = self.header(&keyspace, keyspace.revision());
        Ok(Response::new(LeaderResponse { header, kv: Some(kv) }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        self.read_barrier(&keyspace).await?;
        let (call, is_wrapped) = (keyspace.open_call(&request), streams::is_wrapped(&request));
        let reported = Resumable::of(request.extensions()).position.filter(|revision| *revision > 0);
        let name = request.into_inner().name;
        permit_queue(&keyspace, &name)?;
        let mut following = None;
        if let Some(revision) = reported {
            // Follow the leader that an earlier attempt has reported last. If that revision is compacted, begin with the current one.
            let written = RangeRequest { revision, min_mod_revision: revision, ..nearest(&name, None) };
            let leader = self.first(&keyspace, written).await.ok().flatten();
            following = leader.map(|kv| (without_value(&kv), revision.saturating_add(1)));
        }
        let observer = Observer { services: self.clone(), keyspace, name, following };
        let answers = stream::unfold(Some((observer, call)), |open| async move {
            let (mut observer, call) = open?;
            let name = observer.name.clone();
            let next = async {
                let answer = observer.next().await?;
                call.confirm(answer.kv.as_ref().map_or(0, |kv| kv.mod_revision)).await.map(|()| answer)
            };
            let answer = call.while_permitted(reads_queue(&name), next).await;
            let next = answer.is_ok().then_some((observer, call));
            Some((answer, next))
        });
        Ok(streams::respond(is_wrapped, answers.boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let leader = leader_of(request.into_inner().leader)?;
        let delete = DeleteRangeRequest { key: leader.key.clone(), ..DeleteRangeRequest::default() };
        let command = if_made_at(&leader.key, leader.rev, Op::RequestDeleteRange(delete), None);
        // Resigning succeeds even if the caller no longer leads.
        let mut done: TxnResponse = self.propose(&keyspace, None, command.encode()).await?;
        self.complete(&keyspace, &mut done.header);
        Ok(Response::new(ResignResponse { header: done.header }))
    }
}
