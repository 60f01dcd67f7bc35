//! The checks that follow the faults.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_archive::Until;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::Machines as _;
use pontoon_registry::DEFAULT_GROUP;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::{leases, maintenance, reads, writes};
use crate::cluster::Cluster;
use crate::operator::{Operator, REPLICAS};
use crate::tenant::Tenant;
use crate::{backup, identity, placement};

/// The time that the cluster gets for each step of its recovery.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Repeats a check until it passes, and returns its last error after [`RECOVERY_TIMEOUT`].
pub(crate) async fn eventually<'a, T>(
    check: impl Fn() -> BoxFuture<'a, anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        match timeout(RECOVERY_TIMEOUT, check()).await.context("a request does not end")? {
            Err(_) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            checked => return checked,
        }
    }
}

/// If the cluster has a store to spare, wipes one and checks that the cluster recovers.
pub(crate) async fn check_lost_store(cluster: &Cluster, operator: &mut Operator) -> anyhow::Result<()> {
    let stores = cluster.stores();
    let Some(lost) = cluster.world().pick(&stores).filter(|_| stores.len() > REPLICAS) else { return Ok(()) };
    cluster.world().event("store destroyed", format_args!("store {lost}"));
    identity::wipe(cluster, &[*lost]).await;
    eventually(|| async { is_rebuilt(cluster, *lost) }.boxed()).await?;
    let kick = timeout(RECOVERY_TIMEOUT, operator.remove_store(*lost, true));
    kick.await.context("the destroyed store cannot be removed")?;
    check_recovery(cluster, operator).await
}

/// Checks that no keyspace has a replica on the lost store, apart from `default`, which is on every store.
fn is_rebuilt(cluster: &Cluster, lost: StoreId) -> anyhow::Result<()> {
    let registry = cluster.serving().first().context("no store serves")?.1.registry();
    for group in registry.groups.values().filter(|group| group.id() != DEFAULT_GROUP) {
        ensure!(group.on(lost.0).is_none(), "{} is not rebuilt: {:?}", group.name, group.replicas);
    }
    Ok(())
}

pub(crate) async fn check_recovery(cluster: &Cluster, operator: &Operator) -> anyhow::Result<()> {
    let expected = operator.expected();
    eventually(|| placement::check(cluster, &expected).boxed()).await?;
    for tenant in operator.clients.iter().map(|clients| &*clients.tenant) {
        check_keyspace(tenant).await.with_context(|| format!("keyspace {}", tenant.name))?;
    }
    Ok(())
}

async fn check_keyspace(tenant: &Tenant) -> anyhow::Result<()> {
    eventually(|| serves_everywhere(tenant).boxed()).await?;
    let revision = tenant.ledger().observed;
    eventually(|| {
        async move {
            let restored = backup::restore(tenant, Until::Now).await?;
            ensure!(restored >= revision, "the backup ends at revision {restored}, not {revision}");
            let ledger = tenant.ledger();
            let (recorded, observed) = (ledger.history.revision(), ledger.observed);
            ensure!(
                recorded == observed,
                "revision {observed} was observed, but the history ends at {recorded}"
            );
            Ok(())
        }
        .boxed()
    })
    .await
}

/// Checks that all leases have expired, and that every replica serves writes and reads and has the same hash.
async fn serves_everywhere(tenant: &Tenant) -> anyhow::Result<()> {
    let connections = tenant.connections();
    let first = connections.first().context("no store serves it")?;
    let replicas = first.services.registry().group(tenant.group).map_or(0, |group| group.voters().count());
    ensure!(connections.len() == replicas, "{} of {replicas} replicas serve it", connections.len());
    ensure!(leases::count(first).await? == 0, "an abandoned lease does not expire");
    for connection in &connections {
        writes::put(connection)
            .await
            .with_context(|| format!("a put at store {}", connection.process.store))?;
    }
    let revision = tenant.ledger().observed;
    for connection in &connections {
        let store = connection.process.store;
        reads::all(connection).await.with_context(|| format!("a read at store {store}"))?;
        maintenance::hash(connection, revision)
            .await
            .with_context(|| format!("the hash of store {store}"))?;
        let diverged = connection.services.store.node.diverged_groups();
        ensure!(diverged.is_empty(), "store {store} reports diverged replicas: {diverged:?}");
    }
    Ok(())
}
