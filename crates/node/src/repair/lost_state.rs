//! Replicas that have lost their state machine's state, while their votes and logs are intact.
//!
//! The state directory may be corrupt or missing, or the host may have found that a replica's state diverges.
//! Consensus depends on none of that, so the store keeps running: the replica votes, and acknowledges durable
//! entries. It applies nothing, serves no requests, and transfers leadership away. Meanwhile it requests a snapshot
//! from its leader (`repair/state_fetch.rs`), which arrives like any other. The log is kept, and the entries after the snapshot
//! are applied from it. If the log was never compacted, a restart needs no snapshot, and applies the whole log.
//!
//! Only a few groups per store request a snapshot at a time. Otherwise a store that has lost thousands of states would
//! make leaders take thousands of snapshots that they cannot send yet.
//!
//! If no replica has the state, all of them wait and log an error. An empty state is never served.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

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
const POSITION_MAX: usize = 500;
/// The most groups on a store that request or receive a snapshot at once. It is below the transport's limit for small
/// snapshots, because a sender releases its permit a moment after the receiver does.
const PERMITS: usize = 6;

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
    /// The time of the last request, until the snapshot starts to arrive or the request's permit expires.
    pub(crate) requested_at: Option<u64>,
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
            requested_at: None,
        }
    }

    /// Records a request to `leader`, and doubles the time that it has to start sending.
    pub(crate) fn note_request(&mut self, leader: ReplicaId, now: u64) {
        let delay = self
            .asked
            .map_or(SNAPSHOT_START_TIMEOUT_MS, |(_, before)| (2 * before).min(SNAPSHOT_RETRY_MS_MAX));
        (self.asked, self.requested_at) = (Some((leader, delay)), Some(now));
    }

    /// Handles a request whose permit has expired without a snapshot. Returns the time of the next request, unless it is due now.
    ///
    /// A large snapshot is rejected while another one arrives, and so is every snapshot of a leader that runs an earlier
    /// release. A back-off after such a rejection would leave the store idle when the other transfer ends.
    pub(crate) fn back_off_until(&mut self, permits: &SnapshotPermit, now: u64) -> Option<u64> {
        let (requested_at, (_, delay)) = self.requested_at.take().zip(self.asked)?;
        if permits.has_received_since(requested_at, now) {
            self.asked = None;
            return None;
        }
        Some(requested_at + delay)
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

/// The permits that let a few of a store's replicas at a time request a snapshot to replace their lost states.
#[derive(Debug, Default)]
pub(crate) struct SnapshotPermit(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    holders: BTreeMap<GroupId, Holder>,
    waits: BTreeSet<GroupId>,
    /// The time at which the last transfer ended.
    ended_at: Option<u64>,
}

#[derive(Debug)]
struct Holder {
    /// The time at which the permit expires.
    until: u64,
    is_receiving: bool,
}

impl SnapshotPermit {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires or extends a permit to request a snapshot, until `until`. If other groups hold all permits, returns this
    /// group's position in the queue, from 1 to `POSITION_MAX`. Groups near the front retry sooner, so that a free permit is
    /// taken quickly.
    pub(crate) fn take(&self, group: GroupId, now: u64, until: u64) -> Result<(), usize> {
        let mut waiting = self.lock();
        waiting.holders.retain(|of, holder| *of != group && now < holder.until);
        if waiting.holders.len() >= PERMITS {
            waiting.waits.insert(group);
            return Err(waiting.waits.range(..=group).take(POSITION_MAX).count());
        }
        waiting.waits.remove(&group);
        waiting.holders.insert(group, Holder { until, is_receiving: false });
        debug_assert!(waiting.holders.len() <= PERMITS);
        Ok(())
    }

    /// Gives a permit to a group whose snapshot has started to arrive.
    pub(crate) fn start_transfer(&self, group: GroupId, until: u64) {
        let mut waiting = self.lock();
        waiting.waits.remove(&group);
        waiting.holders.insert(group, Holder { until, is_receiving: true });
    }

    /// Releases the permit of a group whose transfer has completed or failed.
    pub(crate) fn end_transfer(&self, group: GroupId, now: u64) {
        self.lock().ended_at = Some(now);
        self.leave(group);
    }

    /// Releases the group's permit, or removes the group from the queue.
    pub(crate) fn leave(&self, group: GroupId) {
        let mut waiting = self.lock();
        waiting.waits.remove(&group);
        waiting.holders.remove(&group);
    }

    /// Returns whether a transfer was in flight at any time from `since` to `now`.
    fn has_received_since(&self, since: u64, now: u64) -> bool {
        let waiting = self.lock();
        waiting.ended_at >= Some(since)
            || waiting.holders.values().any(|holder| holder.is_receiving && now < holder.until)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::StoreId;

    use super::*;

    /// Returns permits that the groups from 1 to `PERMITS` hold until the time 100.
    fn exhausted() -> SnapshotPermit {
        let permits = SnapshotPermit::default();
        (1..=PERMITS as u64).for_each(|group| assert_eq!(permits.take(GroupId(group), 0, 100), Ok(())));
        permits
    }

    #[test]
    fn permits_are_limited_and_expire() {
        let (permits, one, late) = (exhausted(), GroupId(1), GroupId(99));
        assert_eq!(permits.take(late, 50, 150), Err(1));
        assert_eq!(permits.take(one, 60, 200), Ok(()), "a holder keeps its permit");
        assert_eq!(permits.take(late, 99, 300), Err(1));
        permits.end_transfer(one, 99);
        assert_eq!(permits.take(late, 99, 300), Ok(()));
        assert_eq!(permits.take(one, 99, 300), Err(1));
        assert_eq!(permits.take(one, 100, 300), Ok(()));
    }

    #[test]
    fn the_first_group_in_a_long_queue_retries_soonest() {
        let permits = exhausted();
        for group in 10..=1_000 {
            assert!(permits.take(GroupId(group), 0, 100).is_err());
        }
        assert_eq!(permits.take(GroupId(10), 1, 100), Err(1));
        assert_eq!(permits.take(GroupId(11), 1, 100), Err(2));
        assert_eq!(permits.take(GroupId(1_000), 1, 100), Err(POSITION_MAX));
    }

    #[test]
    fn a_request_backs_off_only_if_no_other_transfer_can_have_blocked_it() {
        let (permits, mut lost) = (SnapshotPermit::default(), LostState::new(LogIndex(1), 0));
        let mut request = |at| {
            lost.note_request(ReplicaId { store: StoreId(1), number: 1 }, at);
            lost.back_off_until(&permits, at + 250)
        };
        assert_eq!([request(0), request(3_000)], [Some(3_000), Some(9_000)]);
        permits.start_transfer(GroupId(2), 60_000);
        assert_eq!(request(9_000), None);
        permits.end_transfer(GroupId(2), 9_300);
        assert_eq!([request(9_250), request(9_500)], [None, Some(12_500)]);
    }
}
