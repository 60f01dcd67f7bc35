//! Injects random faults. They overlap, and any number of stores can be down at once.

use std::sync::Arc;

use pontoon_node::StoreId;
use pontoon_node_sim::Fault;
use pontoon_node_sim::machines::{self, Exit, Machines as _, crash, wait_for_sync};
use pontoon_registry::META_GROUP;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::damage::damage_files;

/// The only store that discards states or has its files damaged, so that each state survives on the other replicas.
const STATE_LOSS_STORE: StoreId = StoreId(2);

/// Injects faults until `stop` is cancelled, and returns when all of them have ended.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    let (world, profile) = (cluster.world(), &cluster.site.profile);
    let mut active = JoinSet::new();
    if profile.has_bucket_outages {
        active.spawn(bucket_outages(Arc::clone(&cluster), stop.clone()));
    }
    if profile.has_damage {
        active.spawn(damage_one_store(Arc::clone(&cluster), stop.clone()));
    }
    while timeout(world.millis(0, profile.runtime.fault_interval_ms_max), stop.cancelled()).await.is_err() {
        // Membership changes are the operator's job.
        let kinds = profile.runtime.faults.iter().copied().filter(|fault| *fault != Fault::MembershipChange);
        if let Some((fault, store)) = world.pick(kinds).zip(world.pick(cluster.stores())) {
            active.spawn(inject(Arc::clone(&cluster), fault, store));
        }
    }
    while active.join_next().await.is_some() {}
}

async fn damage_one_store(cluster: Arc<Cluster>, stop: CancellationToken) {
    while timeout(cluster.world().millis(2_000, 12_000), stop.cancelled()).await.is_err() {
        cluster.site.impairments.damage(STATE_LOSS_STORE, None);
        damage_files(&cluster, STATE_LOSS_STORE).await;
    }
}

async fn bucket_outages(cluster: Arc<Cluster>, stop: CancellationToken) {
    let world = cluster.world();
    while timeout(world.millis(0, 10_000), stop.cancelled()).await.is_err() {
        let permille = world.pick([100, 400, 1_000]).unwrap_or_default();
        world.event("bucket outage", format_args!("{permille} of 1000 messages fail"));
        cluster.site.objects.set_failure_permille(permille);
        sleep(world.millis(0, 8_000)).await;
        cluster.site.objects.set_failure_permille(0);
    }
}

/// Injects one fault at `store`, and ends it after a random time.
async fn inject(cluster: Arc<Cluster>, fault: Fault, store: StoreId) {
    let (world, drive) = (cluster.world(), cluster.drive(store));
    // Some faults end before an election timeout, and some outlast a request's timeout and a lease's TTL.
    let duration = world.millis(0, world.pick([300, 3_000, 10_000]).unwrap_or_default());
    world.event(fault.name(), format_args!("store {store} for {duration:?}"));
    // A network fault heals all links when it ends, and can cut any of them.
    let is_local = matches!(
        fault,
        Fault::Kill
            | Fault::PowerCut
            | Fault::Restart
            | Fault::DiskError
            | Fault::DiskFull
            | Fault::DiskStall
    );
    let _impaired = cluster.site.impairments.begin(is_local.then_some(store));
    match fault {
        Fault::Kill => crash(&*cluster, store, Exit::Process, duration).await,
        Fault::PowerCut => {
            wait_for_sync(&*cluster, store).await;
            crash(&*cluster, store, Exit::PowerCut, duration).await;
        }
        Fault::Restart | Fault::DiskError => {
            let Some(process) = cluster.process(store) else { return };
            if fault == Fault::Restart {
                process.stop();
                process.stopped().await;
            } else {
                process.expect_failure();
                drive.fail_log_syncs(true);
                let _ = timeout(duration, process.stopped()).await;
            }
            if process.life.is_alive() {
                crash(&*cluster, store, Exit::Process, duration).await;
            }
        }
        Fault::DiskFull => {
            let reserve = cluster.site.profile.runtime.log.space_reserve_bytes;
            drive.set_free_bytes(Some(world.random(|rng| rng.between(reserve / 8, reserve))));
            sleep(duration).await;
            drive.set_free_bytes(None);
        }
        // The node may refuse the next two requests, which is not an error.
        Fault::LeaderTransfer => {
            for (_, services) in cluster.serving() {
                for group in
                    services.store.node.groups().into_iter().filter(|group| services.store.node.leads(*group))
                {
                    let _ = services.store.node.try_transfer_leadership(group, Some(store)).await;
                }
            }
        }
        Fault::StateLoss => {
            let Some(services) = cluster.process(STATE_LOSS_STORE).and_then(|it| it.services()) else {
                return;
            };
            let keyspaces = services.store.node.groups().into_iter().filter(|group| *group != META_GROUP);
            if let Some(group) = world.pick(keyspaces) {
                let _ = services.store.node.try_replace_state(group, "injected").await;
            }
        }
        _ => machines::inject(&*cluster, fault, store, duration).await,
    }
}
