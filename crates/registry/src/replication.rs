//! Counts the groups that lack replicas, lack a quorum, or depend on a single zone or store.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_proto::v1::{GroupSample, Replication};

use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState};
use super::voter_count::FAULT_TOLERANT_VOTERS_MIN;

/// The most group names in a [`GroupSample`].
const NAMES_MAX: usize = 5;

impl Registry {
    /// Counts the groups for which `applies` holds, except soft-deleted ones, and collects a few of their
    /// names. `applies` may depend only on a group's replica placement.
    fn sample(&self, applies: impl Fn(&GroupRecord) -> bool) -> GroupSample {
        self.sample_with_deleted(|group| group.retired.is_none() && applies(group))
    }

    /// Like [`Self::sample`], but includes soft-deleted groups, and marks their names.
    fn sample_with_deleted(&self, applies: impl Fn(&GroupRecord) -> bool) -> GroupSample {
        let mut sample = GroupSample::default();
        for (first, alike) in self.groups.sorts().filter(|(first, _)| applies(first)) {
            sample.count += alike.count() as u64;
            let room = NAMES_MAX - sample.names.len();
            let mark = if first.retired.is_some() { " (deleted)" } else { "" };
            sample.names.extend(alike.each().take(room).map(|group| format!("{}{mark}", group.name)));
        }
        sample.names.sort_unstable();
        sample
    }

    /// Returns the zone whose failure would cost the group its quorum of `alive` voters. Returns `None` if
    /// there is no such zone, or if the group has no quorum now.
    fn critical_zone(&self, group: &GroupRecord, alive: &BTreeSet<u64>) -> Option<&str> {
        let mut zones = BTreeMap::<&str, usize>::new();
        for voter in group.voters().filter(|voter| alive.contains(&voter.store)) {
            *zones.entry(self.sites.zone(voter.store)).or_default() += 1;
        }
        let (zone, most) = zones.into_iter().max_by_key(|(_, voters)| *voters)?;
        let survivors = group.live_voters(alive) - most;
        (group.has_quorum(alive) && 2 * survivors <= group.voters().count()).then_some(zone)
    }

    /// Summarizes replication, given the stores that are up.
    #[must_use]
    pub fn replication(&self, alive: &BTreeSet<u64>) -> Replication {
        let members = self.stores.values().filter(|store| store.stays() && !store.learner).count();
        // Count former stores too. A cluster that has never had three stores is not under-replicated, but one
        // that has lost its third store is.
        let former = self.stores.values().filter(|store| store.goes() && store.lineage != 0).count()
            + self.removed.values().filter(|store| store.lineage != 0).count();
        let wanted = |group: &GroupRecord| match group.is_cluster_wide() {
            // In a cluster that was shrunk to one store, do not report a group that follows the cluster's
            // size as under-replicated. An administrator could not clear that report by lowering the group's
            // voter count.
            true if members == 1 => 1,
            true => FAULT_TOLERANT_VOTERS_MIN.min(members + former),
            false => (group.wished as usize).min(members + former),
        };
        let zones: BTreeSet<_> = self.sites.stores.values().map(|site| &site.zone).collect();
        let critical_zone =
            |group: &GroupRecord| self.critical_zone(group, alive).filter(|_| zones.len() > 1);
        Replication {
            under_replicated: Some(self.sample(|group| group.live_voters(alive) < wanted(group))),
            unavailable: Some(self.sample(|group| !group.has_quorum(alive))),
            zone_dependent: Some(self.sample(|group| critical_zone(group).is_some())),
            registry_zone: self.meta.as_ref().and_then(critical_zone).map(str::to_owned),
        }
    }

    /// Counts the groups, including the one for the cluster's metadata, that would lose their quorum if
    /// `store` stopped. Only voters on the stores in `fit` count towards a quorum.
    ///
    /// Soft-deleted groups count too, because they may be undeleted while the store is down.
    #[must_use]
    pub fn stopped_with(&self, store: u64, fit: &BTreeSet<u64>) -> GroupSample {
        self.sample_all(|group| group.needs(store, |other| fit.contains(&other)))
    }

