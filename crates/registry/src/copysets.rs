//! Copysets: the sets of stores that hold all replicas of some group. Two stores are *peers* if they share one.
//!
//! A store needs several peers, which share its leaderships and its rebuild when it fails. But the failure of two peers costs their
//! groups the quorum, so it should have no more than that. New groups and moves therefore give a store peers until it has enough, and
//! then reuse the existing sets, as long as the stores' replica counts stay close.
//!
//! The sets are derived from the groups, so a set ends with its last group. Groups of different replica counts have separate sets.
//! The idea is from Cidon et al., "Copysets: Reducing the Frequency of Data Loss in Cloud Storage" (USENIX ATC 2013).

use std::collections::BTreeMap;

use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState};

/// A store has enough peers once it has as many as this number of disjoint sets would give it: four, with three replicas.
const SETS_PER_STORE: usize = 2;
/// With up to this many stores, enough peers are all other stores.
const ALL_PEERS_STORES_MAX: usize = 5;
/// With up to this many stores, most pairs are peers anyway, so no imbalance is accepted to save one.
const EXACT_BALANCE_STORES_MAX: usize = 7;
/// To save a pair of peers, a store may get this many replicas more than another, plus its count divided by `SLACK_DIVISOR`.
const SLACK_MIN: usize = 2;
const SLACK_DIVISOR: usize = 16;

/// The copysets of a registry.
#[derive(Debug, Default)]
pub(super) struct Copysets {
    /// The number of stores that take replicas.
    stores: usize,
    /// The number of groups in each set. A set is sorted.
    sets: BTreeMap<Vec<u64>, usize>,
    /// The peers of each store, by the size of the sets and the store. Each peer has the number of groups that the two share.
    peers: BTreeMap<(usize, u64), BTreeMap<u64, usize>>,
}

/// Returns the stores that a group will have after its moves, without the store `except`.
pub(super) fn stores_of(group: &GroupRecord, except: u64) -> Vec<u64> {
    let stays = |replica: &&ReplicaRecord| {
        matches!(replica.state(), ReplicaState::Voter | ReplicaState::Joining)
            && replica.store != except
            && !group
                .replicas
                .iter()
                .any(|new| new.state() == ReplicaState::Joining && new.replaces == replica.store)
    };
    group.replicas.iter().filter(stays).map(|replica| replica.store).collect()
}

impl Copysets {
    pub(super) fn of(registry: &Registry) -> Self {
        let stores = registry.stores.values().filter(|store| store.stays() && !store.learner).count();
        let mut copysets = Self { stores, ..Self::default() };
        for (first, alike) in registry.groups.sorts().filter(|(first, _)| !first.is_cluster_wide()) {
            copysets.add(stores_of(first, 0), alike.count());
        }
        copysets
    }

    /// Records that `groups` more groups are on `stores`.
    pub(super) fn add(&mut self, mut stores: Vec<u64>, groups: usize) {
        if self.stores <= ALL_PEERS_STORES_MAX {
            return;
        }
        stores.sort_unstable();
        for store in &stores {
            let peers = self.peers.entry((stores.len(), *store)).or_default();
            for other in stores.iter().filter(|other| *other != store) {
                *peers.entry(*other).or_default() += groups;
            }
        }
        *self.sets.entry(stores).or_default() += groups;
    }

    /// Returns the sets of `size` stores, each with the number of its groups.
    pub(super) fn sets(&self, size: usize) -> impl Iterator<Item = (&[u64], usize)> {
        self.sets.iter().filter(move |(set, _)| set.len() == size).map(|(set, groups)| (&set[..], *groups))
    }

    /// Returns whether some group is on exactly `store` and `others`.
    pub(super) fn has_set(&self, store: u64, others: &[u64]) -> bool {
        let mut set = [others, &[store]].concat();
        set.sort_unstable();
        self.sets.contains_key(&set)
    }

    /// Counts the peers that `store` has in the sets of `size` stores.
    pub(super) fn peer_count(&self, size: usize, store: u64) -> usize {
        self.peers.get(&(size, store)).map_or(0, BTreeMap::len)
    }

    /// Counts the `others` that are not yet peers of `store` in the sets of `size` stores.
    pub(super) fn new_peers(&self, size: usize, store: u64, others: &[u64]) -> usize {
        let peers = self.peers.get(&(size, store));
        others.iter().filter(|it| **it != store && peers.is_none_or(|peers| !peers.contains_key(it))).count()
    }

    /// Counts the `others` that share only one group with `store`, and are no longer its peers once that group leaves it.
    pub(super) fn ending_peers(&self, size: usize, store: u64, others: &[u64]) -> usize {
        let peers = self.peers.get(&(size, store));
        others.iter().filter(|it| peers.is_some_and(|peers| peers.get(it) == Some(&1))).count()
    }

    /// Returns whether `store` has too few peers in the sets of `size` stores.
    pub(super) fn lacks_peers(&self, size: usize, store: u64) -> bool {
        self.peer_count(size, store) < SETS_PER_STORE * size.saturating_sub(1)
    }

    /// Returns whether the cluster is large enough to accept some imbalance for fewer pairs of peers.
    pub(super) fn allow_slack(&self) -> bool {
        self.stores > EXACT_BALANCE_STORES_MAX
    }

    /// Returns how many more replicas than `load` a store may get, if that saves a pair of peers.
    pub(super) fn slack(&self, load: usize) -> usize {
        if self.allow_slack() { SLACK_MIN + load / SLACK_DIVISOR } else { 0 }
    }
}
