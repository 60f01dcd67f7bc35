//! Pairs a promotion in the meta group with a demotion or a removal, so that one joint configuration carries out both.
//!
//! The registry records them as two independent steps, which every release can apply. The pairing is derived from the
//! registry and the group's configuration, so a new leader finds the same pair.

use std::collections::BTreeSet;

use pontoon_raft_core::types::{Configuration, ReplicaId};

use crate::meta::{GroupRecord, META_GROUP, Registry, ReplicaRecord, ReplicaState};

/// A voter of the meta group that hands its vote to a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MetaSwap {
    /// The voter.
    pub(super) old: ReplicaId,
    /// Whether the voter's store is reachable.
    is_alive: bool,
}

impl MetaSwap {
    /// Returns the swap that `group` has to carry out, if it is the meta group.
    pub(super) fn pending(
        registry: &Registry,
        group: &GroupRecord,
        configuration: &Configuration,
        alive: &BTreeSet<u64>,
    ) -> Option<Self> {
        let votes = |replica: &ReplicaRecord| configuration.voters.contains(&replica.id());
        let gains_vote = |replica: &ReplicaRecord| registry.is_being_promoted(replica) && !votes(replica);
        if group.id() != META_GROUP || !group.replicas.iter().any(gains_vote) {
            return None;
        }
        let loses_vote = |replica: &&ReplicaRecord| {
            matches!(replica.state(), ReplicaState::JoiningLearner | ReplicaState::Removing) && votes(replica)
        };
        let old = group.replicas.iter().find(loses_vote)?;
        Some(Self { old: old.id(), is_alive: alive.contains(&old.store) })
    }

    /// Returns whether the leader must not start the change that the registry requests for `replica`.
    ///
    /// A running voter keeps its vote until the swap takes it. If it leads, it first transfers the leadership, and
    /// the promotion waits for that.
    pub(super) fn delays(self, replica: &ReplicaRecord, leader: ReplicaId) -> bool {
        if self.old == leader {
            replica.state() == ReplicaState::Joining
        } else {
            replica.id() == self.old && self.is_alive
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::StoreRecord;

    /// Returns the meta group's replicas, of which the first three vote and the fourth is being promoted, and its swap.
    fn swap(first: ReplicaState, alive: &[u64]) -> (Vec<ReplicaRecord>, Option<MetaSwap>) {
        let registry = Registry::bootstrap((1..=4).map(|store| StoreRecord { store, ..Default::default() }));
        let mut meta = registry.meta.clone().expect("founded");
        meta.replicas[0].state = first as i32;
        meta.replicas[3].state = ReplicaState::Joining as i32;
        let configuration = Configuration::of_voters(meta.replicas[..3].iter().map(ReplicaRecord::id));
        let swap = MetaSwap::pending(&registry, &meta, &configuration, &alive.iter().copied().collect());
        (meta.replicas, swap)
    }

    #[test]
    fn a_running_voter_keeps_its_vote_until_the_learner_takes_it() {
        for state in [ReplicaState::JoiningLearner, ReplicaState::Removing] {
            let (replicas, swap) = swap(state, &[1, 2, 3, 4]);
            let (old, other, new, swap) = (&replicas[0], &replicas[1], &replicas[3], swap.expect("a swap"));
            assert_eq!(swap.old, old.id());
            assert!(swap.delays(old, other.id()) && !swap.delays(new, other.id()));
            assert!(!swap.delays(old, old.id()) && swap.delays(new, old.id()), "a leader hands over first");
        }
    }

    #[test]
    fn a_voter_that_is_down_does_not_wait() {
        let (replicas, swap) = swap(ReplicaState::Removing, &[2, 3]);
        assert!(!swap.expect("a swap").delays(&replicas[0], replicas[1].id()));
    }

    #[test]
    fn a_promotion_alone_is_no_swap() {
        assert_eq!(swap(ReplicaState::Voter, &[1, 2, 3, 4]).1, None);
    }
}
