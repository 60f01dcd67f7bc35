//! Quorums of a configuration that may be joint (thesis 4.3). A joint configuration needs a majority of both voter
//! sets.

use super::{VoteResult, majority};
use crate::types::{Configuration, ReplicaId};

/// The largest value that a majority of each voter set has reached.
pub fn reached(configuration: &Configuration, value: impl Fn(ReplicaId) -> u64) -> u64 {
    let incoming = majority::reached(&configuration.voters, &value);
    if configuration.is_joint() {
        incoming.min(majority::reached(&configuration.outgoing_voters, &value))
    } else {
        incoming
    }
}

/// Tallies a vote. Winning needs a majority of each voter set.
pub fn vote(configuration: &Configuration, answer: impl Fn(ReplicaId) -> Option<bool>) -> VoteResult {
    let incoming = majority::vote(&configuration.voters, &answer);
    if !configuration.is_joint() {
        return incoming;
    }
    match (incoming, majority::vote(&configuration.outgoing_voters, &answer)) {
        (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
        _ => VoteResult::Pending,
    }
}
