//! `etcdserverpb.Maintenance`: the status and maintenance of one keyspace's replica on this store.

use std::time::Duration;

use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::downgrade_request::DowngradeAction;
use pontoon_proto::etcdserverpb::maintenance_server::Maintenance;
use pontoon_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use pontoon_raft_core::types::StoreId;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{ETCD_VERSION, EtcdServices, blocking, put_position, snapshot};
use crate::command::Command;
use crate::consensus::{Consensus, MoveLeaderError};
use crate::error::{EtcdError, Fault, outcome};
use pontoon_proto::FailureCause;

/// The storage version that `Status` reports, which tools expect to match [`ETCD_VERSION`].
const STORAGE_VERSION: &str = "3.6.0";

/// How long `Defragment` waits for this replica to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Formats an alarm as etcd's `Status` does.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm).map(|kind| kind.as_str_name().to_owned());
    let kind = kind.unwrap_or_else(|_| alarm.alarm.to_string());
    format!("memberID:{} alarm:{kind} ", alarm.member_id)
}

/// Whether etcd accepts this as a version: `3.5`, or a semantic version.
fn is_version(text: &str) -> bool {
    let (core, build) = text.split_once('+').map_or((text, None), |(core, build)| (core, Some(build)));
    let (numbers, pre_release) = core.split_once('-').map_or((core, None), |(core, pre)| (core, Some(pre)));
    let is_number = |n: &str| n.parse::<i64>().is_ok() && n.bytes().all(|b| b.is_ascii_digit());
    let parts: Vec<_> = numbers.split('.').collect();
    let is_plain = pre_release.is_none() && build.is_none();
    (parts.len() == 3 || (parts.len() == 2 && is_plain)) && parts.into_iter().all(is_number)
}

#[tonic::async_trait]
impl<C: Consensus> Maintenance for EtcdServices<C> {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let r = *request.get_ref();
        if r.action == i32::from(AlarmAction::Get) {
            keyspace.permit_user()?;
            self.read_barrier(&keyspace).await?;
            let header = self.header(&keyspace, keyspace.revision());
            return Ok(Response::new(AlarmResponse { header, alarms: keyspace.control().alarms(r.alarm) }));
        }
        if r.alarm == crate::mvcc::control::FENCE_ALARM {
            return Err(Status::invalid_argument("pontoon: this alarm type is reserved"));
        }
        let mut response: AlarmResponse = self.propose(&keyspace, None, Command::Alarm(r).encode()).await?;
        self.complete(&keyspace, &mut response.header);
        Ok(Response::new(response))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_user()?;
        let replica = self.consensus().status(keyspace.group()).unwrap_or_default();
        // Report a size of at least 1, because etcdctl 3.6 divides by it.
        let size = i64::try_from(keyspace.size_bytes()).unwrap_or(i64::MAX).max(1);
        let reclaimable = keyspace.usage().map_or(0, |usage| usage.reclaimable_bytes.cast_signed());
        let mut errors = Vec::new();
        if replica.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        errors.extend(keyspace.control().alarms(AlarmType::None.into()).iter().map(alarm_text));
        let raft_term = keyspace.reported_term(replica.term);
        let mut header = self.header(&keyspace, keyspace.revision());
        if let Some(header) = &mut header {
            header.raft_term = raft_term;
        }
        let mut response = Response::new(StatusResponse {
            header,
            version: ETCD_VERSION.to_owned(),
            db_size: size.saturating_add(reclaimable),
            leader: replica.leader.map_or(0, |store| store.0),
            raft_index: replica.commit_index.0,
            raft_term,
            raft_applied_index: replica.applied_index.0,
            errors,
            db_size_in_use: size,
            is_learner: replica.is_learner,
            storage_version: STORAGE_VERSION.to_owned(),
            db_size_quota: i64::try_from(keyspace.quota_bytes(self.limits())).unwrap_or(i64::MAX),
            downgrade_info: Some(DowngradeInfo::default()),
        });
        put_position(&keyspace, response.metadata_mut());
        Ok(response)
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_admin()?;
        // Try to catch up first, because a compaction that another store has acknowledged may not be applied
        // here yet. As in etcd, the call also works without a quorum.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.read_barrier(&keyspace)).await;
        tokio::select! {
            biased;
            reclaimed = keyspace.reclaim() => reclaimed.map_err(|error| Fault::from(error).status())?,
            () = keyspace.ended() => return Err(outcome::replica_ended()),
        }
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_admin()?;
        let hash = blocking(&keyspace.keyspace, |reader| Ok(reader.hash()?)).await?;
        let header = self.header(&keyspace, keyspace.revision());
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        let revision = request.get_ref().revision;
        keyspace.permit_admin()?;
        let hash =
            blocking(&keyspace.keyspace, move |reader| reader.hash_kv(revision).map_err(|e| e.0)).await?;
        Ok(Response::new(HashKvResponse {
            header: self.header(&keyspace, hash.current_revision),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_admin()?;
        let format = snapshot::Format::wanted(request.metadata())?;
        let place = match format {
            // etcd's tools do not retry. Ours do, and their calls have a short timeout.
            snapshot::Format::Etcd => self.await_snapshot_permit(&keyspace).await?,
            snapshot::Format::Pontoon => self.take_snapshot_permit(&keyspace)?,
        };
        // Keep the versions of an earlier physical compaction out of the snapshot. It is valid with them too.
        let _ = tokio::time::timeout(snapshot::REMOVAL_WAIT_MAX, keyspace.physical.flush()).await;
        let header = self.header(&keyspace, keyspace.revision());
        let call = keyspace.open_call(&request);
        Ok(Response::new(snapshot::stream(keyspace, call, header, STORAGE_VERSION, format, place)))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let keyspace = self.session(request.metadata(), request.extensions()).await?;
        keyspace.permit_admin()?;
        let target = StoreId(request.get_ref().target_id);
        let replica = self.consensus().status(keyspace.group()).unwrap_or_default();
        if replica.leader != Some(self.consensus().store_id()) {
            return Err(EtcdError::NotLeader.status());
        }
        match self.consensus().move_leader(keyspace.group(), target).await {
            Ok(()) => {
                let header = self.header(&keyspace, keyspace.revision());
                Ok(Response::new(MoveLeaderResponse { header }))
            }
            Err(MoveLeaderError::BadTarget) => Err(EtcdError::BadLeaderTransferee.status()),
            Err(MoveLeaderError::TimedOut) => Err(FailureCause::Timeout
                .mark(Status::unavailable("etcdserver: request timed out, leader transfer took too long"))),
        }
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        self.session(request.metadata(), request.extensions()).await?.permit_admin()?;
        let DowngradeRequest { action, version } = request.get_ref();
        Err(match DowngradeAction::try_from(*action) {
            // No older etcd member can join the cluster, so every target version is invalid.
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) if is_version(version) => {
                Status::invalid_argument("etcdserver: invalid downgrade target version")
            }
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                Status::invalid_argument("etcdserver: wrong downgrade target version format")
            }
            Ok(DowngradeAction::Cancel) => {
                Status::failed_precondition("etcdserver: no inflight downgrade job")
            }
            Err(_) => Status::unknown("etcdserver: unknown method"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::is_version;

    #[test]
    fn version_strings_are_validated() {
        for good in ["3.4", "3.4.0", "3.6.14-rc.1", "3.5.0+build", "0.0"] {
            assert!(is_version(good), "{good}");
        }
        for bad in ["", "3", "3.", "3.x", "3.4.5.6", "v3.4", "-1.2", "+3.4", "3.4-rc", "three"] {
            assert!(!is_version(bad), "{bad}");
        }
    }
}
