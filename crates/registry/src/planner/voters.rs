//! Chooses the voters of the meta group, which replicates the cluster's metadata. Every store has a replica
//! of it, so replicas never move: the planner promotes learners and demotes voters.
//!
//! To move a vote, one plan requests a promotion and a demotion, and the group's leader carries out both in one joint
//! configuration (`mover.rs`).

use super::super::commands::meta_command::Step;
use super::super::records::{GroupRecord, ReplicaRecord, ReplicaState, StoreRecord, StoreState};
use super::{Planner, is};

impl Planner<'_> {
    /// Plans the meta group's steps: at most one change of its voters, and the removal of the replicas of departing stores.
    pub(super) fn meta(&mut self) {
        let Some(meta) = &self.registry.meta else { return };
        if self.is_held(meta) {
            // The permit was granted for the present voters.
        } else if let Some(learner) = self.learner_to_promote(meta) {
            self.promote(meta, learner);
        } else if let Some(voter) = self.voter_to_demote(meta) {
            self.step(meta, voter.store, voter.number, Step::Demote);
        }
        for replica in &meta.replicas {
            if self.is_due_for_removal(meta, replica) {
                self.step(meta, replica.store, replica.number, Step::Remove);
            } else if self.is_due_for_parking(meta, replica) {
                self.step(meta, replica.store, replica.number, Step::Demote);
            }
        }
    }

    /// Returns whether the replica's store is departing, and needs the registry no longer.
    fn is_due_for_removal(&self, meta: &GroupRecord, replica: &ReplicaRecord) -> bool {
        if self.is_on_member(replica) || is(replica, &[ReplicaState::Removing]) {
            return false;
        }
        let (registry, store) = (self.registry, replica.store);
        let is_unused =
            registry.replicas_on(store) == 0 && !(self.observed.alive.contains(&store) && self.is_held(meta));
        let is_parked = registry.parks(store) && !is(replica, &[ReplicaState::Joining]);
        meta.voters().any(|voter| self.is_on_member(voter))
            && (is_unused || (self.is_gone(store) && !is_parked))
    }

    /// Returns whether the replica is to lose its vote, but to stay as a learner. Its store is kicked and down, and may return.
    /// It then needs the registry to hand over its replicas, of which one may be the only copy.
    fn is_due_for_parking(&self, meta: &GroupRecord, replica: &ReplicaRecord) -> bool {
        is(replica, &[ReplicaState::Voter])
            && self.is_gone(replica.store)
            && self.registry.parks(replica.store)
            && meta.voters().any(|voter| self.is_on_member(voter))
    }

    /// Returns whether the store is kicked and down.
    fn is_gone(&self, store: u64) -> bool {
        let is_kicked = self.registry.stores.get(&store).is_none_or(|it| it.state() == StoreState::Kicked);
        is_kicked && !self.observed.alive.contains(&store)
    }

    /// Plans the promotion of a learner, and the demotion of the voter that it replaces.
    fn promote(&mut self, meta: &GroupRecord, learner: &ReplicaRecord) {
        let replaced = self.voter_to_replace(meta);
        // The leader pairs any promotion with any demotion, so only one swap runs at a time.
        let is_being_promoted = |it: &ReplicaRecord| {
            self.registry.is_being_promoted(it) && self.observed.alive.contains(&it.store)
        };
        if replaced.is_some() && meta.replicas.iter().any(is_being_promoted) {
            return;
        }
        self.step(meta, learner.store, learner.number, Step::Promote);
        let loses_vote =
            |it: &ReplicaRecord| self.is_due_for_removal(meta, it) || self.is_due_for_parking(meta, it);
        if let Some(voter) = replaced.filter(|voter| !loses_vote(voter)) {
            self.step(meta, voter.store, voter.number, Step::Demote);
        }
    }

    /// Picks the voter whose vote a promoted learner takes: one on a lost or departing store, or else one in the most
    /// crowded zone. Returns `None` if the group needs an additional voter, or cannot swap voters.
    fn voter_to_replace<'r>(&self, meta: &'r GroupRecord) -> Option<&'r ReplicaRecord> {
        let registry = self.registry;
        if !registry.may_demote() || registry.join_delays_demotion() || meta.voters().count() < 2 {
            return None;
        }
        let voters = self.meta_voters(meta);
        let voter = self.least_useful_voter(meta)?;
        (!voters.contains(&voter.store) || voters.len() >= registry.target_voters(meta)).then_some(voter)
    }

    /// Picks a voter on a lost or departing store, or else one in the most crowded zone.
    fn least_useful_voter<'r>(&self, meta: &'r GroupRecord) -> Option<&'r ReplicaRecord> {
        let (sites, voters) = (&self.registry.sites, self.meta_voters(meta));
        meta.voters().max_by_key(|voter| {
            let crowding = sites.in_zone_of(voter.store, voters.iter().copied());
            let is_down = !self.observed.alive.contains(&voter.store);
            (!voters.contains(&voter.store), crowding, is_down, sites.is_draining(voter.store))
        })
    }

    /// Returns whether the replica's store is a member or is joining.
    fn is_on_member(&self, replica: &ReplicaRecord) -> bool {
        let state = self.registry.stores.get(&replica.store).map(StoreRecord::state);
        matches!(state, Some(StoreState::Member | StoreState::Joining))
    }

    /// Returns the stores whose replicas vote or are about to, except those that are lost or departing.
    fn meta_voters(&self, meta: &GroupRecord) -> Vec<u64> {
        let votes = |replica: &&ReplicaRecord| {
            is(replica, &[ReplicaState::Voter, ReplicaState::Joining])
                && self.is_on_member(replica)
                && !self.lost.contains(&replica.store)
        };
        meta.replicas.iter().filter(votes).map(|replica| replica.store).collect()
    }

    /// Picks a learner of the meta group to promote. A promotion is due if the group has too few voters, or
    /// if the learner can replace a voter from a zone with more voters than the learner's zone.
    fn learner_to_promote<'r>(&self, meta: &'r GroupRecord) -> Option<&'r ReplicaRecord> {
        let (sites, voters) = (&self.registry.sites, self.meta_voters(meta));
        let crowding = |store: u64| sites.in_zone_of(store, voters.iter().copied());
        let learners = meta.replicas.iter().filter(|replica| {
            is(replica, &[ReplicaState::Learner]) && self.takes(replica.store) && self.stays_up(replica.store)
        });
        let learner = learners.min_by_key(|it| (crowding(it.store), sites.is_draining(it.store)))?;
        let target = self.registry.target_voters(meta);
        let improves_spread = voters.len() == target
            && self.registry.may_demote()
            && sites.stores.contains_key(&learner.store)
            && voters.iter().any(|voter| crowding(*voter) > crowding(learner.store) + 1);
        (voters.len() < target || improves_spread).then_some(learner)
    }

    /// Picks the voter to demote, if the group has too many.
    fn voter_to_demote<'r>(&self, meta: &'r GroupRecord) -> Option<&'r ReplicaRecord> {
        let is_changing = |replica: &ReplicaRecord| {
            !self.is_on_member(replica) || is(replica, &[ReplicaState::JoiningLearner])
        };
        if !self.registry.may_demote()
            || self.registry.join_delays_demotion()
            || meta.replicas.iter().any(is_changing)
            || meta.voters().count() <= self.registry.target_voters(meta)
        {
            return None;
        }
        let is_down = |voter: &ReplicaRecord| !self.observed.alive.contains(&voter.store);
        let surplus = self.least_useful_voter(meta)?;
        // Do not demote a live voter while another voter is down, because the quorum may need it.
        (is_down(surplus) || !meta.voters().any(is_down)).then_some(surplus)
    }
}
