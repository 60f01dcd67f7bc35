//! The services' interface to consensus; the server implements it for the node, tests for a single machine.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::{ProposeError, ReadError};
use pontoon_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId, Term};
use pontoon_registry::internal::NameFloor;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use crate::error::outcome;
use pontoon_proto::FailureCause;

/// The client-visible status of a group's replica on this store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The store of the group's leader, if one is known.
    pub leader: Option<StoreId>,
    /// The current term.
    pub term: Term,
    /// The last committed entry.
    pub commit_index: LogIndex,
    /// The last applied entry.
    pub applied_index: LogIndex,
    /// The replica on this store does not vote.
    pub is_learner: bool,
}

/// A store of the cluster, as the etcd API shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// The store's id; the API's member id.
    pub id: StoreId,
    /// The store's name; empty if it has never started.
    pub name: String,
    /// The URLs of the store's peer listeners.
    pub peer_urls: Vec<String>,
    /// The URLs of the store's client listeners.
    pub client_urls: Vec<String>,
    /// Whether the store's replica of the keyspace is a learner, which does not vote.
    pub is_learner: bool,
}

/// The reason why a leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveLeaderError {
    /// The target is not a reachable, up-to-date voter of the group, or it has declined the leadership.
    #[error("the target is not a voter of the group, or cannot lead it now")]
    BadTarget,
    /// The leader changed, or the target did not take over in time.
    #[error("the leadership was not transferred in time")]
    TimedOut,
}

/// A change of the cluster's stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Registers a new cluster member in advance, for a store that will join later with this peer address.
    Add {
        /// The peer address, as HOST:PORT.
        peer_address: String,
        /// The store joins as a learner, without a vote until it is promoted.
        learner: bool,
    },
    /// Removes a store permanently.
    Remove(StoreId),
    /// Changes the peer address of a stopped store.
    Readdress(StoreId, String),
    /// Promotes a learner to a voter.
    Promote(StoreId),
}

/// The reason why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberChangeError {
    /// There is no such store, or it is gone.
    #[error("there is no such store")]
    NotFound,
    /// Another store has this peer address.
    #[error("the peer address belongs to another store")]
    AddressExists,
    /// The store is already a voter.
    #[error("the store is not a learner")]
    NotLearner,
    /// The learner has not caught up.
    #[error("the learner is not in sync with the leader")]
    NotReady,
    /// The store cannot be removed, because the cluster cannot operate without it.
    #[error("{0}")]
    Last(String),
    /// The registry has no quorum, or a group would lose its quorum.
    #[error("too many stores are down")]
    Unhealthy,
    /// The change is recorded, but does not hold yet, for this reason.
    #[error("{0}")]
    Pending(String),
    /// The change could not be committed to the registry, the Raft group that holds the cluster's metadata.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Replication of one or many groups, as seen from this store.
