//! Decides whether the lost replicas of a group may have committed entries that no survivor has.
//!
//! A configuration takes effect when it is appended, so the lost replicas may have used another one than the survivors: the
//! one before, if the survivors' is not committed, or the one after. A wrong "no" would hide lost writes and reuse their
//! revisions, so every uncertainty counts as a "yes".

use std::collections::BTreeSet;

use pontoon_raft_core::quorum::{VoteResult, majority};
use pontoon_raft_core::types::{ReplicaId, StoreId};

use super::Left;
use crate::meta::{GroupRecord, ReplicaRecord, ReplicaState};

/// Returns the replicas that may have gained or lost their vote without the survivors' knowledge. `group` and `meta` are
/// the survivors' records of the group and of the registry's own group.
pub(super) fn changing(
    group: Option<&GroupRecord>,
    meta: Option<&GroupRecord>,
    left: &[Left],
    lost: &BTreeSet<StoreId>,
) -> BTreeSet<ReplicaId> {
    let is_lost = |replica: &ReplicaRecord| lost.contains(&StoreId(replica.store));
    let records = group.into_iter().flat_map(|record| &record.replicas);
    let requested = records.filter(|replica| match replica.state() {
        // A move demotes the voter that it replaces, and promotes it again if it is cancelled.
        ReplicaState::Voter => is_lost(replica),
        ReplicaState::Learner => false,
        ReplicaState::Joining | ReplicaState::JoiningLearner | ReplicaState::Removing => true,
    });
    // With a quorum of the registry, the lost stores may have requested any change.
    let is_stale = meta.is_some_and(|meta| meta.has_quorum(&lost.iter().map(|store| store.0).collect()));
    let survivors = left.iter().map(|it| it.replica).filter(|_| is_stale);
    requested.map(ReplicaRecord::id).chain(survivors).collect()
}

/// Returns whether the replicas for which `is_gone` holds may have formed a quorum, judging by one survivor's log.
pub(super) fn is_possible(
    survivor: &Left,
    changing: &BTreeSet<ReplicaId>,
    is_gone: impl Fn(ReplicaId) -> bool,
) -> bool {
    // In the worst case, the changing replicas vote if and only if they are gone.
    let is_quorum_of = |voters: &BTreeSet<ReplicaId>| {
        let voting = voters.union(changing).copied().filter(|it| is_gone(*it) || !changing.contains(it));
        majority::vote(&voting.collect(), |voter| Some(is_gone(voter))) == VoteResult::Won
    };
    let Left { configuration, commit, last_index, .. } = survivor;
    // The incoming voters of a joint configuration suffice after it, and the outgoing ones before it.
    is_quorum_of(&configuration.voters)
        || (configuration.is_joint() && commit < last_index && is_quorum_of(&configuration.outgoing_voters))
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::{Configuration, HardState, LogIndex, Term};

    use super::*;
    use crate::meta::ReplicaState::{Joining, Removing, Voter};

    /// The survivor has the voters 1 to 4, and the stores 1, 2 and 5 are lost. The registry has `changes` on top of that.
    fn may_have_lost(changes: &[(u64, ReplicaState)]) -> bool {
        let id = |store| ReplicaId { store: StoreId(store), number: 1 };
        let survivor = Left {
            replica: id(3),
            hard_state: HardState::default(),
            commit: LogIndex(9),
            last_index: LogIndex(9),
            last_term: Term(1),
            configuration: Configuration::of_voters((1..=4).map(id)),
        };
        let states: std::collections::BTreeMap<_, _> =
            (1..=4).map(|store| (store, Voter)).chain(changes.iter().copied()).collect();
        let replicas = states.into_iter().map(|(store, state)| ReplicaRecord::new(store, 1, state)).collect();
        let (record, lost) =
            (GroupRecord { replicas, ..GroupRecord::default() }, [1, 2, 5].map(StoreId).into());
        let changing = changing(Some(&record), None, &[], &lost);
        is_possible(&survivor, &changing, |replica| lost.contains(&replica.store))
    }

    #[test]
    fn a_change_of_one_voter_may_have_given_half_of_the_voters_a_quorum() {
        for change in [(4, Removing), (4, Joining), (5, Joining), (5, Removing)] {
            assert!(may_have_lost(&[change]), "{change:?}");
        }
    }

    #[test]
    fn a_rebuild_on_survivors_gives_the_lost_voters_no_quorum() {
        assert!(!may_have_lost(&[]));
        assert!(!may_have_lost(&[(1, Removing), (6, Joining)]));
    }
}
