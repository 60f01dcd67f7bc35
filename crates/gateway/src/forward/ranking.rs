//! Orders the stores to which a call can be forwarded. Pure.

use std::time::Duration;

use pontoon_node::internal::StoreHealth;
use pontoon_raft_core::types::StoreId;

/// Stores whose round-trip times differ by less than about this count as equally near.
const NEAR_MS: u128 = 10;

/// A store that has a replica of the call's keyspace.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) store: StoreId,
    pub(super) health: StoreHealth,
    /// The store is being removed, and so is losing its replicas.
    pub(super) is_leaving: bool,
    pub(super) distance: Duration,
}

/// Returns the stores in the order in which to try them: the healthy first, then those that stay, and then the nearest.
///
/// Rendezvous hashing spreads the client connections over equally good stores. One connection keeps its store, so that its
/// serializable reads do not go back in time.
pub(super) fn ranked(candidates: &[Candidate], connection: u64) -> Vec<StoreId> {
    let mut sorted = candidates.to_vec();
    sorted.sort_by_key(|Candidate { store, health, is_leaving, distance }| {
        let is_outdone = candidates.iter().any(|other| health.is_worse_than(&other.health));
        let weight = mix(mix(connection) ^ store.0);
        (
            !health.is_responsive(),
            is_outdone,
            health.is_unsteady,
            *is_leaving,
            distance.as_millis() / NEAR_MS,
            weight,
        )
    });
    // A connection attempt to a silent store can last until its timeout, so try at most one of them.
    sorted.truncate(sorted.partition_point(|it| it.health.is_responsive()).max(1));
    sorted.into_iter().map(|it| it.store).collect()
}

/// The finalizer of `SplitMix64`.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use pontoon_node::internal::Contact;

    use super::*;

    /// Returns the percentage of connections, to the nearest five, that go first to each of three stores.
    fn shares(health: [StoreHealth; 3]) -> [usize; 3] {
        let candidate = |store: u64| Candidate {
            store: StoreId(store),
            health: health[usize::try_from(store).unwrap()],
            is_leaving: false,
            distance: Duration::from_millis(store),
        };
        let candidates = [0, 1, 2].map(candidate);
        let count = |store| (0..10_000).filter(|n| ranked(&candidates, *n)[0] == StoreId(store)).count();
        [0, 1, 2].map(|store| (count(store) + 250) / 500 * 5)
    }

    #[test]
    fn connections_are_spread_evenly_over_the_healthiest_stores() {
        let sound = StoreHealth::default();
        let hung = StoreHealth { disk_wait: Duration::from_secs(2), ..sound };
        let silent = StoreHealth { contact: Contact::Silent, ..sound };
        assert_eq!(shares([sound; 3]), [35; 3]);
        assert_eq!(shares([hung; 3]), [35; 3]);
        for bad in [hung, silent, StoreHealth { is_unsteady: true, ..sound }] {
            assert_eq!(shares([bad, sound, sound]), [0, 50, 50], "{bad:?}");
        }
        assert_eq!(shares([silent, hung, silent]), [0, 100, 0]);
    }
}
