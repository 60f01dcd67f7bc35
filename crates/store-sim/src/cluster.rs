//! The stores of a run: starts and stops their processes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use pontoon_node::StoreId;
use pontoon_node_sim::world::{World, lock};

use crate::process::Process;
use crate::site::Site;
use crate::store::Services;

/// The way in which a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Only the process dies. The kernel closes its sockets, and keeps its unsynced writes.
    Process,
    /// The machine loses power. The process's peers are not notified, and unsynced writes may be lost.
    PowerCut,
}

pub(crate) struct Cluster {
    pub(crate) site: Arc<Site>,
    processes: Mutex<BTreeMap<StoreId, Arc<Process>>>,
}

impl Cluster {
    pub(crate) fn new(site: Site) -> Arc<Self> {
        Arc::new(Self { site: Arc::new(site), processes: Mutex::default() })
    }

    pub(crate) fn world(&self) -> &World {
        &self.site.world
    }

    /// Returns the stores that should be running.
    pub(crate) fn stores(&self) -> Vec<StoreId> {
        lock(&self.site.stores).iter().copied().collect()
    }

    pub(crate) fn process(&self, store: StoreId) -> Option<Arc<Process>> {
        lock(&self.processes).get(&store).cloned()
    }

    /// Returns the stores that accept requests.
    pub(crate) fn serving(&self) -> Vec<(Arc<Process>, Services)> {
        let processes = lock(&self.processes);
        processes.values().filter_map(|process| Some((Arc::clone(process), process.services()?))).collect()
    }

    /// Starts the store, unless it is running or gone.
    pub(crate) fn start(&self, store: StoreId) {
        if !lock(&self.site.stores).contains(&store) {
            return;
        }
        lock(&self.processes).entry(store).or_insert_with(|| {
            self.world().event("start", format_args!("store {store}"));
            self.site.network.power_on(store);
            self.site.drives[&store].fail_log_syncs(false);
            Process::start(Arc::clone(&self.site), store)
        });
    }

    /// Ends the store's process immediately, if it is running.
    pub(crate) fn end(&self, store: StoreId, exit: Exit) {
        let Some(process) = lock(&self.processes).remove(&store) else { return };
        self.world().event("exit", format_args!("store {store}, {exit:?}"));
        process.life.end();
        process.stop();
        self.site.network.disconnect(store, exit == Exit::PowerCut);
        if exit == Exit::PowerCut {
            self.site.drives[&store].cut_power();
        }
    }
}
