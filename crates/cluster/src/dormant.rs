//! A store with many keyspaces opens them by need: after a start, those with nothing to do stay *dormant* on the disk.
//!
//! A request, a message of another replica or a change of its members wakes a keyspace, and the reconciler opens it. Where all
//! replicas of a keyspace are dormant no leader finds out that one of them lacks entries. So a store that has started tells the others
//! how far its dormant replicas are.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use pontoon_kv::{Engine, Retention};
use pontoon_node::meta::{DEFAULT_GROUP, GroupKind, GroupRecord, META_GROUP, Registry};
use pontoon_node::{Need, Node};
use pontoon_proto::peer::v1::dormant_client::DormantClient;
use pontoon_proto::peer::v1::dormant_server::Dormant;
use pontoon_proto::peer::v1::{PositionsReply, PositionsRequest};
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_tls::ClientTls;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use crate::directory::KeyspaceDirectory;
use crate::members::{is_settled, observed};
use crate::peers;

/// Positions in one request: it fits into what a peer listener takes, however large the numbers are.
const TOLD_AT_ONCE: usize = 512;
/// How often a store is tried that cannot be told.
const RETRY: Duration = Duration::from_secs(2);
/// Replicas that differ are woken at this pace.
const WOKEN_EVERY: Duration = Duration::from_millis(2);
/// How long a question about a keyspace waits for it to be open and led. It is answered in any case.
const AWAKE_MAX: Duration = Duration::from_secs(1);

/// Leaves the keyspaces dormant that have nothing to do, if the store has more replicas than `open_max`. Reads the disk; to be called
/// before peers are served.
pub fn leave(node: &Node, engine: &Engine, open_max: usize, keep: Option<Retention>) {
    // One of them is the registry.
    if node.log().groups().len().saturating_sub(1) <= open_max {
        return;
    }
    // Probes ask the default keyspace.
    let mut stays_closed = |group, applied| group != DEFAULT_GROUP && node.leave_dormant(group, applied);
    if let Err(error) = engine.leave_dormant(keep, &mut stays_closed) {
        tracing::warn!(%error, "cannot tell of all keyspaces whether they have something to do: the rest are opened");
    }
    tracing::info!(dormant = node.dormant_count(), "idle keyspaces are opened when they are needed");
}

/// Whether the replica here is dormant, and the registry has nothing for it to do.
pub(crate) fn stays(node: &Node, record: &GroupRecord) -> bool {
    record.kind() == GroupKind::Kv
        && record.replicas.iter().all(is_settled)
        && node.dormant_at(record.id()).is_some()
}

/// Wakes a keyspace if it is dormant, and then waits a moment until it is open and knows its leader.
pub async fn awake(node: &Node, directory: &KeyspaceDirectory, group: GroupId) {
    let mut changes = directory.changes();
    if !node.wake(group, Need::Now) {
        return;
    }
    let led = async {
        while !directory.is_open(group) && changes.changed().await.is_ok() {}
        node.read_barrier(group).await
    };
    let _ = tokio::time::timeout(AWAKE_MAX, led).await;
}

/// The dormant groups that could not elect a leader now, sorted.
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

/// Tells other stores how far the dormant replicas here are, and hears the same from them.
#[derive(Clone, Debug)]
pub struct Positions {
    node: Node,
    registry: watch::Receiver<Arc<Registry>>,
    cluster: u64,
    links: Option<ClientTls>,
}

impl Positions {
    /// `links` is for the peer listeners of other stores.
    #[must_use]
    pub fn new(
        node: Node,
        registry: watch::Receiver<Arc<Registry>>,
        cluster: u64,
        links: Option<ClientTls>,
    ) -> Self {
        Self { node, registry, cluster, links }
    }

    /// Returns when all other stores were told, or are gone.
    #[must_use]
    pub fn tell_all(self) -> BoxFuture<'static, ()> {
        async move {
            // The registry on the disk may lack stores.
            while self.node.dormant_count() > 0 && self.node.read_barrier(META_GROUP).await.is_err() {
                tokio::time::sleep(RETRY).await;
            }
            let stores: Vec<_> = self.registry.borrow().stores.values().map(|store| store.id()).collect();
            let others = stores.into_iter().filter(|store| *store != self.node.store());
            join_all(others.map(|store| self.tell(store))).await;
        }
        .boxed()
    }

    async fn tell(&self, store: StoreId) {
        while self.node.dormant_count() > 0 && self.registry.borrow().stores.contains_key(&store.0) {
            if observed(&self.node).alive.contains(&store.0) {
                match self.tell_once(store).await {
                    // An earlier version has all its replicas open.
                    Err(status) if status.code() != Code::Unimplemented => {
                        tracing::debug!(%store, %status, "cannot tell of the dormant replicas yet");
                    }
                    _ => return,
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn tell_once(&self, store: StoreId) -> Result<(), Status> {
        let address = self.node.transport().peer_address(store);
        let channel = address.and_then(|address| peers::channel(&address, self.links.clone()));
        let mut client = DormantClient::new(channel.ok_or_else(|| Status::unavailable("it has no address"))?);
        let mut from = GroupId(0);
        loop {
            let some = self.node.dormant_groups(from, TOLD_AT_ONCE);
            let Some((last, _)) = some.last() else { return Ok(()) };
            from = GroupId(last.0 + 1);
            let (groups, indexes) = some.into_iter().map(|(group, index)| (group.0, index.0)).unzip();
            client.positions(PositionsRequest { cluster: self.cluster, groups, indexes }).await?;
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
        peers::check_cluster(self.cluster, cluster)?;
        for (group, index) in groups.into_iter().map(GroupId).zip(indexes) {
            // Both have applied all that they have, so the same index means the same entries.
            if self.node.dormant_at(group).is_some_and(|own| own.0 != index) {
                self.node.wake(group, Need::Soon);
                tokio::time::sleep(WOKEN_EVERY).await;
            }
        }
        Ok(Response::new(PositionsReply {}))
    }
}
