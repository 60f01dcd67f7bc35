//! The simulation state that survives the crashes and restarts of the stores' processes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use pontoon_node::StoreId;
use pontoon_node_sim::Rng;
use pontoon_node_sim::disk::Drive;
use pontoon_node_sim::files::Files;
use pontoon_node_sim::network::Network;
use pontoon_node_sim::world::{World, lock};

use crate::bucket::ObjectService;
use crate::impairments::Impairments;
use crate::profile::{Profile, REPLACEMENT_STORES, SPARE_STORES, Scenario};

/// The id of a run's first cluster, which has the continuous backup.
pub(crate) const CLUSTER_ID: u64 = 1;
/// The difference between the ids of the first stores of two clusters.
const STORE_IDS_PER_CLUSTER: u64 = 100;
pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];

pub(crate) struct Site {
    pub(crate) world: Arc<World>,
    pub(crate) profile: Arc<Profile>,
    pub(crate) cluster: u64,
    /// Whether the cluster follows the backup of the first one.
    pub(crate) is_standby: bool,
    pub(crate) network: Arc<Network>,
    /// The drives of the founders and of the stores that may join.
    pub(crate) drives: BTreeMap<StoreId, Arc<Drive>>,
    pub(crate) files: Arc<Files>,
    pub(crate) objects: Arc<ObjectService>,
    /// The stores that should be running: those that were started, and neither removed nor destroyed.
    pub(crate) stores: Mutex<BTreeSet<StoreId>>,
    /// The stores whose removal was requested, so that the cluster may fence them.
    pub(crate) leaving: Mutex<BTreeSet<StoreId>>,
    /// The stores with damaged files, whose state machines may therefore fail.
    pub(crate) damaged: Mutex<BTreeSet<StoreId>>,
    /// The only store whose log may be damaged now.
    pub(crate) damaged_log: Mutex<Option<StoreId>>,
    /// The stores that discard their engines at the next start; see `mutation.rs`.
    pub(crate) discarding: Mutex<BTreeSet<StoreId>>,
    /// The stores that were wiped, each with its `--peers`.
    pub(crate) wiped: Mutex<BTreeMap<StoreId, Vec<String>>>,
    /// The zones of the stores that were added to a particular zone.
    pub(crate) zones: Mutex<BTreeMap<StoreId, &'static str>>,
    pub(crate) impairments: Impairments,
}

impl Site {
    /// Creates a run's first cluster. Without `founders`, the seed chooses their number.
    pub(crate) fn new(seed: u64, scenario: Scenario, founders: Option<u64>) -> Self {
        let mut rng = Rng::new(seed);
        let mut profile = Profile::new(&mut rng, scenario);
        profile.founders = founders.unwrap_or(profile.founders);
        let world = Arc::new(World::new(rng));
        let (network, objects) = (
            Network::new(Arc::clone(&world), profile.runtime.latency_ms_max),
            ObjectService::new(Arc::clone(&world)),
        );
        Self::with(CLUSTER_ID, Arc::new(profile), world, network, Arc::default(), objects)
    }

    /// Returns another cluster with the same settings, network and bucket.
    pub(crate) fn neighbour(&self, cluster: u64, is_standby: bool) -> Self {
        let Self { profile, world, network, files, objects, .. } = self;
        let (network, files, objects) = (Arc::clone(network), Arc::clone(files), Arc::clone(objects));
        Self {
            is_standby,
            ..Self::with(cluster, Arc::clone(profile), Arc::clone(world), network, files, objects)
        }
    }

    fn with(
        cluster: u64,
        profile: Arc<Profile>,
        world: Arc<World>,
        network: Arc<Network>,
        files: Arc<Files>,
        objects: Arc<ObjectService>,
    ) -> Self {
        let drive = |store| (StoreId(store), Drive::new(Arc::clone(&world), profile.runtime.sync_ms_max));
        Self {
            cluster,
            is_standby: false,
            network,
            drives: store_ids(cluster, profile.founders + SPARE_STORES + REPLACEMENT_STORES)
                .map(drive)
                .collect(),
            files,
            objects,
            stores: Mutex::new(store_ids(cluster, profile.founders).map(StoreId).collect()),
            leaving: Mutex::default(),
            damaged: Mutex::default(),
            damaged_log: Mutex::default(),
            discarding: Mutex::default(),
            wiped: Mutex::default(),
            zones: Mutex::default(),
            impairments: Impairments::default(),
            world,
            profile,
        }
    }

    /// The ids of the stores that bootstrap the cluster.
    pub(crate) fn founders(&self) -> RangeInclusive<u64> {
        store_ids(self.cluster, self.profile.founders)
    }

    /// Returns the stores that should be running.
    pub(crate) fn started(&self) -> Vec<StoreId> {
        lock(&self.stores).iter().copied().collect()
    }

    /// Returns a store's zone; empty in a run without zones.
    pub(crate) fn zone(&self, store: StoreId) -> &'static str {
        if !self.profile.has_zones {
            return "";
        }
        lock(&self.zones).get(&store).copied().unwrap_or(ZONES[(store.0 as usize - 1) % ZONES.len()])
    }
}

fn store_ids(cluster: u64, count: u64) -> RangeInclusive<u64> {
    let before = (cluster - CLUSTER_ID) * STORE_IDS_PER_CLUSTER;
    before + 1..=before + count
}

pub(crate) fn store_name(store: StoreId) -> String {
    format!("store-{}", store.0)
}

/// Returns the store's peer address in the registry. No store dials it: each process has its own addresses for its
/// peers, as with `--dial`.
pub(crate) fn peer_address(store: StoreId) -> String {
    format!("store-{}.invalid:2380", store.0)
}

pub(crate) fn client_address(store: StoreId) -> String {
    format!("store-{}.invalid:2379", store.0)
}
