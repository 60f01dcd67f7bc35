//! The checks that run after all faults have ended.

use std::time::Duration;

use pontoon_node::flow_control::Class;
use pontoon_node::{GroupId, StoreId};
use tokio::time::{Instant, sleep};

use crate::clients;
use crate::cluster::Cluster;
use crate::machines::{Exit, Machines as _};

/// The simulated time that a cluster without faults gets for each step of its recovery.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which idle groups have quiesced and the links to a restarted store are up.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Checks that the cluster recovers, serves requests without errors, and then tolerates the loss of one store.
pub(crate) async fn check(cluster: &Cluster) -> Result<(), String> {
    serve_everywhere(cluster, RECOVERY_TIMEOUT).await?;
    sleep(IDLE_TIME).await;
    retry(RECOVERY_TIMEOUT, || async { is_settled(cluster) }).await?;
    serve_everywhere(cluster, Duration::ZERO)
        .await
        .map_err(|error| format!("after the recovery, {error}"))?;
    let Some(store) = cluster.world().pick(cluster.stores()) else { return Ok(()) };
    sleep(cluster.world().millis(0, IDLE_TIME.as_millis() as u64)).await;
    cluster.end(store, Exit::PowerCut);
    serve_everywhere(cluster, RECOVERY_TIMEOUT)
        .await
        .map_err(|error| format!("without store {store}, {error}"))
}

/// Repeats `attempt` until it succeeds. Returns its last error after `timeout`.
async fn retry<F: Future<Output = Result<(), String>>>(
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns the replicas that are placed on running stores.
fn replicas(cluster: &Cluster) -> Vec<(GroupId, StoreId)> {
    let of_group = |group| cluster.stores_of(group).into_iter().map(move |store| (group, store));
    cluster
        .groups()
        .into_iter()
        .flat_map(of_group)
        .filter(|(_, store)| cluster.process(*store).is_some())
        .collect()
}

/// Writes and reads through every replica.
pub(crate) async fn serve_everywhere(cluster: &Cluster, timeout: Duration) -> Result<(), String> {
    for (group, store) in replicas(cluster) {
        let failed = |request, error| format!("a {request} in group {group} on store {store} fails: {error}");
        let write = || clients::write(cluster, group, store, Class::Regular);
        retry(timeout, write).await.map_err(|error| failed("write", error))?;
        retry(timeout, || clients::read(cluster, group, store))
            .await
            .map_err(|error| failed("read", error))?;
    }
    Ok(())
}

/// Checks that every replica has caught up, and that no store holds resources for requests.
fn is_settled(cluster: &Cluster) -> Result<(), String> {
    for (group, store) in replicas(cluster) {
        let applied = cluster.process(store).and_then(|process| process.replica(group)?.visible());
        let last = cluster.site.checker.last_applied(group);
        if applied != Some(last) {
            return Err(format!("group {group} on store {store} has applied {applied:?} of {last} entries"));
        }
    }
    for node in cluster.stores().into_iter().filter_map(|store| cluster.node(store)) {
        let (store, load, received) = (node.store(), node.load(), node.transport().received_bytes_waiting());
        if node.in_doubt() {
            return Err(format!("store {store} has not recovered from its torn log"));
        }
        if load.proposals + load.proposal_bytes + load.reads > 0 || received > 0 {
            return Err(format!("the idle store {store} holds {load:?} and {received} received bytes"));
        }
    }
    Ok(())
}
