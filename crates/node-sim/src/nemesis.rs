//! Injects random faults. They overlap, and any number of stores can be down at once.

use std::sync::Arc;
use std::time::Duration;

use pontoon_node::StoreId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::machines::{self, Exit, Machines as _, crash, wait_for_sync};

/// An upper estimate of the duration of a store's start, in syncs.
const STARTUP_SYNCS: u64 = 20;

/// Injects faults until `stop` is cancelled, and returns when all of them have ended. Membership changes have their
/// own task (`membership.rs`), because they can outlast the faults.
pub(crate) async fn run(cluster: Arc<Cluster>, stop: CancellationToken) {
    let world = cluster.world();
    let mut active = JoinSet::new();
    while timeout(world.millis(0, cluster.site.profile.fault_interval_ms_max), stop.cancelled())
        .await
        .is_err()
    {
        let kinds =
            cluster.site.profile.faults.iter().copied().filter(|fault| *fault != Fault::MembershipChange);
        if let Some((fault, store)) = world.pick(kinds).zip(world.pick(cluster.stores())) {
            active.spawn(inject(Arc::clone(&cluster), fault, store));
        }
    }
    while active.join_next().await.is_some() {}
}

/// Injects one fault at `store`, and ends it after a random time.
async fn inject(cluster: Arc<Cluster>, fault: Fault, store: StoreId) {
    let store = cluster.site.profile.damages_log_on.filter(|_| fault == Fault::DamagedLog).unwrap_or(store);
    let (world, drive) = (cluster.world(), cluster.drive(store));
    // Some faults end before an election timeout, and some outlast a request's timeout.
    let duration = world.millis(0, world.pick([300, 300, 3_000, 3_000, 10_000, 20_000]).unwrap_or_default());
    world.event(fault.name(), format_args!("store {store} for {duration:?}"));
    match fault {
        Fault::Kill | Fault::PowerCut | Fault::DamagedLog => {
            crash_by(&cluster, fault, store, duration).await;
            // Often crash again during the recovery or the first handshakes.
            while world.chance(400) {
                sleep(world.millis(0, STARTUP_SYNCS * cluster.site.profile.sync_ms_max)).await;
                crash_by(&cluster, fault, store, world.millis(0, 300)).await;
            }
        }
        Fault::Restart => {
            let Some(process) = cluster.process(store) else { return };
            if let Some(node) = process.node() {
                node.transfer_all_leaderships();
            }
            sleep(world.millis(0, 300)).await;
            process.stop();
            process.stopped().await;
            if process.life.is_alive() {
                crash(&*cluster, store, Exit::Process, duration).await;
            }
        }
        Fault::DiskFull => {
            let reserve = cluster.site.profile.log.space_reserve_bytes;
            let free_bytes = world.random(|rng| rng.between(reserve / 8, reserve));
            // Stores hold the same data, so their disks tend to fill up together.
            let drives =
                cluster.site.drives.iter().filter(|(other, _)| **other == store || world.chance(400));
            let drives: Vec<_> = drives.map(|(_, drive)| drive).filter(|drive| !drive.is_full()).collect();
            drives.iter().for_each(|drive| drive.set_free_bytes(Some(free_bytes)));
            sleep(duration).await;
            drives.iter().for_each(|drive| drive.set_free_bytes(None));
        }
        Fault::DiskError => {
            let Some(process) = cluster.process(store) else { return };
            process.expect_failure();
            drive.fail_log_syncs(true);
            let _ = timeout(duration, process.stopped()).await;
            if process.life.is_alive() {
                crash(&*cluster, store, Exit::Process, duration).await;
            }
        }
        Fault::LeaderTransfer => {
            for group in cluster.groups() {
                // Request a leader transfer or an election. Ignore the result, because the node may refuse
                // both.
                if world.chance(500)
                    && let Some((leader, _)) = cluster.leader(group).await
                {
                    let _ = leader.try_transfer_leadership(group, Some(store)).await;
                } else if world.chance(300)
                    && let Some(node) = cluster.node(store)
                {
                    let _ = node.try_take_leadership(group).await;
                }
            }
        }
        Fault::StateLoss => {
            for (group, profile) in &cluster.site.profile.groups {
                if let Some(node) = cluster.node(store).filter(|_| profile.discards_state_on == Some(store)) {
                    // Ignore the error, which occurs if the replica is not open yet.
                    let _ = node.try_replace_state(*group, "injected").await;
                }
            }
        }
        _ => machines::inject(&*cluster, fault, store, duration).await,
    }
}

/// Crashes a store by a kill, a power cut, or a power cut that damages its log.
async fn crash_by(cluster: &Cluster, fault: Fault, store: StoreId, downtime: Duration) {
    if fault == Fault::PowerCut {
        wait_for_sync(cluster, store).await;
    }
    if fault == Fault::DamagedLog && cluster.process(store).is_some() {
        cluster.site.drives[&store].damage_log_at_next_start();
    }
    let exit = if fault == Fault::Kill { Exit::Process } else { Exit::PowerCut };
    crash(cluster, store, exit, downtime).await;
}
