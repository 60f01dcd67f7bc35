//! Clients that write and read through random stores, and report each response to the checker.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::flow_control::Class;
use pontoon_node::{GroupId, ProposeError, StoreId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::checker::WriteId;
use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::machines::Machines as _;

/// The maximum number of requests that a group's clients send at about the same time.
const BURST_REQUESTS_MAX: u64 = 6;

/// The node rounds its clock down to this.
const CLOCK_RESOLUTION_MS: u64 = 1;

/// The number of commands that `write` generates at most to find one that fits in a message.
const COMMAND_TRIES_MAX: usize = 100;

/// Proposes one command on `store`, which fits in a message. Returns the reason if it is not acknowledged.
pub(crate) async fn write(
    cluster: &Cluster,
    group: GroupId,
    store: StoreId,
    class: Class,
) -> Result<(), String> {
    let bytes_max = cluster.node(store).ok_or("the store is down")?.transport().command_bytes_max();
    let mut commands = (0..COMMAND_TRIES_MAX).map(|_| generate(cluster, group));
    let body = commands.find(|body| size_of::<WriteId>() + body.len() <= bytes_max);
    propose(cluster, group, store, class, body.ok_or("no command fits in a message")?).await
}

fn generate(cluster: &Cluster, group: GroupId) -> Bytes {
    cluster.world().random(|rng| (cluster.commands)(group, rng))
}

/// Proposes `body` on `store`. Returns the reason if it is not acknowledged.
async fn propose(
    cluster: &Cluster,
    group: GroupId,
    store: StoreId,
    class: Class,
    body: Bytes,
) -> Result<(), String> {
    let (world, checker) = (cluster.world(), &cluster.site.checker);
    let process = cluster.process(store).ok_or("the store is down")?;
    let (node, replica) = process.node().zip(process.replica(group)).ok_or("the replica is not open")?;
    let (id, command) = checker.begin_write(group, &body);
    world.event("write", format_args!("{id} to group {group} on store {store}, {} bytes", command.len()));
    let (was_stable, snapshots) = (cluster.is_stable(group, replica.id), replica.snapshots());
    let began = world.now();
    let response = node.propose_as(group, class, command).await;
    if !process.life.is_alive() {
        return Err("the store has crashed".to_owned());
    }
    match &response {
        Ok(_) => world.event("write acknowledged", format_args!("{id}")),
        Err(error) => world.event("write failed", format_args!("{id}, {error}")),
    }
    checker.end_write(group, id, &response);
    // A replica may be unable to learn the outcome of a write if it has begun to install a snapshot since then.
    if matches!(response, Err(ProposeError::TimedOut)) && replica.snapshots() == snapshots {
        let waited = world.now() - began;
        let is_stable = was_stable && cluster.is_stable(group, replica.id);
        if let Some(property) = forbids_timeout(cluster, id, waited, is_stable) {
            world
                .violate(property, format!("write {id} to group {group} on store {store}, after {waited:?}"));
        }
    }
    response.map(drop).map_err(|error| error.to_string())
}

/// Returns the property that a write's timeout violates, if any. `is_stable` means that the write's replica was not
/// added or removed meanwhile.
fn forbids_timeout(
    cluster: &Cluster,
    id: WriteId,
    waited: Duration,
    is_stable: bool,
) -> Option<&'static str> {
    let profile = &cluster.site.profile;
    // The shortest timeout is that for a leader that does not respond to a forwarded command.
    if waited < Duration::from_millis(2 * profile.node.election_timer_ms - CLOCK_RESOLUTION_MS) {
        return Some("no early timeout");
    }
    if !is_stable || cluster.stores().into_iter().any(|store| cluster.process(store).is_none()) {
        return None;
    }
    if !profile.has_failures() {
        return Some("no timeout without a failure");
    }
    // A follower with a full disk drops appends, so it may not learn that its own write has committed.
    let is_blocked = profile.has_only(Fault::DiskFull) && !cluster.site.checker.is_applied(id);
    is_blocked.then_some("full disks block no write")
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
        return;
    }
    let body = generate(&cluster, group);
    if world.chance(50) {
        // The client cancels its request.
        let _ = timeout(world.millis(0, 20), propose(&cluster, group, store, class, body)).await;
    } else {
        let _ = propose(&cluster, group, store, class, body).await;
    }
}
