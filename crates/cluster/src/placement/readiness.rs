//! Decides from the registry whether a store can serve, and whether a rolling update must wait for it.
//!
//! A disruption budget or a rolling update stops the next store once all stores are ready. A store that is down is unready by
//! itself. Replicas that were lost with a removed store have no store to stand for them, so one running store stays unready until
//! they are rebuilt. It is only one, because the same probe selects a load balancer's endpoints.

use std::collections::BTreeSet;

use pontoon_registry::{GroupRecord, META_GROUP, Registry, ReplicaRecord, ReplicaState, StoreRecord};

/// Returns whether any keyspace or log has a quorum on the `alive` stores.
pub(super) fn has_available_group(registry: &Registry, alive: &BTreeSet<u64>) -> bool {
    registry.groups.sorts().any(|(group, _)| group.retired.is_none() && group.has_quorum(alive))
}

/// Returns the `alive` stores on which the group could get another voter.
fn candidates(registry: &Registry, group: &GroupRecord, alive: &BTreeSet<u64>) -> Vec<u64> {
    let can_host = |store: &&StoreRecord| {
        let is_wanted = match group.on(store.store).map(ReplicaRecord::state) {
            Some(ReplicaState::Voter) => false,
            Some(_) => true,
            // The groups without a replica count of their own also go to draining and nearly full stores.
            None => group.wished == 0 || registry.sites.accepts(store.store),
        };
        is_wanted && store.stays() && !store.learner && alive.contains(&store.store)
    };
    registry.stores.values().filter(can_host).map(|store| store.store).collect()
}

/// Returns whether the group tolerates fewer failures than it should, and the cluster can repair that now.
fn awaits_repair(registry: &Registry, group: &GroupRecord, alive: &BTreeSet<u64>) -> bool {
    let stays = |store: u64| registry.stores.get(&store).is_some_and(StoreRecord::stays);
    // The dead voter of a removed store raises the quorum until it has left the Raft configuration.
    let is_dead = |replica: &ReplicaRecord| {
        matches!(replica.state(), ReplicaState::Voter | ReplicaState::Removing)
            && !stays(replica.store)
            && !alive.contains(&replica.store)
    };
    let voters = group.voters().filter(|voter| !is_dead(voter)).count();
    let lacks_voter =
        || voters < registry.target_voters(group) && !candidates(registry, group, alive).is_empty();
    group.has_quorum(alive) && (group.replicas.iter().any(is_dead) || lacks_voter())
}

/// Returns the store that stays unready while groups await repair, and the number of those groups.
///
/// That is the store which all of them lack, or else the newest live member. Either way it is the successor of a replaced store.
pub(super) fn rebuilding(registry: &Registry, alive: &BTreeSet<u64>) -> Option<(u64, usize)> {
    // Nothing is repaired without a quorum of the registry. The stores that are down hold a rolling update then.
    let meta = registry.group(META_GROUP).filter(|meta| meta.has_quorum(alive))?;
    let classes = registry.groups.sorts().map(|(group, alike)| (group, alike.count()));
    let (mut count, mut hosts) = (0, BTreeSet::new());
    for (group, alike) in
        classes.chain([(meta, 1)]).filter(|(group, _)| awaits_repair(registry, group, alive))
    {
        count += alike;
        hosts.extend(candidates(registry, group, alive));
    }
    let is_live_member = |replica: &&ReplicaRecord| {
        alive.contains(&replica.store) && registry.stores.get(&replica.store).is_some_and(StoreRecord::stays)
    };
    // Replica numbers ascend, and every store got its replica of the registry when it joined.
    let newest = meta.replicas.iter().filter(is_live_member).max_by_key(|replica| replica.number);
    let store = hosts.first().copied().filter(|_| hosts.len() == 1).or_else(|| Some(newest?.store))?;
    (count > 0).then_some((store, count))
}

#[cfg(test)]
mod tests {
    use pontoon_registry::meta_command::{Change, CreateGroup, RemoveStore};
    use pontoon_registry::{GroupKind, MetaCommand};

    use super::*;

    fn apply(registry: &mut Registry, change: Change) {
        assert!(registry.apply(&MetaCommand { change: Some(change) }.to_bytes()).is_done());
    }

    fn cluster(stores: u64) -> Registry {
        let store = |store| StoreRecord { store, name: format!("n{store}"), ..StoreRecord::default() };
        let mut registry = Registry::bootstrap((1..=stores).map(store));
        for n in 0..10 {
            let create =
                CreateGroup { name: format!("t{n}"), kind: GroupKind::Kv as i32, replicas: 3, wished: 0 };
            apply(&mut registry, Change::CreateGroup(create));
        }
        registry
    }

    #[test]
    fn one_store_waits_for_the_replicas_of_a_removed_store() {
        let mut registry = cluster(6);
        let alive = (2..=6).collect();
        assert_eq!(rebuilding(&registry, &alive), None, "a store that is down is unready itself");
        apply(&mut registry, Change::RemoveStore(RemoveStore { store: 1, kick: true }));
        assert_eq!(rebuilding(&registry, &alive), Some((6, registry.replicas_on(1) + 1)));
        assert_eq!(rebuilding(&registry, &[5, 6].into()), None, "the registry has no quorum");
        assert_eq!(rebuilding(&registry, &(1..=6).collect()), None, "a running store keeps its votes");
    }

    #[test]
    fn a_store_serves_while_any_keyspace_has_a_quorum() {
        let registry = cluster(6);
        assert!(has_available_group(&registry, &[1, 2, 3].into()));
        assert!(!has_available_group(&registry, &[1].into()));
    }
}
