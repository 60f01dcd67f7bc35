//! Wipes stores, and checks that two stores never serve one cluster id with different histories.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_node::StoreId;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::world::lock;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::site::peer_address;

/// How long a wiped store runs. It covers the founding delay, an election and the longest back-off of a link.
const OBSERVATION: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The data directory of each store id, and the store whose registry has it. A history binds an id to one directory.
#[derive(Default)]
struct Directories(BTreeMap<u64, (u64, StoreId)>);

impl Directories {
    /// Fails the run if the registry of a serving store contradicts one that was seen before.
    fn check(&mut self, cluster: &Cluster) {
        for (process, services) in cluster.serving() {
            for record in services.registry().stores.values().filter(|record| record.lineage != 0) {
                let (lineage, witness) =
                    *self.0.entry(record.store).or_insert((record.lineage, process.store));
                if lineage != record.lineage {
                    let (store, id) = (process.store, record.store);
                    let detail =
                        format!("stores {witness} and {store} have different directories for store {id}");
                    cluster.world().violate("one cluster id has one history", detail);
                }
            }
        }
    }
}

/// Wipes the drives of `stores`, and runs them for a while with their old configuration. They stay down afterwards.
///
/// Several founders, and a sole one without `--peers`, rely on the calls of the other stores. Otherwise the wiped store
/// may also be cut off when it starts.
pub(crate) async fn wipe(cluster: &Cluster, stores: &[StoreId]) {
    let (world, site) = (cluster.world(), &cluster.site);
    let mut directories = Directories::default();
    directories.check(cluster);
    let _impaired: Vec<_> = stores.iter().map(|store| site.impairments.begin(Some(*store))).collect();
    let others: Vec<_> = cluster.stores().into_iter().filter(|store| !stores.contains(store)).collect();
    let has_peers = site.profile.founders == 1 && stores == [StoreId(1)] && world.chance(500);
    let needs_calls = !has_peers && (1..=site.profile.founders).all(|id| stores.contains(&StoreId(id)));
    let is_cut_off = !needs_calls && world.chance(500);
    for &store in stores {
        world
            .event("store wiped", format_args!("store {store}, peers = {has_peers}, cut off = {is_cut_off}"));
        cluster.end(store, if is_cut_off { Exit::PowerCut } else { Exit::Process });
        cluster.drive(store).wipe();
        site.files.wipe(store);
        let peers = others.iter().filter(|_| has_peers).map(|other| peer_address(*other));
        lock(&site.wiped).insert(store, peers.collect());
        for &other in others.iter().filter(|_| is_cut_off) {
            for (from, to) in [(store, other), (other, store)] {
                site.network.degrade(from, to, |link| link.blocked = true);
            }
        }
    }
    sleep(world.millis(0, 20_000)).await;
    for &store in stores {
        cluster.start(store);
        cluster.process(store).inspect(|process| process.expect_failure());
    }
    let (start, heal_after) = (Instant::now(), world.millis(0, 10_000));
    while start.elapsed() < OBSERVATION {
        sleep(POLL_INTERVAL).await;
        directories.check(cluster);
        if start.elapsed() >= heal_after {
            site.network.heal();
        }
    }
    for store in stores {
        lock(&site.stores).remove(store);
        cluster.end(*store, Exit::PowerCut);
    }
}
