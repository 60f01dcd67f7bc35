//! Replicas that have lost their state machine's state, while their votes and logs are intact.
//!
//! The state directory may be corrupt or missing, or the host may have found that a replica's state diverges.
//! Consensus depends on none of that, so the store keeps running: the replica votes, and acknowledges durable
//! entries. It applies nothing, serves no requests, and transfers leadership away. Meanwhile it requests a snapshot
//! from its leader (`repair/state_fetch.rs`), which arrives like any other. The log is kept, and the entries after the snapshot
//! are applied from it. If the log was never compacted, a restart needs no snapshot, and applies the whole log.
//!
//! Only one group per store requests a snapshot at a time. Otherwise a store that has lost thousands of states would
//! make leaders take thousands of snapshots that they cannot send yet.
//!
//! If no replica has the state, all of them wait and log an error. An empty state is never served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use pontoon_raft_core::types::{GroupId, LogIndex, ReplicaId, SnapshotMeta};

use crate::monitoring::log_digest::LogDigest;

/// The rate limiter for log messages about lost states. A store may lose thousands of states at once.
pub(crate) static LOST: LogDigest = LogDigest::new("further replicas have lost or discarded their state");

/// The time that a leader has to start sending a requested snapshot, in milliseconds. After that, the replica
/// asks again, and doubles the time up to [`SNAPSHOT_RETRY_MS_MAX`].
pub(crate) const SNAPSHOT_START_TIMEOUT_MS: u64 = 3_000;
const SNAPSHOT_RETRY_MS_MAX: u64 = 12_000;
/// After this many election timeouts without a leader, a replica that has lost its state campaigns anyway,
/// because it may have the only log that can win. It then leads until another replica has caught up with that
/// log.
const LEADERLESS_TIMEOUTS_MAX: u64 = 4;
/// The highest position that a group is assigned in the queue to request a snapshot. A group's retry delay
/// grows with its position, so this cap bounds the delay.
const POSITION_MAX: usize = 200;

/// The recovery progress of a replica that has lost its state-machine data.
#[derive(Debug)]
pub(crate) struct LostState {
    /// The lost state counts as recovered once the state machine has applied this index.
    pub(crate) until: LogIndex,
    /// A snapshot received to replace the lost state, kept until the replica's log reaches the snapshot's
    /// index.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The time at which the replica next checks the recovery of its lost state, and may request a snapshot.
    pub(crate) next_at: u64,
    /// The time of the last message from the leader.
    pub(crate) heard_at: u64,
    /// The replicas that have requested a snapshot from this one, and when. Their requests show that they
    /// have lost their state too.
    pub(crate) others: BTreeMap<ReplicaId, u64>,
    /// The time of the next warning that the state is still missing.
    pub(crate) warn_at: u64,
    /// The leader that was last asked for a snapshot, and the time that it was given.
    pub(crate) asked: Option<(ReplicaId, u64)>,
}

impl LostState {
    pub(crate) fn new(until: LogIndex, now: u64) -> Self {
        Self {
            until,
            snapshot: None,
            next_at: now,
            heard_at: now,
            others: BTreeMap::new(),
            warn_at: now + SNAPSHOT_START_TIMEOUT_MS,
            asked: None,
        }
    }

    /// Records a request to `leader`, and returns the time until the next one.
    pub(crate) fn retry_delay_ms(&mut self, leader: ReplicaId) -> u64 {
        let delay = self
            .asked
            .map_or(SNAPSHOT_START_TIMEOUT_MS, |(_, before)| (2 * before).min(SNAPSHOT_RETRY_MS_MAX));
        self.asked = Some((leader, delay));
        delay
    }

    pub(crate) fn next_deadline(&self) -> u64 {
        self.next_at
    }

    /// Returns whether this replica, which has lost its state, should still let other replicas campaign
    /// first.
    pub(crate) fn leaves_election(&self, now: u64, election_timer_ms: u64) -> bool {
        now < self.heard_at.saturating_add(LEADERLESS_TIMEOUTS_MAX * election_timer_ms)
    }
}

/// The permit that lets only one of a store's replicas at a time request a snapshot to replace its lost
/// state.
#[derive(Debug, Default)]
pub(crate) struct SnapshotPermit(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    /// The group that holds the permit to request a snapshot, and the time at which the permit expires.
    holder: Option<(GroupId, u64)>,
    waits: BTreeSet<GroupId>,
}

impl SnapshotPermit {
    /// Acquires or extends the store's single permit to request a snapshot, until `until`. If another group
    /// holds it, returns this group's position in the queue, from 1 to `POSITION_MAX`. Groups near the front
    /// retry sooner, so that a free permit is taken quickly.
    pub(crate) fn take(&self, group: GroupId, now: u64, until: u64) -> Result<(), usize> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.holder.is_some_and(|(of, until)| of != group && now < until) {
            waiting.waits.insert(group);
            return Err(waiting.waits.range(..=group).take(POSITION_MAX).count());
        }
        waiting.waits.remove(&group);
        waiting.holder = Some((group, until));
        Ok(())
    }

    /// Gives the permit to a group whose snapshot has started to arrive. The store receives no other meanwhile.
    pub(crate) fn seize(&self, group: GroupId, until: u64) {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.waits.remove(&group);
        waiting.holder = Some((group, until));
    }

    /// Releases the group's permit to request a snapshot, or removes the group from the queue for that
    /// permit.
    pub(crate) fn leave(&self, group: GroupId) {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.waits.remove(&group);
        waiting.holder.take_if(|(of, _)| *of == group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_permit_is_exclusive_and_expires() {
        let (snapshot_permit, one, two) = (SnapshotPermit::default(), GroupId(1), GroupId(2));
        assert_eq!(snapshot_permit.take(one, 0, 100), Ok(()));
        assert_eq!(snapshot_permit.take(two, 50, 150), Err(1));
        assert_eq!(snapshot_permit.take(one, 60, 200), Ok(()), "it keeps it");
        assert_eq!(snapshot_permit.take(two, 199, 300), Err(1));
        assert_eq!(snapshot_permit.take(two, 200, 300), Ok(()));
        assert_eq!(snapshot_permit.take(one, 210, 300), Err(1));
        snapshot_permit.leave(two);
        assert_eq!(snapshot_permit.take(one, 211, 300), Ok(()));
    }

    #[test]
    fn the_first_group_in_a_long_queue_retries_soonest() {
        let snapshot_permit = SnapshotPermit::default();
        assert_eq!(snapshot_permit.take(GroupId(1), 0, 100), Ok(()));
        for group in 2..=1_000 {
            assert!(snapshot_permit.take(GroupId(group), 0, 100).is_err());
        }
        assert_eq!(snapshot_permit.take(GroupId(2), 1, 100), Err(1));
        assert_eq!(snapshot_permit.take(GroupId(3), 1, 100), Err(2));
        assert_eq!(snapshot_permit.take(GroupId(1_000), 1, 100), Err(POSITION_MAX));
    }
}
