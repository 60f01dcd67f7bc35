//! A watch of a store's leaders, members and failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_raft_core::types::{GroupId, StoreId, Term};
use tokio::sync::watch;

use super::Store;
use crate::error::ReplicaProblem;
use crate::meta::META_GROUP;
use crate::node::Node;
use crate::peers::liveness::connected_peers;

/// The interval at which a watch checks the store for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A store's view of its groups and peers; see [`Store::watch`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The open replicas on this store.
    pub replicas: BTreeMap<GroupId, ReplicaStatus>,
    /// The other stores, and whether this one is connected to each.
    pub peers: BTreeMap<StoreId, bool>,
    /// The reason why the whole store can no longer take part in the cluster.
    pub failure: Option<String>,
}

/// One replica's view of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The current term.
    pub term: Term,
    /// The leader's store, if known. A deposed leader may not know it yet, so this cannot serve as a lock.
    pub leader: Option<StoreId>,
    /// The stores of the voters.
    pub voters: BTreeSet<StoreId>,
    /// The stores of the other members, which are joining or leaving.
    pub learners: BTreeSet<StoreId>,
    /// The replica's problem, if it has one.
    pub problem: Option<ReplicaProblem>,
    /// The hashes of the group's replicas, if they differed when this store last
    /// [compared](crate::GroupHandle::compare_replicas) them.
    pub divergence: Option<String>,
}

struct Watcher {
    node: Node,
    is_managed: bool,
    /// The node's count of leader and membership changes at the last scan of its groups.
    changes: Option<u64>,
    status: StoreStatus,
}

impl Watcher {
    async fn refresh(&mut self) {
        let (node, status) = (&self.node, &mut self.status);
        let changes = Some(node.leadership_changes());
        if std::mem::replace(&mut self.changes, changes) != changes {
            for group in node.groups().into_iter().filter(|group| !(self.is_managed && *group == META_GROUP))
            {
                let Some(core) = node.group_status(group).await.map(|status| status.core) else { continue };
                let voters: BTreeSet<_> = core.configuration.voters.iter().map(|voter| voter.store).collect();
                let members = core.configuration.members().into_iter().map(|member| member.store);
                let learners = members.filter(|store| !voters.contains(store)).collect();
                let leader = core.leader.map(|leader| leader.store);
                status.replicas.insert(
                    group,
                    ReplicaStatus {
                        term: core.term,
                        leader,
                        voters,
                        learners,
                        problem: None,
                        divergence: None,
                    },
                );
            }
        }
        let (problems, stopped) =
            (node.problems().borrow().clone(), node.stopped_replicas().borrow().clone());
        let mut diverged = node.diverged_groups();
        status.replicas.retain(|group, replica| {
            replica.divergence = diverged.remove(group);
            replica.problem = stopped
                .contains(group)
                .then_some(ReplicaProblem::MachineFailed)
                .or_else(|| problems.get(group).cloned());
            node.progress(*group).is_some()
        });
        let connected = connected_peers(node);
        status.peers = node
            .transport()
            .links()
            .iter()
            .map(|link| (link.store, connected.contains(&link.store.0)))
            .collect();
        status.peers.retain(|store, _| node.transport().peer_address(*store).is_some());
        let fenced = || {
            node.lineages().is_fenced().then(|| "the cluster has removed or rejected this store".to_owned())
        };
        status.failure = node.failed().map(|reason| reason.to_string()).or_else(fenced);
    }
}

impl Store {
    /// Watches leadership, membership and failures. The receiver has the latest status, which lags by about 20 ms and
    /// may skip intermediate ones. The channel closes when the store shuts down. Clone the receiver to share it.
    pub async fn watch(&self) -> watch::Receiver<StoreStatus> {
        let (node, is_managed) = (self.node.clone(), self.managed.is_some());
        let mut watcher = Watcher { node, is_managed, changes: None, status: StoreStatus::default() };
        watcher.refresh().await;
        let (sender, receiver) = watch::channel(watcher.status.clone());
        tokio::spawn(async move {
            while tokio::time::timeout(POLL_INTERVAL, sender.closed()).await.is_err()
                && !watcher.node.is_stopping()
            {
                watcher.refresh().await;
                if *sender.borrow() != watcher.status {
                    sender.send_replace(watcher.status.clone());
                }
            }
        });
        receiver
    }
}
