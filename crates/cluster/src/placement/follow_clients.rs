//! Moves a group's leadership to the store that receives most of its requests.
//!
//! Each command then saves the round trip from that store to the leader, and the former leader becomes a lazy follower. This is
//! only an optimisation. It yields to leader zones, drains and the balance of leaders, and leaves degraded groups alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::Engine;
use pontoon_node::meta::{GroupRecord, Registry};
use pontoon_node::mover::is_busy;
use pontoon_node::{LogDigest, Node};
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::{GroupId, StoreId};
use tokio::sync::watch;

use super::leaders::{is_fit, slow_stores};
use crate::membership::leader_balance::{leader_counts, tolerated_difference};
use crate::net::liveness::reached;

static TRANSFERS: LogDigest =
    LogDigest::new("more leaderships were transferred to the stores of their clients");

/// Leaders follow clients only in a cluster with more groups than this. Fewer groups would save little CPU time, and their
/// operators expect a leader to stay, as it does in etcd.
const GROUPS_MIN: usize = 32;
/// A store begins at most this many transfers in each step. A transfer costs as much as several writes.
const TRANSFERS_PER_STEP: usize = 4;
/// The pause after a step that began transfers, and after one that did not.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A pause is at least this many times as long as the choice of transfers took.
const PAUSE_FACTOR: u32 = 20;

