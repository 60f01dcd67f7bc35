//! The stores of a run: starts and stops their processes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use pontoon_node::StoreId;
use pontoon_node_sim::disk::Drive;
use pontoon_node_sim::machines::{self, Exit, Machines};
use pontoon_node_sim::network::Network;
use pontoon_node_sim::world::{World, lock};

use crate::process::Process;
use crate::site::Site;
use crate::store::Services;

pub(crate) struct Cluster {
    pub(crate) site: Arc<Site>,
    processes: Mutex<BTreeMap<StoreId, Arc<Process>>>,
}

impl Cluster {
    pub(crate) fn new(site: Site) -> Arc<Self> {
        Arc::new(Self { site: Arc::new(site), processes: Mutex::default() })
    }

    pub(crate) fn process(&self, store: StoreId) -> Option<Arc<Process>> {
        lock(&self.processes).get(&store).cloned()
    }

    /// Returns the stores that accept requests.
    pub(crate) fn serving(&self) -> Vec<(Arc<Process>, Services)> {
        let processes = lock(&self.processes);
        processes.values().filter_map(|process| Some((Arc::clone(process), process.services()?))).collect()
    }
}

impl Machines for Cluster {
    fn world(&self) -> &World {
        &self.site.world
    }

    fn network(&self) -> &Network {
        &self.site.network
    }

    fn drive(&self, store: StoreId) -> &Drive {
        &self.site.drives[&store]
    }

    fn stores(&self) -> Vec<StoreId> {
        self.site.started()
    }

    fn start(&self, store: StoreId) {
        // A store that was removed or destroyed stays down.
        if !lock(&self.site.stores).contains(&store) {
            return;
        }
        lock(&self.processes).entry(store).or_insert_with(|| {
            machines::power_on(self, store);
            Process::start(Arc::clone(&self.site), store)
        });
    }

    fn end(&self, store: StoreId, exit: Exit) {
        let Some(process) = lock(&self.processes).remove(&store) else { return };
        self.world().event("exit", format_args!("store {store}, {exit:?}"));
        process.life.end();
        process.stop();
        machines::release(self, store, exit);
    }
}
