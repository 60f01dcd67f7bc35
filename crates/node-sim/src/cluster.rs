//! The stores of a run: starts and stops their processes, and finds replicas and leaders.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use pontoon_node::raft_core::types::Role;
use pontoon_node::{GroupId, GroupStatus, Node, ReplicaId, StoreId};
use pontoon_sim::raft::Rng;

use crate::disk::Drive;
use crate::machines::{self, Exit, Machines};
use crate::network::Network;
use crate::process::{Process, Site};
use crate::world::{World, lock};

/// Generates the application's commands.
pub(crate) type Commands = dyn Fn(GroupId, &mut Rng) -> Bytes + Send + Sync;

pub(crate) struct Cluster {
    pub(crate) site: Arc<Site>,
    pub(crate) commands: Box<Commands>,
    processes: Mutex<BTreeMap<StoreId, Arc<Process>>>,
}

impl Cluster {
    pub(crate) fn new(site: Site, commands: Box<Commands>) -> Arc<Self> {
        Arc::new(Self { site: Arc::new(site), commands, processes: Mutex::default() })
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.site.profile.groups.keys().copied().collect()
    }

    /// Returns the stores on which the group is placed.
    pub(crate) fn stores_of(&self, group: GroupId) -> Vec<StoreId> {
        lock(&self.site.placement).keys().filter(|(of, _)| *of == group).map(|(_, store)| *store).collect()
    }

    /// Returns whether the replica is a voter that no membership change is adding or removing.
    pub(crate) fn is_stable(&self, group: GroupId, replica: ReplicaId) -> bool {
        lock(&self.site.placement).get(&(group, replica.store)) == Some(&replica)
            && *lock(&self.site.changing) != Some((group, replica))
    }

    pub(crate) fn process(&self, store: StoreId) -> Option<Arc<Process>> {
        lock(&self.processes).get(&store).cloned()
    }

    pub(crate) fn node(&self, store: StoreId) -> Option<Node> {
        self.process(store)?.node().cloned()
    }

    /// Returns the node with the highest term among those that believe that they lead the group.
    pub(crate) async fn leader(&self, group: GroupId) -> Option<(Node, GroupStatus)> {
        let mut leaders = Vec::new();
        for node in self.stores().into_iter().filter_map(|store| self.node(store)) {
            let status = node.group_status(group).await.filter(|status| status.core.role == Role::Leader);
            leaders.extend(status.map(|status| (node, status)));
        }
        leaders.into_iter().max_by_key(|(_, status)| status.core.term)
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
        self.site.drives.keys().copied().collect()
    }

    fn start(&self, store: StoreId) {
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
