//! Checks whether this store's replicas have caught up since it started, so that a rolling update does not stop the next store
//! too early.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_node::Node;
use pontoon_node::internal::{Need, is_outdone, replica_health};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_registry::{DEFAULT_GROUP, META_GROUP, Registry};
use tokio::sync::watch;

use crate::handle::StoreHandle;
use crate::membership::driver::observed;
use crate::placement::fitness::{Unfit, unfitness};
use crate::placement::readiness::{has_available_group, rebuilding};
use crate::replicas::dormant::Positions;

/// The most read barriers in flight while the readiness check waits for this store's replicas to catch up.
const BARRIERS_MAX: usize = 64;
/// The time that a readiness probe waits for this store's replicas to catch up: less than the kubelet's
/// default timeout.
const PROBE_WAIT: Duration = Duration::from_millis(800);
/// The longest wait for a dormant replica to open. A replica that cannot be opened must not keep the store unready.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay before the readiness check retries a failed read barrier.
const RETRY: Duration = Duration::from_millis(100);
/// For this long after its start, a store does not conclude from missing links that its peers are down.
const CONNECT_GRACE: Duration = Duration::from_secs(5);

/// Returns the group that health probes read on this store: the keyspace `default`, or the registry's group
/// if this store has no replica of that keyspace.
#[must_use]
pub fn probed_group(node: &Node) -> GroupId {
    if node.leadership(DEFAULT_GROUP).is_some() { DEFAULT_GROUP } else { META_GROUP }
}

/// Returns whether this store's replica of the probed keyspace cannot serve, and its calls go to a replica that can.
#[must_use]
pub fn forwards_probed_calls(node: &Node, registry: &Registry) -> bool {
    registry.group(DEFAULT_GROUP).filter(|_| probed_group(node) == DEFAULT_GROUP).is_some_and(|group| {
        is_outdone(node, group, node.store())
            && group.voters().any(|voter| replica_health(node, group, StoreId(voter.store)).can_serve())
    })
}

/// The readiness check of a started store: a latch that opens once every local replica has applied what its
/// leader had committed.
///
/// The check starts with the first readiness probe, because it wakes quiescent groups. A group without a
/// leader, or with a failed replica here, is skipped: one broken keyspace must not take a store out of
/// service.
#[derive(Debug)]
pub struct CatchUp {
    store: StoreHandle,
    /// The number of local replicas that are not yet known to have caught up with their leaders.
    pending: OnceLock<watch::Receiver<usize>>,
    started: Instant,
}

impl CatchUp {
    /// Creates the readiness check that waits for this store's replicas to catch up with their leaders. That includes
    /// the dormant (unopened) replicas that missed writes while this store was down.
    #[must_use]
    pub fn new(store: StoreHandle) -> Self {
        Self { store, pending: OnceLock::new(), started: Instant::now() }
    }

