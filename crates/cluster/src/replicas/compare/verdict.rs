//! Decides from their hashes which replicas of a group have diverged.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_raft_core::types::StoreId;

/// The result of comparing the replicas' hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// All replicas match.
    Same,
    /// The replicas that returned a state hash match, but some replicas did not respond.
    Unknown,
    /// The replicas on these stores differ from a majority.
    Wrong(BTreeSet<StoreId>),
    /// The replicas differ, and no majority agrees.
    Undecided {
        /// Whether the result is final: all voters returned a state hash, so no missing response could still
        /// give one hash a majority.
        for_good: bool,
    },
}

/// Compares the hashes of a group. Learners are checked, but only `voters` count towards the majority.
pub(crate) fn majority_verdict(voters: &BTreeSet<StoreId>, hashes: &BTreeMap<StoreId, u64>) -> Verdict {
    let all_voted = voters.iter().all(|voter| hashes.contains_key(voter));
    let mut votes: BTreeMap<u64, usize> = BTreeMap::new();
    for (_, hash) in hashes.iter().filter(|(store, _)| voters.contains(store)) {
        *votes.entry(*hash).or_default() += 1;
    }
    let right = votes.into_iter().find(|(_, votes)| *votes > voters.len() / 2).map(|(hash, _)| hash);
    match right {
        Some(right) => {
            let wrong: BTreeSet<_> =
                hashes.iter().filter(|(_, hash)| **hash != right).map(|(store, _)| *store).collect();
            match (wrong.is_empty(), all_voted) {
                (false, _) => Verdict::Wrong(wrong),
                (true, true) => Verdict::Same,
                (true, false) => Verdict::Unknown,
            }
        }
        None => {
            let distinct: BTreeSet<_> = hashes.values().collect();
            if distinct.len() > 1 { Verdict::Undecided { for_good: all_voted } } else { Verdict::Unknown }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict_of(voters: u64, hashes: &[(u64, u64)]) -> Verdict {
        let voters = (1..=voters).map(StoreId).collect();
        majority_verdict(&voters, &hashes.iter().map(|(store, hash)| (StoreId(*store), *hash)).collect())
    }

    fn wrong(stores: &[u64]) -> Verdict {
        Verdict::Wrong(stores.iter().copied().map(StoreId).collect())
    }

    #[test]
    fn two_of_three_are_right() {
        assert_eq!(verdict_of(3, &[(1, 7), (2, 7), (3, 7)]), Verdict::Same);
        assert_eq!(verdict_of(3, &[(1, 7), (2, 8), (3, 7)]), wrong(&[2]));
        assert_eq!(verdict_of(3, &[(1, 8), (2, 7), (3, 7)]), wrong(&[1]));
        assert_eq!(verdict_of(3, &[(1, 7), (2, 7)]), Verdict::Unknown);
        assert_eq!(verdict_of(3, &[(1, 7), (2, 8)]), Verdict::Undecided { for_good: false });
        assert_eq!(verdict_of(3, &[(1, 7), (2, 8), (3, 9)]), Verdict::Undecided { for_good: true });
        assert_eq!(verdict_of(5, &[(1, 7), (2, 8), (3, 7), (4, 9), (5, 7)]), wrong(&[2, 4]));
    }

    #[test]
    fn without_a_majority_no_replica_is_blamed() {
        assert_eq!(verdict_of(2, &[(1, 7), (2, 8)]), Verdict::Undecided { for_good: true });
        assert_eq!(verdict_of(4, &[(1, 7), (2, 7), (3, 8), (4, 8)]), Verdict::Undecided { for_good: true });
        assert_eq!(verdict_of(5, &[(1, 7), (2, 7), (3, 8)]), Verdict::Undecided { for_good: false });
        assert_eq!(verdict_of(3, &[]), Verdict::Unknown);
    }

    #[test]
    fn learners_are_checked_but_do_not_vote() {
        assert_eq!(verdict_of(3, &[(1, 7), (2, 7), (3, 7), (9, 8)]), wrong(&[9]));
        assert_eq!(verdict_of(1, &[(1, 7), (8, 8), (9, 8)]), wrong(&[8, 9]));
        assert_eq!(verdict_of(3, &[(1, 7), (9, 7)]), Verdict::Unknown);
    }
}
