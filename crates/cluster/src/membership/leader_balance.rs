//! Balances leaders: a store that leads many more groups than another gradually transfers leaderships to it. Small differences
//! are tolerated, so that an operator's manual transfer is not undone.

use std::collections::BTreeMap;

use pontoon_node::Node;
use pontoon_node::meta::Registry;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::LinkStatus;

use crate::net::liveness::{leads, reached};
use crate::placement::leaders::{is_fit, slow_stores};

/// The leader balancer always tolerates a difference of up to this many leaderships between two stores.
const DIFFERENCE_MIN: usize = 8;
/// The leader balancer also tolerates a difference between two stores' leader counts of up to the higher
/// count divided by this.
const DIFFERENCE_DIVISOR: usize = 4;
/// The minimum batch size of leadership transfers. It is small because each transfer briefly stalls its group.
const BATCH_MIN: usize = 4;
/// On a store that leads many groups, a batch of leadership transfers has the store's leader count divided by
/// this. Larger batches need fewer scans of all groups, and such a scan costs more than the transfers.
const BATCH_DIVISOR: usize = 256;
/// The number of consecutive checks that must find uneven leader counts before leaderships are transferred,
/// because leaders move by themselves after a restart.
const IMBALANCED_CHECKS_MIN: u32 = 3;
/// A scan of all groups is followed by a cool-down of this many times its duration.
const COOL_DOWN_FACTOR: u32 = 20;

/// The state that the leader balancer keeps between its checks of the stores' leader counts.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    imbalanced_checks: u32,
    cool_down_until: Option<Instant>,
    /// Whether a check of the leader balance was skipped, because the cool-down after the last scan of all
    /// groups had not ended.
    is_due: bool,
}

impl LeaderBalancer {
    /// Postpones the balancing of leaders in favour of more urgent work.
    pub(crate) fn wait(&mut self) {
        self.imbalanced_checks = 0;
    }

    /// Returns whether the last check of the stores' leader counts found an imbalance or was skipped.
    pub(crate) fn is_pending(&self) -> bool {
        self.imbalanced_checks > 0 || self.is_due
    }

    /// Checks whether the stores lead similar numbers of groups, and transfers some of this store's
    /// leaderships if that improves the balance.
    pub(crate) async fn step(&mut self, node: &Node, registry: &Registry) {
        let began = Instant::now();
        self.is_due = self.cool_down_until.is_some_and(|until| began < until);
        if self.is_due {
            return;
        }
        // Skip unresponsive stores: a transfer to one would block the group's commands for an election timeout.
        let links = node.transport().links();
        // Skip slow disks too, unless this store has one: their stores would hand the leaderships back.
        let (mut reached, slow) = (reached(&links), slow_stores(node));
        reached.retain(|store| !slow.contains(store) || slow.contains(&node.store().0));
        let own = node.store().0;
        let led =
            leader_counts(node, registry, &links, |store| store == own || is_fit(registry, &reached, store));
        if !led.values().any(|theirs| is_uneven(node.groups_led(), *theirs)) {
            self.imbalanced_checks = 0;
            return;
        }
        let leader = |group: GroupId| node.leadership(group).and_then(|(_, leader)| leader).map(|s| s.0);
        let groups: Vec<_> = node
            .groups()
            .into_iter()
            .filter_map(|group| registry.groups.get(&group.0))
            .map(|g| {
                let may_lead =
                    |store: &u64| g.leader_zone().is_none_or(|zone| zone == registry.sites.zone(*store));
                (g.id(), leader(g.id()), g.voters().map(|r| r.store).filter(may_lead).collect())
            })
            .collect();
        let moves = choose(own, led, &groups);
        self.cool_down_until = Some(Instant::now() + began.elapsed() * COOL_DOWN_FACTOR);
        self.imbalanced_checks = if moves.is_empty() { 0 } else { self.imbalanced_checks + 1 };
        if self.imbalanced_checks < IMBALANCED_CHECKS_MIN {
            return;
        }
        for (group, to) in moves {
            if let Err(error) = node.offer_leadership(group, StoreId(to)).await {
                tracing::debug!(%group, error, "cannot transfer the leadership");
            }
        }
    }
}

/// Returns how many groups each voting store that `is_included` leads: the number that it has reported, or the number among the
/// local replicas if that is higher. The report may be stale, and the local count misses the groups without a replica here.
pub(crate) fn leader_counts(
    node: &Node,
    registry: &Registry,
    links: &[LinkStatus],
    is_included: impl Fn(u64) -> bool,
) -> BTreeMap<u64, usize> {
    let (reported, known) = (leads(links), node.leaders());
    let count = |store| reported.get(&store).max(known.get(&StoreId(store))).copied().unwrap_or(0);
    let voting = registry.stores.values().filter(|record| !record.learner).map(|record| record.store);
    voting.filter(|store| is_included(*store)).map(|store| (store, count(store))).collect()
}

