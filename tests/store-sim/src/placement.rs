//! Checks that all changes of the registry have completed, and that every store matches it.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use pontoon_cluster::{dormant, is_settled, observed};
use pontoon_node::{GroupId, StoreId};
use pontoon_node_sim::machines::Machines as _;
use pontoon_registry::{GroupRecord, META_GROUP, Registry, ReplicaRecord, StoreState, plan};

use crate::cluster::Cluster;
use crate::store::Services;

/// The keyspaces that must exist and the stores that must be gone, given the operator's acknowledged commands.
pub(crate) struct Expected {
    pub(crate) keyspaces: BTreeSet<GroupId>,
    pub(crate) removed: BTreeSet<StoreId>,
}

/// Returns the first difference between the expected changes, the registry and the stores.
pub(crate) async fn check(cluster: &Cluster, expected: &Expected) -> anyhow::Result<()> {
    let mut stores = Vec::new();
    for store in cluster.stores() {
        let services = cluster.process(store).and_then(|process| process.services());
        stores.push(services.with_context(|| format!("store {store} does not serve"))?);
    }
    let registry = stores[0].registry();
    check_registry(&registry, expected, &cluster.stores())?;
    let steps = plan(&registry, &observed(&stores[0].store.node));
    ensure!(steps.is_empty(), "the planner still wants {steps:?}");
    for services in &stores {
        let store = services.store.node.store();
        check_store(&registry, services).await.with_context(|| format!("store {store}"))?;
    }
    Ok(())
}

fn check_registry(registry: &Registry, expected: &Expected, running: &[StoreId]) -> anyhow::Result<()> {
    let keyspaces: BTreeSet<_> = registry.groups.values().map(GroupRecord::id).collect();
    ensure!(keyspaces == expected.keyspaces, "the registry has {keyspaces:?}, not {:?}", expected.keyspaces);
    for store in registry.stores.values() {
        let is_member = store.state() == StoreState::Member && !expected.removed.contains(&store.id());
        ensure!(is_member, "store {} is still {:?}", store.store, store.state());
    }
    let members: Vec<_> = registry.stores.keys().copied().map(StoreId).collect();
    ensure!(members == running, "the members are {members:?}, but {running:?} are running");
    for group in registry.all_groups() {
        let has_all_voters = group.voters().count() == registry.target_voters(group);
        let is_done = has_all_voters && group.replicas.iter().all(is_settled);
        ensure!(is_done, "group {} has the replicas {:?}", group.group, group.replicas);
    }
    Ok(())
}

async fn check_store(registry: &Registry, services: &Services) -> anyhow::Result<()> {
    let pontoon_cluster::Components { node, engine, directory, .. } = &*services.store;
    ensure!(*services.registry() == *registry, "its registry differs");
    let placed: Vec<_> =
        registry.all_groups().filter_map(|group| Some((group, group.on(node.store().0)?.id()))).collect();
    let mut wanted: BTreeSet<_> = placed.iter().map(|(group, _)| group.id()).collect();
    let logs: BTreeSet<_> = node.log().groups().into_iter().collect();
    ensure!(logs == wanted, "it has the logs {logs:?}, not {wanted:?}");
    wanted.remove(&META_GROUP);
    let states: BTreeSet<_> = engine.groups()?.into_iter().collect();
    ensure!(states == wanted, "it has the states {states:?}, not {wanted:?}");
    ensure!(node.lost_states().is_empty(), "it lacks the states of {:?}", node.lost_states());
    for (group, replica) in placed {
        let id = group.id();
        ensure!(node.log().replica(id) == Some(replica), "group {id} is not the replica {replica}");
        dormant::awake(node, directory, id).await;
        let status = node.group_status(id).await.with_context(|| format!("group {id} is not open"))?;
        let configuration = status.core.configuration;
        let voters: BTreeSet<_> = group.voters().map(ReplicaRecord::id).collect();
        let matches = configuration.voters == voters && configuration.members().len() == group.replicas.len();
        ensure!(matches, "group {id} has {configuration:?}, but the registry has {:?}", group.replicas);
    }
    Ok(())
}
