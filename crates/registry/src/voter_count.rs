//! Decides how many voters a group should have.
//!
//! A tenant's keyspace has the count that it was given. The *cluster-wide* groups (the cluster's metadata,
//! the keyspace named `default` and the audit log) follow the cluster's size instead: they have a voter on
//! every store, unless fewer voters let them survive the loss of a zone.

use std::collections::BTreeMap;

use pontoon_proto::peer::features;

use super::AUDIT_NAME;
use super::records::{GroupRecord, Registry, StoreRecord, StoreState, VOTERS_MAX};

/// The fewest voters that tolerate a failure.
pub(super) const FAULT_TOLERANT_VOTERS_MIN: usize = 3;

impl GroupRecord {
    /// Returns whether the group's voter count follows the size of the cluster.
    #[must_use]
    pub fn is_cluster_wide(&self) -> bool {
        // A `wished` count of 0 means "follow the cluster's size", but the command that creates a group
        // cannot record 0. The audit log's group therefore records `VOTERS_MAX` with the same meaning.
        self.wished == 0 || (self.name == AUDIT_NAME && self.wished as usize == VOTERS_MAX)
    }
}

impl Registry {
    /// Returns the stores that can host voters.
    fn voting_stores(&self) -> impl Iterator<Item = &StoreRecord> {
        self.stores.values().filter(|store| store.stays() && !store.learner)
    }

    /// Returns whether the planner may demote voters of the Raft group that holds the cluster's metadata. It
    /// may if a demotion was already applied. Otherwise the cluster must have zones, and every store must
    /// support demotions.
    pub(super) fn may_demote(&self) -> bool {
        // Check every store that has ever started, even one that is down or leaving, because it may still
        // replay the log. A store that is only reserved has no data directory id (`lineage`) yet.
        let mut started = self.stores.values().filter(|store| store.lineage != 0);
        self.sites.demotes
            || (self.sites.has_zones() && started.all(|store| store.features & features::DEMOTION != 0))
    }

    /// Returns whether the cluster's first demotion of a voter must wait because a store is joining. That
    /// store may run a release without demotions. The usual check for stale steps, by the version of the meta
    /// group's record, misses this case because admitting a store does not change that version.
    pub(super) fn join_delays_demotion(&self) -> bool {
        !self.sites.demotes && self.stores.values().any(|store| store.state() == StoreState::Joining)
    }

    /// Returns the target number of voters of the groups that follow the cluster's size, or `None` while a
    /// store has yet to report its features or its zone.
    fn cluster_wide_voters(&self) -> Option<usize> {
        let most = self.voting_stores().count().min(VOTERS_MAX);
        // A new store has no features until it announces itself. Taking it for an earlier release would add a voter in
        // its zone, which could then hold half of the votes.
        if self.sites.has_zones() && self.voting_stores().any(|store| store.features == 0) {
            return None;
        }
        if !self.may_demote() {
            return Some(most);
        }
        let mut zone_sizes = BTreeMap::<&str, usize>::new();
        for store in self.voting_stores() {
            *zone_sizes.entry(&self.sites.stores.get(&store.store)?.zone).or_default() += 1;
        }
        // Some stores have no zone yet, as during a rolling restart that adds zones. Keep all voters, because
        // a demotion could have to be undone once all zones are known.
        if zone_sizes.contains_key("") {
            return Some(most);
        }
        let survives_a_zone = |voters: &usize| {
            let minority = (voters - 1) / 2;
            zone_sizes.values().map(|size| minority.min(*size)).sum::<usize>() >= *voters
        };
        Some((FAULT_TOLERANT_VOTERS_MIN..=most).rev().find(survives_a_zone).unwrap_or(most))
    }

    /// Returns the number of voters that the planner aims at for this group, with the present stores.
    #[must_use]
    pub fn target_voters(&self, group: &GroupRecord) -> usize {
        let most = group.voters_wished(self.voting_stores().count());
        if !group.is_cluster_wide() {
            return most;
        }
        let present = || group.voters().count().max(FAULT_TOLERANT_VOTERS_MIN).min(most);
        self.cluster_wide_voters().unwrap_or_else(present)
    }
}