    /// Checks that this store can serve requests: a quorum confirms a read of the probed group, another replica serves that group's
    /// calls, or it has lost its quorum and others have not. A store fails it if its disk hangs while other stores' disks do not.
    ///
    /// # Errors
    /// Returns why no read is confirmed.
    pub async fn check_serving(&self) -> Result<(), String> {
        self.check_disk()?;
        if self.is_in_partial_outage() || self.forwards_probed_calls() {
            return Ok(());
        }
        self.store
            .node
            .read_barrier(probed_group(&self.store.node))
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Checks that this store can serve requests, and that a rolling update need not wait for it: its replicas have caught up,
    /// and it does not stand for replicas that are being rebuilt.
    ///
    /// # Errors
    /// Returns what the store is waiting for.
    pub async fn check_ready(&self) -> Result<(), String> {
        // The stores that are down hold a rolling update. The catch-up must not start now, because it would skip for good the
        // groups that have no quorum.
        if self.is_in_partial_outage() {
            return self.check_disk();
        }
        self.check_serving().await?;
        // The catch-up would skip for good the replicas that have no leader yet.
        if self.forwards_probed_calls() {
            return Err(
                "the replica of the keyspace default has no leader, or is still catching up".to_owned()
            );
        }
        self.check().await?;
        let registry = self.store.registry();
        match rebuilding(&registry, &observed(&self.store.node).alive) {
            Some((store, groups)) if store == self.store.node.store().0 => {
                Err(format!("groups whose replicas are still being rebuilt: {groups}"))
            }
            _ => Ok(()),
        }
    }

    fn forwards_probed_calls(&self) -> bool {
        forwards_probed_calls(&self.store.node, &self.store.registry.borrow())
    }

    /// Checks what a read does not show, because reads need no sync.
    fn check_disk(&self) -> Result<(), String> {
        let registry = self.store.registry();
        match unfitness(&self.store.node, &registry) {
            Some(unfit @ Unfit::Disk) => Err(unfit.to_string()),
            Some(Unfit::Isolated) | None => Ok(()),
        }
    }

    /// Returns whether the probed group has no quorum on the reachable stores, but another group has.
    fn is_in_partial_outage(&self) -> bool {
        let (registry, alive) = (self.store.registry(), observed(&self.store.node).alive);
        (self.pending.get().is_some() || self.started.elapsed() >= CONNECT_GRACE)
            && registry.group(probed_group(&self.store.node)).is_some_and(|probed| !probed.has_quorum(&alive))
            && has_available_group(&registry, &alive)
    }

    /// Waits briefly until all local replicas have caught up with their leaders. Call it only after the store
    /// has opened its replicas.
    ///
    /// # Errors
    /// Returns how many replicas are still behind.
    pub async fn check(&self) -> Result<(), String> {
        let mut pending = self.pending.get_or_init(|| self.start()).clone();
        let _ = tokio::time::timeout(PROBE_WAIT, pending.wait_for(|pending| *pending == 0)).await;
        let pending = *pending.borrow();
        if pending == 0 { Ok(()) } else { Err(format!("replicas that are still catching up: {pending}")) }
    }

    fn start(&self) -> watch::Receiver<usize> {
        let (node, registry, positions) =
            (self.store.node.clone(), self.store.registry.clone(), Positions::new(self.store.clone()));
        let (sender, receiver) = watch::channel(node.groups().len().max(1));
        tokio::spawn(async move {
            let (node, pending) = (&node, &sender);
            let all = async {
                let mut groups = positions.behind().await;
                // List the open replicas after the dormant ones, so that a replica that is opened in between
                // is not missed.
                groups.extend(node.groups());
                retain_with_quorum(&mut groups, &registry.borrow(), &observed(node).alive);
                pending.send_replace(groups.len());
                let each = stream::iter(groups).for_each_concurrent(BARRIERS_MAX, |group| async move {
                    catch_up(node, group).await;
                    pending.send_modify(|pending| *pending -= 1);
                });
                each.await;
            };
            pontoon_platform::select! {
                () = all => {}
                () = sender.closed() => {}
            }
        });
        receiver
    }
}

/// Drops the groups that have no quorum on the `alive` stores. Each would delay readiness by a whole read timeout.
fn retain_with_quorum(groups: &mut BTreeSet<GroupId>, registry: &Registry, alive: &BTreeSet<u64>) {
    groups.retain(|group| registry.group(*group).is_none_or(|record| record.has_quorum(alive)));
}

/// Opens the local replica if it is dormant, and waits until it has applied what its leader has committed.
async fn catch_up(node: &Node, group: GroupId) {
    let opened = async {
        while node.wake(group, Need::Soon) {
            tokio::time::sleep(OPEN_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
    while node.read_barrier(group).await.is_err() {
        let has_leader = node.leadership(group).is_some_and(|(_, leader)| leader.is_some());
        if !has_leader || node.stopped_replicas().borrow().contains(&group) {
            return;
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::{GroupKind, MetaCommand, StoreRecord, meta_command};

    use super::*;

    #[test]
    fn readiness_does_not_wait_for_groups_without_a_quorum() {
        let mut registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let create = meta_command::CreateGroup {
            name: "pair".into(),
            kind: GroupKind::Kv as i32,
            replicas: 2,
            wished: 0,
        };
        let change = Some(meta_command::Change::CreateGroup(create));
        let pair = GroupId(registry.apply(&MetaCommand { change }.to_bytes()).group);
        let mut groups = [META_GROUP, DEFAULT_GROUP, pair].into();
        retain_with_quorum(&mut groups, &registry, &[1, 2].into());
        assert_eq!(groups.len(), 3);
        retain_with_quorum(&mut groups, &registry, &[1, 3].into());
        assert_eq!(groups, [META_GROUP, DEFAULT_GROUP].into());
    }
}
