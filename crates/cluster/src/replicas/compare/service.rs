//! The peer service for replica comparison: returns state hashes, says which states are intact, supplies lost versions, and
//! replaces a state that the leader has found to be wrong.

use std::sync::Arc;

use pontoon_kv::STATE_HASH_VERSION;
use pontoon_node::internal::Need;
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::peer::v1::replicas_server::Replicas;
use pontoon_proto::peer::v1::{
    IntactStatesReply, IntactStatesRequest, ReplaceReply, ReplaceRequest, StateHashOutcome, StateHashReply,
    StateHashRequest, VersionsReply, VersionsRequest,
};
use pontoon_raft_core::types::{GroupId, LogIndex};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{HashMiss, hashed, own_hash};
use crate::handle::StoreHandle;
use crate::net::rpc::check_cluster;
use crate::replicas::repair::intact_here;

/// The most concurrent requests to hash a replica's state. Each holds a read snapshot and uses part of a CPU
/// core.
const HASH_REQUESTS_MAX: usize = 16;

/// The `Replicas` gRPC service of the peer listener.
#[derive(Debug)]
pub struct ReplicasService {
    store: StoreHandle,
    hashing: Arc<Semaphore>,
}

impl ReplicasService {
    /// Creates the service. It rejects requests from other clusters.
    pub fn new(store: StoreHandle) -> Self {
        Self { store, hashing: Arc::new(Semaphore::new(HASH_REQUESTS_MAX)) }
    }
}

#[tonic::async_trait]
impl Replicas for ReplicasService {
    async fn state_hash(
        &self,
        request: Request<StateHashRequest>,
    ) -> Result<Response<StateHashReply>, Status> {
        let StateHashRequest { cluster, group, index, hash_version } = request.into_inner();
        check_cluster(self.store.header.cluster, cluster)?;
        let _place = self
            .hashing
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("too many hash requests are in flight"))?;
        let (group, index) = (GroupId(group), LogIndex(index));
        let hash = match self.store.engine.keyspace(group) {
            _ if hash_version != STATE_HASH_VERSION => Ok(None),
            Some(keyspace) => own_hash(&keyspace, index).await,
            None => self
                .store
                .engine
                .dormant_hash(group, index)
                .await
                .transpose()
                .map_or(Ok(None), |hash| hashed(group, hash)),
        };
        let outcome = match hash {
            Ok(Some(_)) => StateHashOutcome::Done,
            Ok(None) => StateHashOutcome::None,
            Err(HashMiss::Passed) => StateHashOutcome::Passed,
            Err(HashMiss::Behind) => StateHashOutcome::Behind,
        };
        let hash = hash.ok().flatten().unwrap_or_default();
        Ok(Response::new(StateHashReply { outcome: outcome.into(), hash, hash_version: STATE_HASH_VERSION }))
    }

    async fn intact_states(
        &self,
        request: Request<IntactStatesRequest>,
    ) -> Result<Response<IntactStatesReply>, Status> {
        let request = request.into_inner();
        check_cluster(self.store.header.cluster, request.cluster)?;
        let (node, engine) = (self.store.node.clone(), self.store.engine.clone());
        let groups = spawn_blocking(move || intact_here(&node, &engine, &request)).await;
        Ok(Response::new(IntactStatesReply {
            groups: groups.map_err(|_| Status::unavailable("the store is stopping"))?,
        }))
    }

    async fn versions(&self, request: Request<VersionsRequest>) -> Result<Response<VersionsReply>, Status> {
        let request = request.into_inner();
        check_cluster(self.store.header.cluster, request.cluster)?;
        if self.store.node.lost_states().contains(&GroupId(request.group)) {
            return Err(Status::unavailable("the replica is waiting for a new state"));
        }
        let damage = self.store.engine.damage();
        let read = spawn_blocking(move || damage.read_versions(&request)).await;
        let read = read.map_err(|_| Status::unavailable("the store is stopping"))?;
        read.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn replace(&self, request: Request<ReplaceRequest>) -> Result<Response<ReplaceReply>, Status> {
        let ReplaceRequest { cluster, group, replica_number, index } = request.into_inner();
        check_cluster(self.store.header.cluster, cluster)?;
        let group = GroupId(group);
        let here = self.store.node.log().replica(group).map(|replica| replica.number);
        if here != Some(replica_number) {
            return Err(Status::not_found(format!(
                "replica {replica_number} of group {group} is not on this store"
            )));
        }
        let reason = format!("it differs from the majority's state after entry {index}");
        tracing::error!(%group, index, "the state of a local replica has diverged: {reason}");
        if self.store.node.wake(group, Need::Now) {
            // The replica was dormant and is only now being opened. The leader asks again to replace its
            // state after the next comparison of the group's replicas.
            return Err(Status::unavailable("the replica is being opened"));
        }
        self.store
            .node
            .try_replace_state(group, reason)
            .await
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(ReplaceReply {}))
    }
}