/// Transfers this store's leaderships to the stores of their clients. Runs for ever.
pub(crate) async fn run(node: Node, engine: Engine, registry: watch::Receiver<Arc<Registry>>) {
    loop {
        let (began, current) = (Instant::now(), Arc::clone(&registry.borrow()));
        let transfers = plan(&node, &engine, &current);
        drop(current);
        let interval = if transfers.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL };
        let pause = interval.max(began.elapsed() * PAUSE_FACTOR);
        for (group, to) in transfers {
            match node.try_offer_leadership(group, to).await {
                Ok(()) if TRANSFERS.should_log() => {
                    tracing::info!(%group, %to, "transferring the leadership to the store that its clients use");
                }
                Ok(()) => {}
                Err(error) => tracing::debug!(%group, %error, "cannot transfer the leadership yet"),
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Returns the transfers to begin now.
fn plan(node: &Node, engine: &Engine, registry: &Registry) -> Vec<(GroupId, StoreId)> {
    if registry.groups.len() <= GROUPS_MIN {
        return Vec::new();
    }
    let forwarded = node.forwarded_groups();
    if forwarded.is_empty() || is_busy(registry) {
        return Vec::new();
    }
    let (own, links, slow) = (node.store().0, node.transport().links(), slow_stores(node));
    let mut reached = reached(&links);
    reached.insert(own);
    let is_healthy = |store| is_fit(registry, &reached, store) && !slow.contains(&store);
    let led = leader_counts(node, registry, &links, is_healthy);
    let healthy: BTreeSet<_> = led.keys().copied().collect();
    choose(own, led, forwarded, |group, to| {
        registry.groups.get(&group.0).is_some_and(|record| may_lead(registry, record, &healthy, to.0))
            // Each leader change restarts the TTLs. Clients that keep moving must not keep a lease from expiring.
            && !engine.keyspace(group).is_some_and(|keyspace| keyspace.has_restarted_leases())
    })
}

/// Returns whether the group is healthy, and its settings let `store` lead it.
fn may_lead(registry: &Registry, group: &GroupRecord, healthy: &BTreeSet<u64>, store: u64) -> bool {
    group.voters().all(|voter| healthy.contains(&voter.store))
        && group.voters().any(|voter| voter.store == store)
        && group.leader_zone().is_none_or(|zone| zone == registry.sites.zone(store))
}

/// Chooses among the `forwarded` groups that `may_move`. `led` has the healthy stores, and the number of groups that each leads.
fn choose(
    own: u64,
    mut led: BTreeMap<u64, usize>,
    forwarded: impl IntoIterator<Item = (GroupId, StoreId)>,
    may_move: impl Fn(GroupId, StoreId) -> bool,
) -> Vec<(GroupId, StoreId)> {
    let moves = |&(group, to): &(GroupId, StoreId)| {
        let moves = keeps_balance(&led, own, to.0) && may_move(group, to);
        if moves {
            led.entry(own).and_modify(|count| *count = count.saturating_sub(1));
            led.entry(to.0).and_modify(|count| *count += 1);
        }
        moves
    };
    forwarded.into_iter().filter(moves).take(TRANSFERS_PER_STEP).collect()
}

/// Returns whether `to` may get one more leadership from `own`. The limit is half of what the leader balancer tolerates, because
/// other stores transfer leaderships at the same time. So the balancer has no reason to undo a transfer.
fn keeps_balance(led: &BTreeMap<u64, usize>, own: u64, to: u64) -> bool {
    let (Some(&mine), Some(&theirs)) = (led.get(&own), led.get(&to)) else { return false };
    let least = led.values().copied().fold(mine.saturating_sub(1), usize::min);
    theirs < mine || theirs + 1 - least <= tolerated_difference(theirs + 1) / 2
}

#[cfg(test)]
mod tests {
    use pontoon_node::meta::{DEFAULT_GROUP, Site, StoreRecord};

    use super::*;

    #[test]
    fn only_a_voter_of_a_healthy_group_in_its_leader_zone_may_lead() {
        let mut registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        for (store, zone) in [(1, "a"), (2, "a"), (3, "b")] {
            registry.sites.stores.insert(store, Site { zone: zone.into(), ..Site::default() });
        }
        let allowed = |group: &GroupRecord, healthy: &[u64]| -> Vec<u64> {
            let healthy = healthy.iter().copied().collect();
            (1..=4).filter(|store| may_lead(&registry, group, &healthy, *store)).collect()
        };
        let mut group = registry.groups[&DEFAULT_GROUP.0].clone();
        assert_eq!(allowed(&group, &[1, 2, 3, 4]), [1, 2, 3]);
        assert_eq!(allowed(&group, &[1, 2, 4]), [0; 0]);
        group.settings.get_or_insert_default().leader_zone = "a".into();
        assert_eq!(allowed(&group, &[1, 2, 3, 4]), [1, 2]);
    }

    #[test]
    fn a_step_skips_groups_that_may_not_move_and_counts_its_own_transfers() {
        let chosen = |each| -> Vec<u64> {
            let forwarded = (0..20).map(|group| (GroupId(group), StoreId(2)));
            let led = BTreeMap::from([(1, each), (2, each), (3, each)]);
            choose(1, led, forwarded, |group, _| group.0 >= 10).iter().map(|(group, _)| group.0).collect()
        };
        assert_eq!(chosen(100), [10, 11, 12, 13]);
        assert_eq!(chosen(20), [10, 11]);
    }

    #[test]
    fn a_store_with_all_clients_gets_no_leadership_that_the_balancer_would_take_away() {
        for each in [11, 100, 10_000] {
            let mut led = BTreeMap::from([(1, each), (2, each), (3, each)]);
            // Stores 1 and 2 decide at the same time, so neither sees the other's transfer.
            while keeps_balance(&led, 1, 3) && keeps_balance(&led, 2, 3) {
                led = BTreeMap::from([(1, led[&1] - 1), (2, led[&2] - 1), (3, led[&3] + 2)]);
            }
            assert!(led[&3] > each && led[&3] - led[&1] <= tolerated_difference(led[&3]), "{led:?}");
        }
    }

    #[test]
    fn an_imbalance_does_not_block_transfers_that_lessen_it() {
        let led = BTreeMap::from([(1, 120), (2, 110), (3, 70)]);
        assert!(keeps_balance(&led, 1, 2) && keeps_balance(&led, 2, 3) && !keeps_balance(&led, 3, 2));
    }
}