    /// Counts the groups for which `applies` holds, including soft-deleted ones and the meta group, and collects a few of their
    /// names. `applies` may depend only on a group's replica placement.
    #[must_use]
    pub fn sample_all(&self, applies: impl Fn(&GroupRecord) -> bool) -> GroupSample {
        let mut sample = self.sample_with_deleted(&applies);
        if let Some(meta) = self.meta.as_ref().filter(|meta| applies(meta)) {
            sample.count += 1;
            sample.names.insert(0, meta.name.clone());
        }
        sample
    }
}

impl GroupRecord {
    /// Counts the voters on the `alive` stores.
    #[must_use]
    pub fn live_voters(&self, alive: &BTreeSet<u64>) -> usize {
        self.voters().filter(|voter| alive.contains(&voter.store)).count()
    }

    /// Returns whether a majority of the voters is on the `alive` stores.
    #[must_use]
    pub fn has_quorum(&self, alive: &BTreeSet<u64>) -> bool {
        2 * self.live_voters(alive) > self.voters().count()
    }

    /// Returns whether the group's quorum may depend on `store`. Only stores that satisfy `is_fit` count towards a quorum.
    ///
    /// The registry learns of a membership change after the group has made it. So this assumes the worst Raft configuration
    /// that the changes in progress allow.
    #[must_use]
    pub fn needs(&self, store: u64, is_fit: impl Fn(u64) -> bool) -> bool {
        let is_up = |replica: &ReplicaRecord| replica.store != store && is_fit(replica.store);
        let may_vote = || self.replicas.iter().filter(|replica| replica.state() != ReplicaState::Learner);
        // A move may have passed a voter's vote to the new replica, even if the move was cancelled afterwards.
        let keeps_vote = |old: &ReplicaRecord| {
            may_vote()
                .all(|new| new.replaces != old.store || new.state() == ReplicaState::Voter || is_up(new))
        };
        let up = self.voters().filter(|voter| is_up(voter) && keeps_vote(voter)).count();
        let down = may_vote().filter(|replica| !is_up(replica)).count();
        may_vote().any(|replica| replica.store == store) && up <= down
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stores that a group needs. Stores `1..=voters` vote, and store 9 has a replica in the state `state`.
    fn needed(voters: u64, state: ReplicaState, replaces: u64, down: &[u64]) -> Vec<u64> {
        let mut replicas: Vec<_> =
            (1..=voters).map(|store| ReplicaRecord::new(store, store, ReplicaState::Voter)).collect();
        replicas.push(ReplicaRecord { replaces, ..ReplicaRecord::new(9, 9, state) });
        let group = GroupRecord { replicas, ..GroupRecord::default() };
        let running = (1..=9).filter(|store| !down.contains(store));
        running.filter(|store| group.needs(*store, |other| !down.contains(&other))).collect()
    }

    #[test]
    fn a_membership_change_of_a_healthy_group_needs_no_store() {
        use ReplicaState::{Joining, JoiningLearner, Learner, Removing, Voter};
        for state in [Joining, JoiningLearner, Learner, Removing, Voter] {
            for replaces in [0, 1] {
                assert_eq!(needed(3, state, replaces, &[]), [0; 0], "{state:?} replaces {replaces}");
            }
        }
        assert_eq!(needed(3, Learner, 0, &[9]), [0; 0]);
    }

    #[test]
    fn a_replica_that_may_vote_already_or_still_is_needed() {
        for state in [ReplicaState::Joining, ReplicaState::Removing] {
            // The voters may be 2 and 9.
            assert_eq!(needed(2, state, 1, &[]), [1, 2, 9], "{state:?}");
            // The voters may be 2, 3 and 9.
            assert_eq!(needed(3, state, 1, &[3]), [1, 2, 9], "{state:?}");
            // The voters may be 1 and 2, or all three.
            assert_eq!(needed(2, state, 0, &[]), [1, 2], "{state:?}");
        }
    }
}
