//! Lazy loading of keyspaces. After a store with many keyspaces starts, the idle ones stay *dormant*: on disk and not
//! opened.
//!
//! A client request, a Raft message or a membership change wakes a keyspace, and the reconciler opens it. If all its
//! replicas are dormant, there is no leader to notice that one of them lacks entries. A store that has started
//! therefore sends the log positions of its dormant replicas to the other stores.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use pontoon_kv::{Engine, Retention};
use pontoon_node::Node;
use pontoon_node::internal::Need;
use pontoon_platform::task::in_order;
use pontoon_proto::peer::v1::dormant_client::DormantClient;
use pontoon_proto::peer::v1::dormant_server::Dormant;
use pontoon_proto::peer::v1::{PositionsReply, PositionsRequest};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::{DEFAULT_GROUP, GroupKind, GroupRecord, META_GROUP, Registry};
use tonic::{Request, Response, Status};

use crate::handle::StoreHandle;
use crate::membership::driver::{is_settled, observed};
use crate::net::rpc;
use crate::replicas::directory::KeyspaceDirectory;

/// The most groups whose log positions are sent in one request. It keeps the request below the peer
/// listener's size limit even with the largest ids and indexes.
const GROUPS_PER_REQUEST_MAX: usize = 512;
/// The retry interval when the log positions of this store's dormant (unopened) replicas cannot be sent to
/// another store.
const RETRY: Duration = Duration::from_secs(2);
/// The time that the readiness check gives another store to compare the log positions of this store's dormant
/// replicas with its own.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a dormant (unopened) replica is queued for opening because its log position differs from
/// that on another store.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time that a status query waits for a dormant (unopened) keyspace to open and have a leader.
/// The query then proceeds anyway.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Leaves idle keyspaces dormant if the store has more than `open_max` replicas. It reads the disk, and must be called
/// before the store serves peers.
pub fn leave(node: &Node, engine: &Engine, open_max: usize, keep: Option<Retention>) {
    // Subtract one for the meta group, which is not a keyspace.
    if node.log().groups().len().saturating_sub(1) <= open_max {
        return;
    }
    // The default keyspace stays open, because health probes use it.
    let mut stays_closed = |group, applied| group != DEFAULT_GROUP && node.leave_dormant(group, applied);
    if let Err(error) = engine.leave_dormant(keep, &mut stays_closed) {
        tracing::warn!(%error, "cannot determine which keyspaces are idle: opening the remaining ones");
    }
    tracing::info!(dormant = node.dormant_count(), "idle keyspaces stay dormant until they are needed");
}

/// Returns whether the local replica can stay dormant (unopened): it is dormant now, and has no pending
/// membership change.
pub(crate) fn stays(node: &Node, record: &GroupRecord) -> bool {
    record.kind() == GroupKind::Kv
        && record.replicas.iter().all(is_settled)
        && node.dormant_at(record.id()).is_some()
}

/// Wakes a dormant keyspace, and waits briefly until it is open and has a leader.
pub async fn awake(node: &Node, directory: &KeyspaceDirectory, group: GroupId) {
    let mut changes = directory.changes();
    if !node.wake(group, Need::Now) {
        return;
    }
    let led = async {
        while !directory.is_open(group) && in_order(changes.changed()).await.is_ok() {}
        node.read_barrier(group).await
    };
    let _ = tokio::time::timeout(WAKE_TIMEOUT, led).await;
}

/// Returns the groups that are dormant (unopened) on this store and have no quorum on the reachable stores,
/// sorted by id.
#[must_use]
pub fn without_quorum(node: &Node, registry: &Registry) -> Vec<GroupId> {
    let alive = observed(node).alive;
    let lacks = |group: &GroupRecord| {
        2 * group.voters().filter(|voter| alive.contains(&voter.store)).count() <= group.voters().count()
    };
    let sorts = registry.groups.sorts().filter(|(first, _)| lacks(first));
    let mut groups: Vec<_> = sorts.flat_map(|(_, alike)| alike.each()).map(GroupRecord::id).collect();
    groups.retain(|group| node.dormant_at(*group).is_some());
    groups.sort_unstable();
    groups
}

/// Exchanges the log positions of dormant replicas with the other stores.
#[derive(Clone, Debug)]
pub struct Positions {
    store: StoreHandle,
}