pub trait Consensus: Send + Sync + 'static {
    /// Replicates a command and returns the reply of `apply` on this store.
    fn propose(
        &self,
        group: GroupId,
        command: Bytes,
    ) -> impl Future<Output = Result<Bytes, ProposeError>> + Send;

    /// Waits until everything that was acknowledged before the call is applied on this store.
    fn read_barrier(&self, group: GroupId) -> impl Future<Output = Result<LogIndex, ReadError>> + Send;

    /// Returns the status of the group's replica on this store; `None` if there is none.
    fn status(&self, group: GroupId) -> Option<ReplicaStatus>;

    /// Waits until [`Consensus::members`] reflects all membership changes that were acknowledged before the call.
    fn members_barrier(&self) -> impl Future<Output = Result<(), ReadError>> + Send;

    /// The stores that hold the group.
    fn members(&self, group: GroupId) -> Vec<MemberInfo>;

    /// Whether only one store holds the group.
    #[doc(hidden)]
    fn has_one_replica(&self, group: GroupId) -> bool {
        self.members(group).len() == 1
    }

    /// Changes the cluster's membership. Returns the affected store once the change holds: no group counts on a removed
    /// store, and a promoted one votes. Stops waiting for that at `deadline`.
    fn change_members(
        &self,
        change: MemberChange,
        deadline: Instant,
    ) -> impl Future<Output = Result<StoreId, MemberChangeError>> + Send;

    /// Returns the `HOST:PORT` of `store` for the member list, as seen by a client that reached the keyspace
    /// through the address `dialled`. If this returns `None`, the member list uses the dialled host.
    fn member_address(&self, group: GroupId, store: StoreId, dialled: &str) -> Option<String> {
        let _ = (group, store, dialled);
        None
    }

    /// If the host name `dialled` may resolve to any store, returns a host name that reaches the group on this
    /// store only. The member list then derives each store's address from the returned name.
    fn own_host(&self, group: GroupId, dialled: &str) -> impl Future<Output = Option<String>> + Send {
        let _ = (group, dialled);
        std::future::ready(None)
    }

    /// Returns the history that automatic compaction retains in a keyspace, given the store's default. `None`
    /// turns automatic compaction off.
    fn retention(&self, group: GroupId, default: Option<crate::Retention>) -> Option<crate::Retention> {
        let _ = group;
        default
    }

    /// Returns whether `store` is running and advertises a peer address other than `address`. It would then undo a change to
    /// `address`.
    fn advertises_other_address(&self, _store: StoreId, _address: &str) -> bool {
        false
    }

    /// The id of the data from which a keyspace was, or is about to be, restored. Such a keyspace rejects clients while it
    /// is blank.
    fn restore_source(&self, _group: GroupId) -> Option<u64> {
        None
    }

    /// The position of earlier keyspaces with this keyspace's names, which it must pass before it serves clients.
    fn name_floor(&self, _group: GroupId) -> Option<NameFloor> {
        None
    }

    /// Records durably that a keyspace is about to hold key versions that record who wrote them. From then
    /// on, a store of a release that cannot read those versions can neither join the cluster nor open its
    /// data directory.
    fn require_authors(&self, _group: GroupId) -> impl Future<Output = Result<(), Status>> + Send {
        std::future::ready(Ok(()))
    }

    /// Makes another store the group's leader. Only called on the leader's store.
    fn move_leader(
        &self,
        group: GroupId,
        to: StoreId,
    ) -> impl Future<Output = Result<(), MoveLeaderError>> + Send;

    /// The time without a heartbeat after which followers start an election.
    fn election_timeout(&self) -> Duration;

    /// The cluster's id.
    fn cluster_id(&self) -> u64;

    /// This store's id.
    fn store_id(&self) -> StoreId;
}

/// Forwards lease calls to the store of a group's leader, which alone knows the deadlines. The server implements it.
///
/// Requests carry [`AS_LEADER`](pontoon_proto::metadata::AS_LEADER), so that a store that is not the leader rejects
/// them instead of forwarding again. That header proves nothing, so requests also carry the client's credentials for
/// the leader to check: a token in the metadata, or a [`CertificateUser`](crate::CertificateUser) extension, for which the
/// server must vouch.
#[tonic::async_trait]
pub trait LeasesElsewhere: Send + Sync + 'static {
    /// Opens a stream of keep-alives.
    async fn keep_alives(
        &self,
        leader: StoreId,
        group: GroupId,
        requests: Request<mpsc::Receiver<LeaseKeepAliveRequest>>,
    ) -> Result<Streaming<LeaseKeepAliveResponse>, Status>;

    /// Returns a lease's remaining time to live.
    async fn time_to_live(
        &self,
        leader: StoreId,
        group: GroupId,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<LeaseTimeToLiveResponse, Status>;
}

/// Converts an error to the gRPC status that etcd's clients expect. They decide on retries by its message;
/// Pontoon's clients use its gRPC metadata.
#[must_use]
pub fn propose_status(e: &ProposeError) -> Status {
    let status = match e {
        ProposeError::Overloaded { .. } => outcome::too_many_requests(),
        ProposeError::NoSpace { .. } => {
            FailureCause::DiskFull.mark(Status::resource_exhausted(format!("pontoon: {e}")))
        }
        ProposeError::NoLeader => outcome::no_leader(),
        ProposeError::TimedOut => outcome::timed_out(),
        ProposeError::Stopped { .. } => Status::unavailable("etcdserver: server stopped"),
        ProposeError::Dropped | ProposeError::NotLeader { .. } => outcome::leader_changed(),
        ProposeError::NoReplica { .. } => Status::unavailable(format!("pontoon: {e}; try another store")),
    };
    if e.status().executed() == Some(false) { outcome::mark(status, outcome::NOT_EXECUTED) } else { status }
}

/// As [`propose_status`], for reads.
pub(crate) fn read_status(e: &ReadError) -> Status {
    match e {
        ReadError::Overloaded { .. } => outcome::too_many_requests(),
        ReadError::TimedOut => outcome::timed_out(),
        ReadError::Stopped { .. } => Status::unavailable("etcdserver: server stopped"),
        ReadError::NoReplica { .. } => Status::unavailable(format!("pontoon: {e}; try another store")),
    }
}
