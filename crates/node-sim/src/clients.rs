//! Clients that write and read through random stores, and report each response to the checker.

use std::sync::Arc;

use pontoon_node::flow_control::Class;
use pontoon_node::{GroupId, ProposeError, StoreId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;

/// The maximum number of requests that a group's clients send at about the same time.
const BURST_REQUESTS_MAX: u64 = 6;

/// Proposes one command on `store`. Returns the reason if it is not acknowledged.
pub(crate) async fn write(
    cluster: &Cluster,
    group: GroupId,
    store: StoreId,
    class: Class,
) -> Result<(), String> {
    let (world, checker) = (cluster.world(), &cluster.site.checker);
    let process = cluster.process(store).ok_or("the store is down")?;
    let (node, replica) = process.node().zip(process.replica(group)).ok_or("the replica is not open")?;
    let (id, command) = checker.begin_write(group, &world.random(|rng| (cluster.commands)(group, rng)));
    world.event("write", format_args!("{id} to group {group} on store {store}, {} bytes", command.len()));
    let (was_stable, snapshots) = (cluster.is_stable(group, replica.id), replica.snapshots());
    let response = node.propose_as(group, class, command).await;
    if !process.life.is_alive() {
        return Err("the store has crashed".to_owned());
    }
    match &response {
        Ok(_) => world.event("write acknowledged", format_args!("{id}")),
        Err(error) => world.event("write failed", format_args!("{id}, {error}")),
    }
    checker.end_write(group, id, &response);
    // Without an injected failure, a write must not time out. Writes are exempt if the replica installed a
    // snapshot or was added or removed meanwhile, because it may then be unable to learn their outcome.
    if matches!(response, Err(ProposeError::TimedOut))
        && !cluster.site.profile.has_failures()
        && cluster.stores().into_iter().all(|store| cluster.process(store).is_some())
        && was_stable
        && cluster.is_stable(group, replica.id)
        && replica.snapshots() == snapshots
    {
        world
            .violate("no timeout without a failure", format!("write {id} to group {group} on store {store}"));
    }
    response.map(drop).map_err(|error| error.to_string())
}

/// Performs one linearizable read on `store`. Returns the reason if it fails.
pub(crate) async fn read(cluster: &Cluster, group: GroupId, store: StoreId) -> Result<(), String> {
    let (world, checker) = (cluster.world(), &cluster.site.checker);
    let process = cluster.process(store).ok_or("the store is down")?;
    let (node, replica) = process.node().zip(process.replica(group)).ok_or("the replica is not open")?;
    let after = checker.observed(group);
    node.read_barrier(group).await.map_err(|error| error.to_string())?;
    let index = replica.visible().filter(|_| process.life.is_alive()).ok_or("the state is gone")?;
    world.event("read", format_args!("group {group} on store {store} at {index}"));
    checker.end_read(group, replica.id, after, index);
    Ok(())
}

/// Sends bursts of requests to a group until `stop` is cancelled, then waits for the responses.
pub(crate) async fn run(cluster: Arc<Cluster>, group: GroupId, stop: CancellationToken) {
    let world = cluster.world();
    let pause_ms_max = cluster.site.profile.groups[&group].pause_ms_max;
    let mut requests = JoinSet::new();
    while timeout(world.millis(0, pause_ms_max), stop.cancelled()).await.is_err() {
        for _ in 0..world.random(|rng| rng.between(1, BURST_REQUESTS_MAX)) {
            requests.spawn(request(Arc::clone(&cluster), group));
        }
        while requests.try_join_next().is_some() {}
    }
    while requests.join_next().await.is_some() {}
}

/// Sends one random request. Failures are expected while faults are injected.
async fn request(cluster: Arc<Cluster>, group: GroupId) {
    let world = cluster.world();
    sleep(world.millis(0, 20)).await;
    let Some(store) = world.pick(cluster.stores_of(group)) else { return };
    let class = if world.chance(100) { Class::Elastic } else { Class::Regular };
    if world.chance(400) {
        let _ = read(&cluster, group, store).await;
    } else if world.chance(50) {
        // The client cancels its request.
        let _ = timeout(world.millis(0, 20), write(&cluster, group, store, class)).await;
    } else {
        let _ = write(&cluster, group, store, class).await;
    }
}
