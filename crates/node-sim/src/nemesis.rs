//! Injects random faults. They overlap, and any number of stores can be down at once.

use std::sync::Arc;
use std::time::Duration;

use pontoon_node::StoreId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Exit};
use crate::fault::Fault;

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
    let (world, network, drive) = (cluster.world(), &cluster.site.network, &cluster.site.drives[&store]);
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
        Fault::ClusterPowerCut => {
            wait_for_sync(&cluster, store).await;
            let mut stores = cluster.stores();
            stores.iter().for_each(|store| cluster.end(*store, Exit::PowerCut));
            stores.rotate_left(store.0 as usize - 1);
            for store in &stores {
                sleep(duration / stores.len() as u32).await;
                cluster.start(*store);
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
                crash(&cluster, store, Exit::Process, duration).await;
            }
        }
        Fault::Partition | Fault::OneWayPartition | Fault::SlowLink | Fault::PacketLoss => {
            degrade_links(&cluster, fault, store);
            sleep(duration).await;
            network.heal();
        }
        Fault::ConnectionReset => {
            for _ in 0..5 {
                network.reset_connections(store);
                sleep(duration / 5).await;
            }
        }
        Fault::DiskStall => {
            drive.stall(duration);
            sleep(duration).await;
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
                crash(&cluster, store, Exit::Process, duration).await;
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
        Fault::MembershipChange => unreachable!("`run` does not choose it"),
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

async fn crash(cluster: &Cluster, store: StoreId, exit: Exit, downtime: Duration) {
    cluster.end(store, exit);
    sleep(downtime).await;
    cluster.start(store);
}

/// Waits briefly for a sync in flight on the store, so that a power cut tears a write.
async fn wait_for_sync(cluster: &Cluster, store: StoreId) {
    for _ in 0..cluster.world().random(|rng| rng.below(500)) {
        if cluster.site.drives[&store].is_syncing() {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Degrades the links between `store` and one or all other stores.
fn degrade_links(cluster: &Cluster, fault: Fault, store: StoreId) {
    let world = cluster.world();
    let mut peers = cluster.stores();
    peers.retain(|peer| *peer != store);
    if world.chance(400) {
        peers = world.pick(peers).into_iter().collect();
    }
    let is_outbound = world.chance(500);
    for peer in peers {
        let mut links = vec![(store, peer), (peer, store)];
        if fault == Fault::OneWayPartition {
            links.remove(usize::from(is_outbound));
        }
        for (from, to) in links {
            world.event("link degraded", format_args!("from store {from} to {to}"));
            cluster.site.network.degrade(from, to, |link| match fault {
                Fault::SlowLink => {
                    link.latency_ms_max = world.random(|rng| rng.between(20, 800));
                    link.bytes_per_ms = world.random(|rng| rng.between(20, 2_000));
                }
                Fault::PacketLoss => link.loss_permille = world.random(|rng| rng.between(10, 200)),
                _ => link.blocked = true,
            });
        }
    }
}
