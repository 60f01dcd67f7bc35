//! An operator that moves replicas between stores, or replaces a replica on its own store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{GroupId, LogIndex, ReplicaId, StoreId};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::machines::Machines as _;
use crate::world::lock;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

struct Operator {
    cluster: Arc<Cluster>,
    /// The log index of each group's last configuration that is known to be committed.
    confirmed: BTreeMap<GroupId, LogIndex>,
    /// The highest replica number so far.
    number: u64,
}

#[derive(Clone, Copy)]
enum Change {
    Add,
    /// Adds the replica, and demotes this voter in the same step.
    Replace(ReplicaId),
    Remove,
}

/// Replaces one replica after another until `stop` is cancelled. Completes the replacement in progress.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    let mut operator = Operator { cluster: Arc::clone(&cluster), confirmed: BTreeMap::new(), number: 1 };
    let (world, site) = (cluster.world(), &cluster.site);
    let is_ours = |fault: &&Fault| matches!(fault, Fault::MembershipChange | Fault::GroupMove);
    let kinds: Vec<_> = site.profile.faults.iter().chain(&site.plan.faults).filter(is_ours).collect();
    while !kinds.is_empty() && timeout(world.millis(0, 4_000), stop.cancelled()).await.is_err() {
        let movable = site.profile.groups.iter();
        let movable = movable
            .filter(|(id, group)| group.discards_state_on.is_none() && !site.plan.transient.contains(id));
        let Some((&group, _)) = world.pick(movable) else { return };
        let members = cluster.stores_of(group);
        let Some(from) = world.pick(members.iter().copied()) else { return };
        let to = world.pick(cluster.stores().into_iter().filter(|store| !members.contains(store)));
        match to.filter(|_| world.pick(&kinds) == Some(&&Fault::GroupMove)) {
            Some(to) => {
                operator.replace(group, from, to, true).await;
                operator.replace(group, to, from, true).await;
                world.event(Fault::GroupMove.name(), format_args!("group {group}, to store {from}"));
            }
            None => operator.replace(group, from, to.unwrap_or(from), false).await,
        }
    }
}

impl Operator {
    /// Replaces the replica on `from` by a new one on `to`. With `swaps`, one joint configuration exchanges their votes.
    async fn replace(&mut self, group: GroupId, from: StoreId, to: StoreId, swaps: bool) {
        let old = lock(&self.cluster.site.placement)[&(group, from)];
        self.number += 1;
        let new = ReplicaId { store: to, number: self.number };
        self.cluster.world().event("replacing a replica", format_args!("group {group}, {old} by {new}"));
        if from == to {
            self.remove(group, old).await;
            self.add(group, new, Change::Add).await;
        } else {
            self.add(group, new, if swaps { Change::Replace(old) } else { Change::Add }).await;
            self.remove(group, old).await;
        }
    }

    async fn add(&mut self, group: GroupId, replica: ReplicaId, change: Change) {
        lock(&self.cluster.site.placement).insert((group, replica.store), replica);
        self.change(group, replica, change).await;
        self.cluster.world().event("replica added", format_args!("group {group}, {replica}"));
    }

    async fn remove(&mut self, group: GroupId, replica: ReplicaId) {
        self.change(group, replica, Change::Remove).await;
        lock(&self.cluster.site.placement).remove(&(group, replica.store));
        self.cluster.world().event("replica removed", format_args!("group {group}, {replica}"));
    }

    /// Asks the leader to add or remove the replica, and repeats the request until the change
    /// has committed.
    async fn change(&mut self, group: GroupId, replica: ReplicaId, change: Change) {
        *lock(&self.cluster.site.changing) = Some((group, replica));
        let confirmed = self.confirmed.entry(group).or_default();
        loop {
            if let Some((node, status)) = self.cluster.leader(group).await {
                let (configuration, index) = (&status.core.configuration, status.core.configuration_index);
                let is_changed = match change {
                    Change::Add | Change::Replace(_) => {
                        configuration.is_voter(replica) && !configuration.is_joint()
                    }
                    Change::Remove => !configuration.members().contains(&replica),
                };
                // Require a configuration newer than the last confirmed one, because a deposed leader may
                // still report an older configuration.
                if is_changed && *confirmed < index && index <= status.core.commit_index {
                    *confirmed = index;
                    *lock(&self.cluster.site.changing) = None;
                    return;
                }
                // Ignore a refusal, because the loop repeats the request.
                let _ = match change {
                    Change::Add => node.add_server(group, replica).await,
                    Change::Replace(old) => node.replace_server(group, old, replica).await,
                    Change::Remove => node.remove_server(group, replica).await,
                };
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
