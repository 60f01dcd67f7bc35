//! An operator that moves replicas between stores, or replaces a replica on its own store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{GroupId, LogIndex, ReplicaId};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::machines::Machines as _;
use crate::world::lock;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

struct Operator {
    cluster: Arc<Cluster>,
    /// The log index of each group's last configuration that is known to be committed.
    confirmed: BTreeMap<GroupId, LogIndex>,
}

/// Replaces one replica after another until `stop` is cancelled. Completes the replacement in progress.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    let mut operator = Operator { cluster: Arc::clone(&cluster), confirmed: BTreeMap::new() };
    let world = cluster.world();
    let mut number = 1;
    while timeout(world.millis(0, 4_000), stop.cancelled()).await.is_err() {
        let movable =
            cluster.site.profile.groups.iter().filter(|(_, group)| group.discards_state_on.is_none());
        let Some((&group, _)) = world.pick(movable) else { return };
        let members = cluster.stores_of(group);
        let Some(from) = world.pick(members.iter().copied()) else { return };
        let old = lock(&cluster.site.placement)[&(group, from)];
        let to = world.pick(cluster.stores().into_iter().filter(|store| !members.contains(store)));
        number += 1;
        let new = ReplicaId { store: to.unwrap_or(from), number };
        world.event("replacing a replica", format_args!("group {group}, {old} by {new}"));
        if to.is_some() {
            operator.add(group, new).await;
            operator.remove(group, old).await;
        } else {
            operator.remove(group, old).await;
            operator.add(group, new).await;
        }
    }
}

impl Operator {
    async fn add(&mut self, group: GroupId, replica: ReplicaId) {
        lock(&self.cluster.site.placement).insert((group, replica.store), replica);
        self.change(group, replica, true).await;
        self.cluster.world().event("replica added", format_args!("group {group}, {replica}"));
    }

    async fn remove(&mut self, group: GroupId, replica: ReplicaId) {
        self.change(group, replica, false).await;
        lock(&self.cluster.site.placement).remove(&(group, replica.store));
        self.cluster.world().event("replica removed", format_args!("group {group}, {replica}"));
    }

    /// Asks the leader to add (`is_added`) or remove the replica, and repeats the request until the change
    /// has committed.
    async fn change(&mut self, group: GroupId, replica: ReplicaId, is_added: bool) {
        *lock(&self.cluster.site.changing) = Some((group, replica));
        let confirmed = self.confirmed.entry(group).or_default();
        loop {
            if let Some((node, status)) = self.cluster.leader(group).await {
                let (configuration, index) = (&status.core.configuration, status.core.configuration_index);
                let is_changed = if is_added {
                    configuration.is_voter(replica)
                } else {
                    !configuration.members().contains(&replica)
                };
                // Require a configuration newer than the last confirmed one, because a deposed leader may
                // still report an older configuration.
                if is_changed && *confirmed < index && index <= status.core.commit_index {
                    *confirmed = index;
                    *lock(&self.cluster.site.changing) = None;
                    return;
                }
                // Ignore a refusal, because the loop repeats the request.
                let _ = if is_added {
                    node.add_server(group, replica).await
                } else {
                    node.remove_server(group, replica).await
                };
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
