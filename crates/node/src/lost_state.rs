//! Replicas that have lost their states, while votes and logs are whole.
//!
//! The directory of the state machines may be damaged or gone, or somebody has found out that a replica's state differs from that of
//! the others. Nothing that consensus rests on is lost by that, so the store goes on: the replica votes, and acknowledges what is
//! durable in its log. But it executes nothing, answers nothing, and hands leadership on. Meanwhile it asks its leader for a snapshot
//! (`regain.rs`), which comes as any other one does; the log stays, and what follows the snapshot is applied from it. (Where the
//! log reaches back to the group's beginning, a new start needs no snapshot: everything is applied again.)
//!
//! One group of a store asks at a time: a store that has lost thousands of states would otherwise have thousands of images made that
//! nobody can send yet.
//!
//! If no replica has the state any more, each waits and says so; an empty one is never served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, SnapshotMeta};

use crate::digest::LogDigest;

/// A store may have lost thousands of them at once.
pub(crate) static LOST: LogDigest = LogDigest::new("the states of further replicas are lost, or given up");

/// How long a leader may take to begin with the snapshot that it was asked for, in milliseconds; then the next group asks.
pub(crate) const ANSWER_MS: u64 = 3_000;
/// So many election timers without a leader, and a replica without a state stands for election after all: it may have the only log
/// that can win. It leads until somebody else has that log.
const TIMERS_WITHOUT_LEADER: u64 = 4;
/// Groups further back in the queue for a turn all get this position.
const POSITION_MAX: usize = 200;

/// One replica without its state.
#[derive(Debug)]
pub(crate) struct LostState {
    /// It is back when everything up to here is applied.
    pub(crate) until: LogIndex,
    /// A snapshot that has arrived, while the log does not reach there yet.
    pub(crate) image: Option<SnapshotMeta>,
    /// When something is to be done next.
    pub(crate) next_at: u64,
    /// When the leader was heard last.
    pub(crate) heard_at: u64,
    /// Replicas that have asked this one for a state, and when: they have none either.
    pub(crate) others: BTreeMap<ReplicaId, u64>,
    /// When it is to be said next that it does not come.
    pub(crate) tell_at: u64,
}

impl LostState {
    pub(crate) fn new(until: LogIndex, now: u64) -> Self {
        Self {
            until,
            image: None,
            next_at: now,
            heard_at: now,
            others: BTreeMap::new(),
            tell_at: now + ANSWER_MS,
        }
    }

    pub(crate) fn next_deadline(&self) -> u64 {
        self.next_at
    }

    /// Whether others should stand for election first.
    pub(crate) fn leaves_election(&self, now: u64, election_timer_ms: u64) -> bool {
        now < self.heard_at.saturating_add(TIMERS_WITHOUT_LEADER * election_timer_ms)
    }
}

/// Whose turn it is to ask for a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    /// Whose it is, and until when.
    turn: Option<(GroupId, u64)>,
    waits: BTreeSet<GroupId>,
}

impl Turns {
    /// Takes the turn, or keeps it, until `until`. Otherwise returns the group's position among those that wait, from 1 to
    /// `POSITION_MAX`. The caller retries sooner the lower it is, so that a free turn is taken quickly.
    pub(crate) fn take(&self, group: GroupId, now: u64, until: u64) -> Result<(), usize> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.turn.is_some_and(|(of, until)| of != group && now < until) {
            waiting.waits.insert(group);
            return Err(waiting.waits.range(..=group).take(POSITION_MAX).count());
        }
        waiting.waits.remove(&group);
        waiting.turn = Some((group, until));
        Ok(())
    }

    /// The group needs none any more.
    pub(crate) fn leave(&self, group: GroupId) {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.waits.remove(&group);
        waiting.turn.take_if(|(of, _)| *of == group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_group_asks_at_a_time_and_one_that_gets_nothing_does_not_keep_the_turn() {
        let (turns, one, two) = (Turns::default(), GroupId(1), GroupId(2));
        assert_eq!(turns.take(one, 0, 100), Ok(()));
        assert_eq!(turns.take(two, 50, 150), Err(1));
        assert_eq!(turns.take(one, 60, 200), Ok(()), "it keeps it");
        assert_eq!(turns.take(two, 199, 300), Err(1));
        assert_eq!(turns.take(two, 200, 300), Ok(()));
        assert_eq!(turns.take(one, 210, 300), Err(1));
        turns.leave(two);
        assert_eq!(turns.take(one, 211, 300), Ok(()));
    }

    #[test]
    fn the_first_group_in_a_long_queue_retries_soonest() {
        let turns = Turns::default();
        assert_eq!(turns.take(GroupId(1), 0, 100), Ok(()));
        for group in 2..=1_000 {
            assert!(turns.take(GroupId(group), 0, 100).is_err());
        }
        assert_eq!(turns.take(GroupId(2), 1, 100), Err(1));
        assert_eq!(turns.take(GroupId(3), 1, 100), Err(2));
        assert_eq!(turns.take(GroupId(1_000), 1, 100), Err(POSITION_MAX));
    }
}