/// Returns by how many groups another store may trail one that leads `count` groups.
pub(crate) fn tolerated_difference(count: usize) -> usize {
    DIFFERENCE_MIN.max(count / DIFFERENCE_DIVISOR)
}

/// Returns whether a store that leads `mine` groups leads too many compared with one that leads `theirs`.
fn is_uneven(mine: usize, theirs: usize) -> bool {
    mine.saturating_sub(theirs) > tolerated_difference(mine)
}

/// Chooses which of `own`'s leaderships to transfer, and to which stores. `led` has the stores that may lead, and the number of
/// groups that each leads. `groups` has each group's leader, if known locally, and its voters.
fn choose(
    own: u64,
    mut led: BTreeMap<u64, usize>,
    groups: &[(GroupId, Option<u64>, Vec<u64>)],
) -> Vec<(GroupId, u64)> {
    let step_max = BATCH_MIN.max(led.get(&own).map_or(0, |mine| mine / BATCH_DIVISOR));
    let mut moves = Vec::new();
    for (group, leader, voters) in groups {
        if *leader != Some(own) || moves.len() >= step_max {
            continue;
        }
        let Some(&mine) = led.get(&own) else { return moves };
        let least = voters.iter().filter_map(|s| Some((*led.get(s)?, *s))).min();
        if let Some((theirs, to)) = least
            && is_uneven(mine, theirs)
        {
            moves.push((*group, to));
            *led.entry(own).or_default() -= 1;
            *led.entry(to).or_default() += 1;
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    type Group = (GroupId, Option<u64>, Vec<u64>);

    fn count(stores: &[u64], groups: &[Group]) -> BTreeMap<u64, usize> {
        let led = |store| groups.iter().filter(|g| g.1 == Some(store)).count();
        stores.iter().map(|store| (*store, led(*store))).collect()
    }

    /// Runs `choose` on every store, each with its own partial view, until no store has a transfer left.
    fn settle(stores: &[u64], groups: &mut [Group]) -> BTreeMap<u64, usize> {
        for _ in 0..10_000 {
            let mut moved = false;
            for own in stores {
                let seen = |(group, leader, voters): &Group| {
                    (*group, leader.filter(|_| voters.contains(own)), voters.clone())
                };
                let known: Vec<_> = groups.iter().map(seen).collect();
                for (group, to) in choose(*own, count(stores, groups), &known) {
                    moved = true;
                    let found = groups.iter_mut().find(|g| g.0 == group).expect("it is there");
                    assert!(found.1 == Some(*own) && found.2.contains(&to));
                    found.1 = Some(to);
                }
            }
            if !moved {
                return count(stores, groups);
            }
        }
        panic!("the transfers do not converge");
    }

    #[test]
    fn a_store_that_leads_nothing_gets_its_share() {
        let mut groups: Vec<_> = (0..300).map(|i| (GroupId(i), Some(1 + i % 2), vec![1, 2, 3])).collect();
        let led = settle(&[1, 2, 3], &mut groups);
        assert!(led.values().all(|n| (70..=130).contains(n)), "{led:?}");
    }

    /// A store sees only the groups of which it has a replica. Despite that partial view, two stores that
    /// share one group must not pass its leadership back and forth.
    #[test]
    fn leaderships_converge_where_stores_share_few_groups() {
        let stores: Vec<_> = (1..=9).collect();
        let mut groups: Vec<_> = (0..108)
            .map(|i| {
                let first = 1 + i % 3 * 3;
                (GroupId(i), Some(first), vec![first, first + 1, first + 2])
            })
            .collect();
        groups.push((GroupId(500), Some(1), (1..=7).collect()));
        let led = settle(&stores, &mut groups);
        assert!(led.values().all(|n| (6..=18).contains(n)), "{led:?}");
    }

    #[test]
    fn a_few_leaderships_stay_where_an_operator_has_put_them() {
        let groups: Vec<_> = (0..8).map(|i| (GroupId(i), Some(1), vec![1, 2, 3])).collect();
        assert_eq!(choose(1, count(&[1, 2, 3], &groups), &groups), vec![]);
    }

    #[test]
    fn only_own_leaderships_move_and_only_to_reachable_voters() {
        let mut groups: Vec<_> = (0..100).map(|i| (GroupId(i), Some(1), vec![1, 2])).collect();
        groups.push((GroupId(500), Some(2), vec![1, 2, 3]));
        let moves = choose(1, count(&[1, 3], &groups), &groups);
        assert_eq!(moves, vec![], "store 2 is away, store 3 has no replica");
        let moves = choose(1, count(&[1, 2, 3], &groups), &groups);
        assert!(moves.len() == BATCH_MIN && moves.iter().all(|(g, to)| *to == 2 && g.0 < 100), "{moves:?}");
        assert_eq!(choose(2, count(&[1, 2, 3], &groups), &groups), vec![]);
    }
}
