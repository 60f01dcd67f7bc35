//! Orders the stores to which a call can be forwarded.

use std::sync::Arc;
use std::time::Duration;

use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::internal::{self as links, Contact};
use tokio::sync::watch;

use crate::meta::{GroupRecord, Registry};
use crate::node::Node;
use crate::peers::replicas::{Condition, ReplicaHealth};

/// Stores whose round-trip times differ by less than about this count as equally near.
const NEAR_MS: u128 = 10;
/// The most stores without a replica that one call tries.
const DETOURS_MAX: usize = 2;
/// The longest that a call waits for the first report of a peer, which may still be opening its replicas.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(2);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A store to which a call can go.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The store's id.
    pub store: StoreId,
    /// The state of the group's replica there.
    pub health: ReplicaHealth,
    /// The store is being removed, and so is losing its replicas.
    is_leaving: bool,
    distance: Duration,
}

/// Returns the other stores for a call to `group`, in the order in which to try them: those whose replicas can serve, then the
/// healthy, then those that stay, and then the nearest. `connection` identifies the call's client connection.
///
/// If this store reaches no replica that has a quorum, and `may_detour`, the result also has stores without a replica that do.
#[must_use]
pub fn ranked_stores(
    node: &Node,
    registry: &Registry,
    group: &GroupRecord,
    connection: u64,
    may_detour: bool,
) -> Vec<Candidate> {
    let candidate = |store: StoreId| Candidate {
        store,
        health: node.replica_health(group, store),
        is_leaving: registry.stores.get(&store.0).is_none_or(|record| record.goes()),
        distance: node.transport().distance(store).unwrap_or_default(),
    };
    let others = group.voters().map(|voter| StoreId(voter.store)).filter(|store| *store != node.store());
    let mut candidates: Vec<_> = others.map(candidate).collect();
    if may_detour && needs_detour(&candidates, group.voters().count()) {
        // A store that sends no report may be cut off as well.
        let is_informed = |store: &StoreId| links::outages(node.transport(), *store).is_some();
        let rest =
            registry.stores.values().filter(|it| it.id() != node.store() && group.on(it.store).is_none());
        let rest = rest.map(|it| it.id()).filter(is_informed).map(candidate);
        let detours: Vec<_> = rest.filter(|it| it.health.condition == Condition::Indirect).collect();
        candidates.extend(ranked(&detours, connection).into_iter().take(DETOURS_MAX));
    }
    ranked(&candidates, connection)
}

/// Returns whether calls should leave the replica of `group` on `store`, which may be this one, for another voter.
#[must_use]
pub fn is_outdone(node: &Node, group: &GroupRecord, store: StoreId) -> bool {
    let is_own = store == node.store();
    if is_own && !node.alerts().is_raised() {
        return false;
    }
    let health = node.replica_health(group, store);
    let mut voters = group.voters().map(|voter| node.replica_health(group, StoreId(voter.store)));
    // A store whose disk hangs sends its clients away instead.
    !(is_own && health.can_serve()) && voters.any(|other| health.is_worse_than(&other))
}

/// Returns whether this store's replica of `group` is behind, and another voter is connected but has not reported yet whether it is
/// better off. A write that began here now would wait for the whole catch-up, because it cannot be repeated elsewhere.
#[must_use]
pub fn awaits_report(node: &Node, group: &GroupRecord) -> bool {
    let is_unreported = |store| {
        node.reports_outages(store)
            && links::outages(node.transport(), store).is_none()
            && node.health_of(store).is_responsive()
    };
    node.alerts().is_raised()
        && group.voters().map(|voter| StoreId(voter.store)).any(is_unreported)
        && node.replica_health(group, node.store()).condition == Condition::Behind
        && !is_outdone(node, group, node.store())
}

