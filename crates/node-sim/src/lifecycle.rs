//! An operator that creates and deletes groups, sometimes while one store has another member list.

use std::sync::Arc;

use pontoon_node::{GroupId, ReplicaId, StoreId};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::machines::Machines as _;
use crate::profile::initial_stores;
use crate::world::lock;

/// Creates and deletes one transient group after another, until `stop` is cancelled. The last one stays for the
/// liveness checks, unless it has a stray replica, which can never serve requests.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    let (world, site) = (cluster.world(), &cluster.site);
    let kinds = || site.plan.faults.iter().copied().filter(|fault| *fault != Fault::GroupMove);
    for &group in &site.plan.transient {
        if timeout(world.millis(0, 4_000), stop.cancelled()).await.is_ok() {
            return;
        }
        let Some(fault) = world.pick(kinds()) else { return };
        world.event(fault.name(), format_args!("group {group}"));
        let stores: Vec<_> = initial_stores(group, site.plan.stores).collect();
        stores.iter().for_each(|store| place(&cluster, group, *store));
        if fault == Fault::StaleMembers {
            add_stray(&cluster, group, &stores).await;
        } else if timeout(world.millis(0, 10_000), stop.cancelled()).await.is_ok() {
            return;
        }
        lock(&site.placement).retain(|(other, _), _| *other != group);
        world.event("group deleted", format_args!("group {group}"));
    }
}

fn place(cluster: &Cluster, group: GroupId, store: StoreId) {
    lock(&cluster.site.placement).insert((group, store), ReplicaId { store, number: 1 });
}

/// Creates the group also on a store that believes that it has replaced one of the voters, and waits for a while. A
/// partition often gives each of the two member lists a quorum.
async fn add_stray(cluster: &Cluster, group: GroupId, voters: &[StoreId]) {
    let world = cluster.world();
    let Some(stray) = world.pick(cluster.stores().into_iter().filter(|store| !voters.contains(store))) else {
        return;
    };
    lock(&cluster.site.stale_members).insert((group, stray), vec![stray, voters[0], voters[1]]);
    place(cluster, group, stray);
    let is_partitioned = cluster.site.plan.may_partition && world.chance(700);
    for near in [stray, voters[0]].into_iter().filter(|_| is_partitioned) {
        for &far in &voters[1..] {
            cluster.network().degrade(near, far, |link| link.blocked = true);
            cluster.network().degrade(far, near, |link| link.blocked = true);
        }
    }
    sleep(world.millis(2_000, 8_000)).await;
    if is_partitioned {
        cluster.network().heal();
        sleep(world.millis(0, 2_000)).await;
    }
}