impl Positions {
    /// Creates the service.
    #[must_use]
    pub fn new(store: StoreHandle) -> Self {
        Self { store }
    }

    /// Sends the log positions of this store's dormant replicas to all other stores. Completes when each
    /// store has received them or was removed.
    pub fn send_to_all(self) -> BoxFuture<'static, ()> {
        async move {
            // Wait for a current registry, because the copy on disk may lack some stores.
            while self.store.node.dormant_count() > 0
                && self.store.node.read_barrier(META_GROUP).await.is_err()
            {
                tokio::time::sleep(RETRY).await;
            }
            let stores: Vec<_> =
                self.store.registry.borrow().stores.values().map(|store| store.id()).collect();
            let others = stores.into_iter().filter(|store| *store != self.store.node.store());
            join_all(others.map(|store| self.send_with_retries(store))).await;
        }
        .boxed()
    }

    /// Returns the local dormant replicas that lack entries which a reachable store has. A store that does not respond within
    /// [`COMPARE_TIMEOUT`] is skipped.
    pub(crate) async fn behind(&self) -> BTreeSet<GroupId> {
        if self.store.node.dormant_count() == 0 {
            return BTreeSet::new();
        }
        let others = observed(&self.store.node)
            .alive
            .into_iter()
            .map(StoreId)
            .filter(|it| *it != self.store.node.store());
        let replies =
            join_all(others.map(|store| tokio::time::timeout(COMPARE_TIMEOUT, self.send_positions(store))));
        replies.await.into_iter().flatten().flatten().flatten().collect()
    }

    async fn send_with_retries(&self, store: StoreId) {
        while self.store.node.dormant_count() > 0
            && self.store.registry.borrow().stores.contains_key(&store.0)
        {
            if observed(&self.store.node).alive.contains(&store.0) {
                match self.send_positions(store).await {
                    Err(status) => {
                        tracing::debug!(%store, %status, "cannot send the positions of dormant replicas yet");
                    }
                    Ok(_) => return,
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Sends the last log indexes of this store's dormant (unopened) replicas to `store`. Returns the groups
    /// in which that store is ahead.
    async fn send_positions(&self, store: StoreId) -> Result<Vec<GroupId>, Status> {
        let mut client = DormantClient::new(self.store.node.transport().channel(store));
        let (mut from, mut behind) = (GroupId(0), Vec::new());
        loop {
            let some = self.store.node.dormant_groups(from, GROUPS_PER_REQUEST_MAX);
            let Some((last, _)) = some.last() else { return Ok(behind) };
            from = GroupId(last.0 + 1);
            let (groups, indexes) = some.into_iter().map(|(group, index)| (group.0, index.0)).unzip();
            let reply = client
                .positions(PositionsRequest { cluster: self.store.header.cluster, groups, indexes })
                .await?;
            behind.extend(reply.into_inner().behind.into_iter().map(GroupId));
        }
    }
}

#[tonic::async_trait]
impl Dormant for Positions {
    async fn positions(
        &self,
        request: Request<PositionsRequest>,
    ) -> Result<Response<PositionsReply>, Status> {
        let PositionsRequest { cluster, groups, indexes } = request.into_inner();
        rpc::check_cluster(self.store.header.cluster, cluster)?;
        let mut behind = Vec::new();
        for (group, index) in groups.into_iter().map(GroupId).zip(indexes) {
            // Check the dormant replicas before the open ones, so that a replica that is opened in between is
            // not missed.
            let dormant = self.store.node.dormant_groups(group, 1).pop().filter(|(found, _)| *found == group);
            let own = dormant.map(|(_, last)| last).or_else(|| Some(self.store.node.progress(group)?.0));
            if own.is_some_and(|own| own.0 > index) {
                behind.push(group.0);
            }
            // Wake the local dormant replica if its last index differs from the sender's. Comparing indexes
            // is enough: a dormant replica has applied its entire log, so equal indexes imply equal entries.
            if self.store.node.dormant_at(group).is_some_and(|own| own.0 != index) {
                self.store.node.wake(group, Need::Soon);
                tokio::time::sleep(WAKE_INTERVAL).await;
            }
        }
        Ok(Response::new(PositionsReply { behind }))
    }
}
