//! Acts on the node's view of the stores' health.
//!
//! - It probes the stores that serve forwarded calls, so that a silent one is noticed before its clients' leases expire.
//! - It reports a stall of this store's disk to all peers, also to those that exchange no Raft messages with it.
//! - It tests this store's disk while another store's stalls, which shows whether they stall together.
//! - It sends this store's clients away while other stores can serve them and this one cannot.

use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::unfitness;
use pontoon_node::Node;
use pontoon_node::internal::{StoreHealth, store_health, test_disk};
use pontoon_registry::StoreRecord;
use pontoon_transport::internal::probe;
use tokio::time::Instant;

use crate::forward::Forwarder;
use crate::listener::open_connections::OpenConnections;
use crate::listener::stage::Stages;

const INTERVAL: Duration = Duration::from_millis(500);
/// Clients are sent away once this many checks in a row have found the store unfit. A process that was suspended finds its
/// peers silent for a moment.
const UNFIT_CHECKS_MIN: u32 = 5;
/// A disk wait of this length is reported at once. With [`DISK_INTERVAL`], idle stores then report a shared stall before any disk
/// counts as hanging.
const REPORTED_DISK_WAIT_MIN: Duration = Duration::from_millis(150);
const DISK_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest pause between a slow sync or a test of the disk, and the next test. Peers remember a wait for longer.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(node: Node, stages: Stages, forward: Forwarder, open: Arc<OpenConnections>) {
    tokio::join!(compare_disks(&node, &open), move_clients(&node, &stages, &forward, &open));
}

async fn compare_disks(node: &Node, open: &OpenConnections) {
    let (mut was_waiting, mut tested_at) = (false, None::<Instant>);
    loop {
        tokio::time::sleep(DISK_INTERVAL).await;
        let registry = open.registry();
        let peers = || registry.stores.values().map(StoreRecord::id).filter(|store| *store != node.store());
        let is_waiting = Duration::from_micros(node.log().sync_pending_micros()) >= REPORTED_DISK_WAIT_MIN;
        if std::mem::replace(&mut was_waiting, is_waiting) || is_waiting {
            peers().for_each(|store| probe(node.transport(), store));
        }
        if is_waiting {
            tested_at = Some(Instant::now());
        }
        let is_slow = |it: StoreHealth| it.is_responsive() && it.has_slow_disk;
        if tested_at.is_none_or(|at| at.elapsed() >= DISK_TEST_INTERVAL)
            && peers().any(|store| is_slow(store_health(node, store)))
        {
            tested_at = Some(Instant::now());
            test_disk(node.log());
        }
    }
}

async fn move_clients(node: &Node, stages: &Stages, forward: &Forwarder, open: &OpenConnections) {
    let mut unfit_checks = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let registry = open.registry();
        forward.upstreams().into_iter().for_each(|store| probe(node.transport(), store));

        let Some(reason) = unfitness(node, &registry).filter(|_| stages.is_ready()) else {
            if std::mem::take(&mut unfit_checks) >= UNFIT_CHECKS_MIN {
                tracing::info!("this store keeps its clients again");
            }
            continue;
        };
        unfit_checks = unfit_checks.saturating_add(1);
        if unfit_checks == UNFIT_CHECKS_MIN {
            tracing::warn!(%reason, "sending the clients of shared endpoints to other stores");
        }
        if unfit_checks >= UNFIT_CHECKS_MIN {
            open.dismiss_movable(INTERVAL);
        }
    }
}
