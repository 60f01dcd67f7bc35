//! Checks whether a store's removal may start. A removal cannot be undone, so it is refused if it could not complete until
//! another store returns.

use super::planner::Observed;
use super::records::Registry;

/// The reason why a store's removal may not start now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemovalRefused {
    /// A group would lose its quorum.
    #[error(
        "without this store, only {in_touch} of {voters} voters of the group {group} would be reachable, which is no \
         quorum; start the stores that are down, or remove those first"
    )]
    LosesQuorum {
        /// The group's name.
        group: String,
        /// The number of the group's other voters.
        voters: usize,
        /// The number of those that are reachable.
        in_touch: usize,
    },
    /// A group of the store has no quorum, so its replica cannot move.
    #[error("{0}")]
    HasNoQuorum(String),
}

/// Checks that the removal of `store` may start. A removal that has started always may.
///
/// Each group of a running store must keep a quorum among its other voters. A replica that is to replace the store's does not
/// count, because it may never catch up. Each group must also have a quorum now, unless the store is kicked: a kick frees the
/// name of a dead store for its successor, even if a group then waits for it.
///
/// # Errors
/// A group has no quorum, or would lose it.
pub fn may_go(
    registry: &Registry,
    observed: &Observed,
    store: u64,
    kick: bool,
) -> Result<(), RemovalRefused> {
    let stays = |store: &u64| registry.stores.get(store).is_some_and(|record| !record.goes());
    if !stays(&store) {
        return Ok(());
    }
    let alive = &observed.alive;
    for group in registry.group_sorts().filter(|group| group.voters().any(|voter| voter.store == store)) {
        let others = || group.voters().map(|voter| voter.store).filter(|it| *it != store && stays(it));
        let (voters, in_touch) = (others().count(), others().filter(|it| alive.contains(it)).count());
        if alive.contains(&store) && voters > 0 && in_touch <= voters / 2 {
            return Err(RemovalRefused::LosesQuorum { group: group.name.clone(), voters, in_touch });
        }
        if !kick && let Some(reason) = registry.quorum_loss(group, alive) {
            return Err(RemovalRefused::HasNoQuorum(reason));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::records::{StoreRecord, StoreState};
    use super::*;

    fn cluster(stores: u64) -> Registry {
        Registry::bootstrap((1..=stores).map(|store| StoreRecord {
            store,
            name: format!("n{store}"),
            peer_address: format!("n{store}:1"),
            ..StoreRecord::default()
        }))
    }

    fn of(registry: &Registry, alive: &[u64], store: u64) -> Result<(), (usize, usize)> {
        let observed = Observed { alive: alive.iter().copied().collect(), ..Observed::default() };
        may_go(registry, &observed, store, true).map_err(|refused| match refused {
            RemovalRefused::LosesQuorum { in_touch, voters, .. } => (in_touch, voters),
            RemovalRefused::HasNoQuorum(reason) => panic!("{reason}"),
        })
    }

    /// Checks which store removals are allowed while other stores are down. etcd allows the same ones.
    #[test]
    fn a_running_store_is_removed_only_if_the_others_are_a_quorum() {
        let three = cluster(3);
        assert_eq!(of(&three, &[1, 2, 3], 3), Ok(()));
        assert_eq!(of(&three, &[1, 2], 2), Err((1, 2)), "the third is down");
        assert_eq!(of(&three, &[1, 2], 1), Err((1, 2)), "nor may the first store be removed");
        assert_eq!(of(&three, &[1, 2], 3), Ok(()), "a store that is down contributes to no quorum");
        assert_eq!(of(&three, &[1, 2], 9), Ok(()), "an unknown store is refused by another check");
        let five = cluster(5);
        assert_eq!(of(&five, &[1, 2, 3, 4], 4), Ok(()));
        assert_eq!(of(&five, &[1, 2, 3], 3), Err((2, 4)));
        assert_eq!(of(&cluster(2), &[1, 2], 2), Ok(()));
        assert_eq!(of(&cluster(1), &[1], 1), Ok(()), "another check protects the last store");
    }

    #[test]
    fn departing_stores_do_not_count_towards_a_quorum() {
        let mut five = cluster(5);
        for store in [1, 2] {
            five.stores.get_mut(&store).expect("it is there").state = StoreState::Kicked as i32;
        }
        assert_eq!(of(&five, &[1, 2, 3, 4], 4), Err((1, 2)));
        assert_eq!(of(&five, &[1, 2, 3, 4], 2), Ok(()), "asked for again");
    }

    /// The keyspace named `default` has voters on three of four stores, and the fourth is up.
    #[test]
    fn a_replica_that_does_not_exist_yet_does_not_count_towards_the_quorum() {
        let mut four = cluster(4);
        let mut default = four.groups.get_mut(&1).expect("default");
        default.replicas.retain(|replica| replica.store != 4);
        drop(default);
        assert_eq!(of(&four, &[1, 2, 4], 1), Err((1, 2)));
        assert_eq!(of(&four, &[1, 2, 3], 1), Ok(()));
    }

    #[test]
    fn only_a_kick_may_start_while_a_group_has_no_quorum() {
        let observed = Observed { alive: [1].into(), ..Observed::default() };
        assert_eq!(may_go(&cluster(3), &observed, 2, true), Ok(()));
        let refused = may_go(&cluster(3), &observed, 2, false).expect_err("it cannot complete").to_string();
        assert!(refused.contains("the stores [n2, n3] are down"), "{refused}");
    }
}
