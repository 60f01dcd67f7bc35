//! Majority quorums of one voter set.

use std::collections::BTreeSet;

use super::VoteResult;
use crate::types::ReplicaId;

/// The largest voter set whose values are sorted on the stack. Groups typically have 1 to 7 voters.
const STACK_VOTERS_MAX: usize = 8;

/// The largest value that more than half of the voters have reached; 0 for an empty set, which can agree on nothing.
pub fn reached(voters: &BTreeSet<ReplicaId>, value: impl Fn(ReplicaId) -> u64) -> u64 {
    let n = voters.len();
    if n == 0 {
        return 0;
    }
    let mut stack = [0; STACK_VOTERS_MAX];
    let mut heap = Vec::new();
    let values: &mut [u64] = if n <= STACK_VOTERS_MAX {
        &mut stack[..n]
    } else {
        heap.resize(n, 0);
        &mut heap
    };
    for (slot, id) in values.iter_mut().zip(voters) {
        *slot = value(*id);
    }
    values.sort_unstable();
    // The values are in ascending order, so n/2 + 1 voters, a majority, have reached at least this one.
    values[n - (n / 2 + 1)]
}

/// Tallies a vote among `voters`. An empty set always loses.
pub fn vote(voters: &BTreeSet<ReplicaId>, answer: impl Fn(ReplicaId) -> Option<bool>) -> VoteResult {
    let quorum = voters.len() / 2 + 1;
    let (mut yes, mut no) = (0, 0);
    for id in voters {
        match answer(*id) {
            Some(true) => yes += 1,
            Some(false) => no += 1,
            None => {}
        }
    }
    if yes >= quorum {
        VoteResult::Won
    } else if voters.len() - no < quorum {
        VoteResult::Lost
    } else {
        VoteResult::Pending
    }
}
