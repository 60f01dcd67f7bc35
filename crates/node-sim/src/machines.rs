//! Faults of a store's machine: its power, its network links and its drive. They do not depend on what the store runs.

use std::time::Duration;

use pontoon_node::StoreId;
use tokio::time::sleep;

use crate::disk::Drive;
use crate::fault::Fault;
use crate::network::Network;
use crate::world::World;

/// The way in which a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Only the process dies. The kernel closes its sockets, and keeps its unsynced writes.
    Process,
    /// The machine loses power. The process's peers are not notified, and unsynced writes may be lost.
    PowerCut,
}

/// The machines of a simulated cluster.
pub trait Machines {
    fn world(&self) -> &World;

    fn network(&self) -> &Network;

    fn drive(&self, store: StoreId) -> &Drive;

    /// Returns the stores that should be running, in ascending order.
    fn stores(&self) -> Vec<StoreId>;

    /// Starts the store's process, unless it is running.
    fn start(&self, store: StoreId);

    /// Ends the store's process immediately, if it is running.
    fn end(&self, store: StoreId, exit: Exit);
}

/// Prepares a machine for a new process.
pub fn power_on(machines: &impl Machines, store: StoreId) {
    machines.world().event("start", format_args!("store {store}"));
    machines.network().power_on(store);
    machines.drive(store).fail_log_syncs(false);
}

/// Applies the effects of a process's exit to its sockets and its unsynced writes.
pub fn release(machines: &impl Machines, store: StoreId, exit: Exit) {
    machines.network().disconnect(store, exit == Exit::PowerCut);
    if exit == Exit::PowerCut {
        machines.drive(store).cut_power();
    }
}

/// Ends a store's process, and starts it again after `downtime`.
pub async fn crash(machines: &impl Machines, store: StoreId, exit: Exit, downtime: Duration) {
    machines.end(store, exit);
    sleep(downtime).await;
    machines.start(store);
}

/// Waits briefly for a sync in flight on the store, so that a power cut tears a write.
pub async fn wait_for_sync(machines: &impl Machines, store: StoreId) {
    for _ in 0..machines.world().random(|rng| rng.below(500)) {
        if machines.drive(store).is_syncing() {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Injects a fault that needs no access to the store's process, and ends it after `duration`.
///
/// # Panics
/// `fault` is not a power cut of the cluster, a network fault or a disk stall.
pub async fn inject(machines: &impl Machines, fault: Fault, store: StoreId, duration: Duration) {
    match fault {
        Fault::ClusterPowerCut => {
            wait_for_sync(machines, store).await;
            let mut stores = machines.stores();
            stores.iter().for_each(|store| machines.end(*store, Exit::PowerCut));
            stores.sort_by_key(|other| *other < store);
            for store in &stores {
                sleep(duration / stores.len() as u32).await;
                machines.start(*store);
            }
        }
        Fault::Partition | Fault::OneWayPartition | Fault::SlowLink | Fault::PacketLoss => {
            degrade_links(machines, fault, store);
            sleep(duration).await;
            machines.network().heal();
        }
        Fault::ConnectionReset => {
            for _ in 0..5 {
                machines.network().reset_connections(store);
                sleep(duration / 5).await;
            }
        }
        Fault::DiskStall => {
            machines.drive(store).stall(duration);
            sleep(duration).await;
        }
        _ => panic!("the simulation does not implement {fault:?}"),
    }
}

/// Degrades the links between `store` and one or all other stores.
fn degrade_links(machines: &impl Machines, fault: Fault, store: StoreId) {
    let world = machines.world();
    let mut peers = machines.stores();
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
            machines.network().degrade(from, to, |link| match fault {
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
