//! The scenarios in which a cluster's members differ from those that a store's configuration or registry lists.

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use pontoon_cluster::is_settled;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::liveness::{RECOVERY_TIMEOUT, check_recovery, eventually};
use crate::operator::Operator;
use crate::{availability, identity};

/// The number of stores that a scenario replaces, one after another.
const ROUNDS: usize = 2;

/// Adds two stores. Then wipes and replaces one store at a time, or wipes all founders at once.
pub(crate) async fn check_wipes(cluster: &Cluster, operator: &mut Operator) -> anyhow::Result<()> {
    let (world, founders) = (cluster.world(), cluster.stores());
    for _ in 0..2 {
        operator.add_store(None);
    }
    check_recovery(cluster, operator).await.context("after the growth")?;
    if founders.len() > 1 && world.chance(400) {
        // The groups may lose their quorums, so the run ends here.
        identity::wipe(cluster, &founders).await;
        return Ok(());
    }
    for _ in 0..ROUNDS {
        let stores = cluster.stores();
        let store = world.pick(&stores).filter(|_| world.chance(400)).copied().unwrap_or(stores[0]);
        identity::wipe(cluster, &[store]).await;
        operator.add_store(Some(cluster.site.zone(store)));
        let kick = timeout(RECOVERY_TIMEOUT, operator.remove_store(store, true));
        kick.await.context("the wiped store cannot be removed")?;
        check_recovery(cluster, operator)
            .await
            .with_context(|| format!("after the wipe of store {store}"))?;
    }
    Ok(())
}

/// Stops one of three stores, replaces the second, and loses the third. The first must then serve with the new store,
/// which its registry does not list.
pub(crate) async fn check_missed_changes(cluster: &Cluster, operator: &mut Operator) -> anyhow::Result<()> {
    let world = cluster.world();
    let exit = || world.pick([Exit::Process, Exit::PowerCut]).unwrap_or(Exit::Process);
    for _ in 0..ROUNDS {
        let mut stores = cluster.stores();
        let first = world.pick(0..stores.len()).unwrap_or_default();
        stores.rotate_left(first);
        let [stale, replaced, lost] = stores[..].try_into().context("the cluster has three stores")?;
        let _impaired = cluster.site.impairments.begin(None);
        cluster.end(stale, exit());
        let new = operator.add_store(Some(cluster.site.zone(replaced)));
        eventually(|| async { is_member(cluster, new, None) }.boxed()).await?;
        let kick = timeout(RECOVERY_TIMEOUT, operator.remove_store(replaced, true));
        kick.await.context("the registry does not respond")?;
        eventually(|| async { is_member(cluster, new, Some(replaced)) }.boxed()).await?;

        world.event("changes missed", format_args!("by store {stale}"));
        cluster.end(lost, exit());
        cluster.start(stale);
        let during = format!("the return of store {stale}, which does not know store {new}");
        availability::require(cluster, None, &during).await;
        for tenant in operator.tenants() {
            availability::require(cluster, Some(&tenant), &during).await;
        }
        cluster.start(lost);
        check_recovery(cluster, operator).await.with_context(|| format!("after {during}"))?;
    }
    Ok(())
}

/// Checks that `store` is a member, that `gone` has left, and that no replica is changing.
fn is_member(cluster: &Cluster, store: StoreId, gone: Option<StoreId>) -> anyhow::Result<()> {
    let services = cluster.process(store).and_then(|process| process.services());
    let registry = services.with_context(|| format!("store {store} does not serve"))?.registry();
    ensure!(registry.stores.get(&store.0).is_some_and(|it| it.stays()), "store {store} is not a member");
    ensure!(gone.is_none_or(|gone| !cluster.stores().contains(&gone)), "store {gone:?} has not left");
    ensure!(registry.all_groups().all(|group| group.replicas.iter().all(is_settled)), "replicas are moving");
    Ok(())
}