/// Waits briefly while the replica of `group` [awaits a report](awaits_report).
pub async fn until_reported(node: &Node, registry: &watch::Receiver<Arc<Registry>>, group: GroupId) {
    let reported = async {
        while registry.borrow().group(group).is_some_and(|group| awaits_report(node, group)) {
            tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(REPORT_WAIT_MAX, reported).await;
}

/// Returns whether none of the `others` is of use, although a quorum of the group's `voters` may be running.
fn needs_detour(others: &[Candidate], voters: usize) -> bool {
    let is_of_use =
        |it: &Candidate| it.health.store.is_responsive() && it.health.condition < Condition::CutOff;
    let running = || others.iter().filter(|it| it.health.store.contact != Contact::Stopped).count();
    !others.iter().any(is_of_use) && 2 * running() > voters
}

/// Rendezvous hashing spreads the client connections over equally good stores. One connection keeps its store, so that its
/// serializable reads do not go back in time.
fn ranked(candidates: &[Candidate], connection: u64) -> Vec<Candidate> {
    let mut sorted = candidates.to_vec();
    sorted.sort_by_key(|Candidate { store, health, is_leaving, distance }| {
        let is_outdone = candidates.iter().any(|other| health.is_worse_than(&other.health));
        let weight = mix(mix(connection) ^ store.0);
        (
            !health.store.is_responsive(),
            health.condition,
            is_outdone,
            health.store.is_unsteady,
            *is_leaving,
            distance.as_millis() / NEAR_MS,
            weight,
        )
    });
    // A connection attempt to a silent store can last until its timeout, so try at most one of them.
    sorted.truncate(sorted.partition_point(|it| it.health.store.is_responsive()).max(1));
    sorted
}

/// The finalizer of `SplitMix64`.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::health::StoreHealth;

    fn serving(store: StoreHealth) -> ReplicaHealth {
        ReplicaHealth { store, condition: Condition::Serving }
    }

    fn candidates(health: &[ReplicaHealth]) -> Vec<Candidate> {
        let candidate = |(store, health): (u64, &ReplicaHealth)| Candidate {
            store: StoreId(store),
            health: *health,
            is_leaving: false,
            distance: Duration::from_millis(store),
        };
        (0..).zip(health).map(candidate).collect()
    }

    /// Returns the percentage of connections, to the nearest five, that go first to each of three stores.
    fn shares(health: [ReplicaHealth; 3]) -> [usize; 3] {
        let first = |connection| ranked(&candidates(&health), connection)[0].store;
        let count = |store| (0..10_000).filter(|n| first(*n) == StoreId(store)).count();
        [0, 1, 2].map(|store| (count(store) + 250) / 500 * 5)
    }

    #[test]
    fn connections_are_spread_evenly_over_the_healthiest_replicas() {
        let sound = ReplicaHealth::default();
        let hung = serving(StoreHealth { disk_wait: Duration::from_secs(2), ..sound.store });
        let silent = serving(StoreHealth { contact: Contact::Silent, ..sound.store });
        let unsteady = serving(StoreHealth { is_unsteady: true, ..sound.store });
        let [behind, cut_off] =
            [Condition::Behind, Condition::CutOff].map(|condition| ReplicaHealth { condition, ..sound });
        assert_eq!(shares([sound; 3]), [35; 3]);
        assert_eq!(shares([hung; 3]), [35; 3]);
        for bad in [hung, silent, unsteady, behind, cut_off] {
            assert_eq!(shares([bad, sound, sound]), [0, 50, 50], "{bad:?}");
        }
        assert_eq!(shares([silent, hung, silent]), [0, 100, 0]);
        assert_eq!(shares([cut_off, behind, silent]), [0, 100, 0]);
    }

    #[test]
    fn a_call_makes_a_detour_only_to_a_quorum_that_may_be_running() {
        let sound = ReplicaHealth::default();
        let [silent, stopped] = [Contact::Silent, Contact::Stopped]
            .map(|contact| serving(StoreHealth { contact, ..sound.store }));
        let cut_off = ReplicaHealth { condition: Condition::CutOff, ..sound };
        for (others, expected) in [
            (&[silent, silent][..], true),
            (&[cut_off, silent, silent], true),
            (&[sound, silent], false),
            (&[silent, stopped], false),
        ] {
            assert_eq!(needs_detour(&candidates(others), 3), expected, "{others:?}");
        }
    }
}
