//! Checks that stopping a store with a maintenance permit costs no keyspace its quorum, whatever faults are present.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use pontoon_cluster::maintenance::{PermitRequest, Stop, acquire_permit, report};
use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_proto::v1::{HealthResponse, StoreHealth};
use pontoon_registry::META_GROUP;
use tokio::time::{sleep, timeout};

use crate::availability::serves;
use crate::cluster::Cluster;
use crate::liveness::{self, RECOVERY_TIMEOUT, eventually};
use crate::operator::Operator;
use crate::store::Services;

/// The age of the faults when a permit is requested. The stores need their timeouts to notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(10);
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(60);

async fn own_report(services: Services) -> StoreHealth {
    let ready = timeout(READINESS_TIMEOUT, services.readiness.check_ready()).await;
    let base =
        report(&services.store.node, &services.store.engine, &services.registry(), Path::new("log")).await;
    StoreHealth { unready: !matches!(ready, Ok(Ok(()))), ..base }
}

/// Collects the reports of the running stores, as the admin API does.
async fn health(cluster: &Cluster) -> HealthResponse {
    let reports = join_all(cluster.serving().into_iter().map(|(_, services)| own_report(services))).await;
    HealthResponse { reports, ..HealthResponse::default() }
}

/// Asks a random store for the permit to stop `store`.
async fn is_permitted(cluster: &Cluster, store: StoreId) -> bool {
    let Some((_, services)) = cluster.world().pick(cluster.serving()) else { return false };
    let request = PermitRequest {
        stop: Stop { store: store.0, ignores_unreplicated: false },
        id: cluster.world().random(|rng| rng.between(1, u64::MAX >> 1)),
        holder: format!("operator of {store}"),
        ttl: TTL,
    };
    let acquire = async {
        services.store.node.read_barrier(META_GROUP).await.ok()?;
        acquire_permit(&services.store.node, &services.store.registry, request, health(cluster).boxed())
            .await
            .ok()
    };
    matches!(acquire.await, Some(Ok(_)))
}

/// The rule that the permit has replaced: a store may stop if all stores are ready.
async fn are_all_ready(cluster: &Cluster) -> bool {
    let reports = health(cluster).await.reports;
    reports.len() == cluster.stores().len() && reports.iter().all(|report| !report.unready)
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    FullDisk,
    CutLink,
    Crash,
}

/// Starts a fault that lasts until [`heal`].
fn inject(cluster: &Cluster, fault: Fault) -> Option<()> {
    let (world, stores) = (cluster.world(), cluster.stores());
    let store = world.pick(stores.iter().copied())?;
    let other = world.pick(stores.iter().copied().filter(|other| *other != store))?;
    match fault {
        Fault::FullDisk => {
            world.event("disk full", format_args!("store {store}"));
            let reserve = cluster.site.profile.runtime.log.space_reserve_bytes;
            cluster.drive(store).set_free_bytes(Some(reserve / 8));
        }
        Fault::CutLink => {
            let directions = world.random(|rng| rng.between(1, 2)) as usize;
            for (from, to) in [(store, other), (other, store)].into_iter().take(directions) {
                world.event("link cut", format_args!("from store {from} to {to}"));
                cluster.network().degrade(from, to, |link| link.blocked = true);
            }
        }
        Fault::Crash => cluster.end(store, Exit::Process),
    }
    Some(())
}

fn heal(cluster: &Cluster) {
    cluster.network().heal();
    for store in cluster.stores() {
        cluster.drive(store).set_free_bytes(None);
        cluster.start(store);
    }
}

/// Checks stops during a full disk, during a cut link, and during up to two random faults. With `trusts_readiness`, the operator
/// goes by the readiness probes instead of a permit, which the check must find.
pub(crate) async fn check(
    cluster: &Arc<Cluster>,
    operator: &Operator,
    trusts_readiness: bool,
) -> anyhow::Result<()> {
    let choices = [None, Some(Fault::FullDisk), Some(Fault::CutLink), Some(Fault::Crash)];
    let random = [(); 2].map(|()| cluster.world().pick(choices).flatten());
    for faults in [vec![Fault::FullDisk], vec![Fault::CutLink], random.into_iter().flatten().collect()] {
        check_during(cluster, operator, &faults, trusts_readiness).await?;
    }
    Ok(())
}

/// Injects the faults, lets two operators ask for permits at once, and stops the stores that get one.
async fn check_during(
    cluster: &Arc<Cluster>,
    operator: &Operator,
    faults: &[Fault],
    trusts_readiness: bool,
) -> anyhow::Result<()> {
    let (world, tenants) = (cluster.world(), operator.tenants());
    let impaired = cluster.site.impairments.begin(None);
    for fault in faults {
        inject(cluster, *fault);
    }
    sleep(DETECTION_TIME).await;
    let groups: Vec<_> = tenants.iter().map(|tenant| Some(&**tenant)).chain([None]).collect();
    let served = join_all(groups.iter().map(|tenant| serves(cluster, *tenant))).await;

    let running = || cluster.serving().into_iter().map(|(process, _)| process.store);
    let first = world.pick(running()).context("no store serves")?;
    let second = world.pick(running().filter(|store| *store != first && !trusts_readiness));
    let stop_if_allowed = async |store| {
        sleep(world.millis(0, 50)).await;
        let may_stop =
            if trusts_readiness { are_all_ready(cluster).await } else { is_permitted(cluster, store).await };
        world.event(if may_stop { "stop permitted" } else { "stop refused" }, format_args!("store {store}"));
        let Some(process) = cluster.process(store).filter(|_| may_stop) else { return };
        process.stop();
        let _ = timeout(RECOVERY_TIMEOUT, process.stopped()).await;
        cluster.end(store, Exit::Process);
    };
    join_all([first].into_iter().chain(second).map(&stop_if_allowed)).await;

    let still_served = groups.iter().zip(served).filter(|(_, served)| *served).map(async |(tenant, _)| {
        if !serves(cluster, *tenant).await {
            let name = tenant.map_or("the registry", |tenant| &tenant.name);
            world.violate(
                "a permitted stop costs no quorum",
                format!("{name} served only before the stop, during {faults:?}"),
            );
        }
    });
    join_all(still_served).await;
    heal(cluster);
    drop(impaired);
    liveness::check_recovery(cluster, operator).await?;
    let have_ended = || {
        let permits = cluster.serving().iter().map(|(_, it)| it.registry().permits().count()).max();
        ensure!(permits == Some(0), "a permit does not end");
        Ok(())
    };
    eventually(|| async { have_ended() }.boxed()).await
}
