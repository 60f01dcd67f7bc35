//! Checks that a keyspace takes writes while a quorum of its replicas is running, connected and undamaged, and during a
//! failure that its placement tolerated before a maintenance procedure began.

use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::is_settled;
use pontoon_node::StoreId;
use pontoon_node_sim::machines::Machines as _;
use pontoon_registry::META_GROUP;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::writes;
use crate::cluster::Cluster;
use crate::tenant::Tenant;

/// A keyspace with a good quorum must take a write within this time. It covers a client's timeout at an impaired store,
/// the back-off of the links, and some elections.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The probes begin when a keyspace has had a good quorum for this long, so that keyspaces can still be idle.
const PROBE_DELAY: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a majority of the keyspace's voters has been good since `since`, while its membership does not change.
fn has_good_quorum(tenant: &Tenant, since: Instant) -> bool {
    let cluster = &tenant.cluster;
    let Some(registry) = cluster.serving().first().map(|(_, services)| services.registry()) else {
        return false;
    };
    let Some(group) = registry.group(tenant.group).filter(|it| it.replicas.iter().all(is_settled)) else {
        return false;
    };
    let is_good = |store: &StoreId| {
        cluster.stores().contains(store) && cluster.site.impairments.is_good(*store, tenant.group, since)
    };
    2 * group.voters().map(|voter| StoreId(voter.store)).filter(is_good).count() > group.voters().count()
}

/// Fails the run if the keyspace takes no write for [`OUTAGE_MAX`], although it has a good quorum all that time.
pub(crate) async fn monitor(tenant: Arc<Tenant>) {
    let mut since = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !has_good_quorum(&tenant, since) {
            since = Instant::now();
        } else if since.elapsed() >= OUTAGE_MAX {
            let detail = format!("keyspace {} has taken no write for {OUTAGE_MAX:?}", tenant.name);
            return tenant.world().violate("a keyspace with a good quorum is available", detail);
        } else if since.elapsed() >= PROBE_DELAY && takes_write(&tenant).await {
            tenant.world().event("available", format_args!("{}", tenant.name));
            since = Instant::now();
        }
    }
}

async fn takes_write(tenant: &Tenant) -> bool {
    let probe = async { writes::put(&tenant.connect_to_leader().await).await };
    timeout(PROBE_TIMEOUT, probe).await.is_ok_and(|put| put.is_ok())
}

async fn registry_has_leader(cluster: &Cluster) -> bool {
    let leaders = cluster.serving().into_iter().filter(|(_, services)| services.store.node.leads(META_GROUP));
    let Some((_, services)) = cluster.world().pick(leaders) else { return false };
    timeout(PROBE_TIMEOUT, services.store.node.read_barrier(META_GROUP)).await.is_ok_and(|read| read.is_ok())
}

/// Returns whether the keyspace, or else the registry, serves within [`OUTAGE_MAX`].
pub(crate) async fn serves(cluster: &Cluster, tenant: Option<&Tenant>) -> bool {
    let served = async {
        while !match tenant {
            Some(tenant) => takes_write(tenant).await,
            None => registry_has_leader(cluster).await,
        } {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(OUTAGE_MAX, served).await.is_ok()
}

/// Fails the run unless the keyspace, or else the registry, serves within [`OUTAGE_MAX`], whatever its voters are now.
pub(crate) async fn require(cluster: &Cluster, tenant: Option<&Tenant>, during: &str) {
    if !serves(cluster, tenant).await {
        let name = tenant.map_or("the registry", |tenant| &tenant.name);
        let detail = format!("{name} has not served for {OUTAGE_MAX:?} during {during}");
        cluster.world().violate("a procedure keeps the tolerance of failures", detail);
    }
}
