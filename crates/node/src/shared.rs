//! State that callers, the shard and the apply worker of one group share.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};
use tokio::sync::oneshot;

use crate::error::{ProposeError, ReadError, StopReason};
use crate::peers::suspects::Standing;
use crate::requests::proposals::Waiters;
use crate::requests::readers::{ReadResult, Readers};

/// The instant from which `now_ms` counts.
static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);

fn now_ms() -> u64 {
    u64::try_from(BEGAN.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// The shared state of one group. Kept small, so that an idle group costs little.
#[derive(Debug)]
pub(crate) struct GroupShared {
    pub(crate) id: GroupId,
    /// The shard that owns the group.
    pub(crate) shard: usize,
    /// The index of the apply worker that owns the group's state machine.
    pub(crate) worker: usize,
    /// Whether the state machine can apply small batches on the shard.
    pub(crate) is_non_blocking: bool,
    pub(crate) waiters: Waiters,
    pub(crate) standing: Standing,
    /// The applied index. The apply worker writes it after the state machine has the entries.
    applied: AtomicU64,
    /// Whether the apply worker reports its progress to the shard. Written by the shard; see `needs_apply_report`.
    reports_applied: AtomicBool,
    /// The commit index. The shard writes it, and status calls read it.
    commit: AtomicU64,
    /// The current term. The shard writes it, and it is read for response headers, for which a recent value
    /// suffices.
    term: AtomicU64,
    /// The id of the leader's store, or 0 if unknown. Written by the shard.
    leader: AtomicU64,
    /// The time at which the replica last lost its leader, or was opened.
    leaderless_at: AtomicU64,
    /// Written by the shard: the number of members, including both halves of a joint configuration.
    members: AtomicUsize,
    /// Whether flow control is holding back the group's commands. Written by the shard.
    waits_for_room: AtomicBool,
    /// Written by the shard: the state machine has lost its state and not fetched it again yet.
    lost: AtomicBool,
    /// Written by the shard: a `ReplicaProblem` prevents the replica from serving requests.
    blocked: AtomicBool,
    /// Linearizable reads whose read index the leader has confirmed, and that wait for this replica to apply
    /// it.
    readers: Mutex<Readers>,
    /// The first reason why the replica stopped accepting requests.
    stopped: OnceLock<StopReason>,
}

impl GroupShared {
    pub(crate) fn new(id: GroupId, shard: usize, worker: usize, applied: LogIndex) -> Self {
        Self {
            id,
            shard,
            worker,
            is_non_blocking: false,
            waiters: Waiters::default(),
            standing: Standing::default(),
            applied: AtomicU64::new(applied.0),
            reports_applied: AtomicBool::new(true),
            commit: AtomicU64::new(applied.0),
            term: AtomicU64::new(0),
            leader: AtomicU64::new(0),
            leaderless_at: AtomicU64::new(now_ms()),
            members: AtomicUsize::new(0),
            waits_for_room: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            blocked: AtomicBool::new(false),
            readers: Mutex::default(),
            stopped: OnceLock::new(),
        }
    }

    pub(crate) fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }

    pub(crate) fn reports_applied(&self) -> bool {
        self.reports_applied.load(Ordering::Relaxed)
    }

    pub(crate) fn set_reports_applied(&self, reports: bool) {
        self.reports_applied.store(reports, Ordering::Relaxed);
    }

    pub(crate) fn commit(&self) -> LogIndex {
        LogIndex(self.commit.load(Ordering::Relaxed))
    }

    pub(crate) fn set_commit(&self, index: LogIndex) {
        self.commit.store(index.0, Ordering::Relaxed);
    }

    pub(crate) fn members(&self) -> usize {
        self.members.load(Ordering::Relaxed)
    }

    pub(crate) fn set_members(&self, members: usize) {
        self.members.store(members, Ordering::Relaxed);
    }

    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    pub(crate) fn leader(&self) -> Option<StoreId> {
        Some(StoreId(self.leader.load(Ordering::Relaxed))).filter(|s| s.0 != 0)
    }

    pub(crate) fn set_leadership(&self, term: u64, leader: Option<StoreId>) {
        self.term.store(term, Ordering::Relaxed);
        let before = self.leader.swap(leader.map_or(0, |s| s.0), Ordering::Relaxed);
        if leader.is_none() && before != 0 {
            self.leaderless_at.store(now_ms(), Ordering::Relaxed);
        }
    }

    /// Returns how long no leader has been known, or `None` if one is.
    pub(crate) fn leaderless_for(&self) -> Option<Duration> {
        let at = self.leaderless_at.load(Ordering::Relaxed);
        self.leader().is_none().then(|| Duration::from_millis(now_ms().saturating_sub(at)))
    }

    /// Completes `readers` as soon as `index` is applied.
    pub(crate) fn read_at(
        &self,
        index: LogIndex,
        readers: impl IntoIterator<Item = oneshot::Sender<ReadResult>>,
    ) {
        let mut waiting = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        // Read the applied index under the readers' lock. `set_applied` takes that lock after storing the
        // index, so no wake-up can be missed.
        let applied = self.applied();
        if index <= applied {
            drop(waiting);
            for reader in readers {
                let _ = reader.send(Ok(applied));
            }
        } else {
            waiting.add(index, readers);
        }
    }

    /// Publishes the applied index, and completes the reads that waited for it.
    pub(crate) fn set_applied(&self, index: LogIndex) {
        debug_assert!(self.applied() <= index, "only `reset_applied` lowers the applied index");
        self.applied.store(index.0, Ordering::Release);
        let ready = {
            let mut waiting = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
            if waiting.is_empty() {
                return;
            }
            waiting.take_to(index)
        };
        for reader in ready {
            let _ = reader.send(Ok(index));
        }
    }

    pub(crate) fn waits_for_room(&self) -> bool {
        self.waits_for_room.load(Ordering::Relaxed)
    }

    pub(crate) fn set_waits_for_room(&self, waits: bool) {
        self.waits_for_room.store(waits, Ordering::Relaxed);
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lost(&self, lost: bool) {
        self.lost.store(lost, Ordering::Relaxed);
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Relaxed)
    }

    pub(crate) fn set_blocked(&self, blocked: bool) {
        self.blocked.store(blocked, Ordering::Relaxed);
    }

    /// Resets the applied index after the state was discarded, so that reads wait.
    pub(crate) fn reset_applied(&self) {
        self.applied.store(0, Ordering::Release);
    }

    /// Returns the reason why the replica no longer accepts requests, if there is one.
    pub(crate) fn stopped(&self) -> Option<StopReason> {
        self.stopped.get().copied()
    }

    /// Stops the replica, and fails its waiting proposals and reads.
    pub(crate) fn stop(&self, reason: StopReason) {
        let reason = *self.stopped.get_or_init(|| reason);
        self.waiters.finish_all(&ProposeError::Stopped { reason });
        let readers = std::mem::take(&mut *self.readers.lock().unwrap_or_else(PoisonError::into_inner));
        for reader in readers.into_all() {
            let _ = reader.send(Err(ReadError::Stopped { reason }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_is_answered_when_its_index_is_applied_and_not_before() {
        let shared = GroupShared::new(GroupId(1), 0, 0, LogIndex(5));
        let (now, mut now_rx) = oneshot::channel();
        let (later, mut later_rx) = oneshot::channel();
        shared.read_at(LogIndex(5), [now]);
        shared.read_at(LogIndex(7), [later]);
        assert_eq!(now_rx.try_recv(), Ok(Ok(LogIndex(5))));
        shared.set_applied(LogIndex(6));
        assert!(later_rx.try_recv().is_err());
        shared.set_applied(LogIndex(9));
        assert_eq!(later_rx.try_recv(), Ok(Ok(LogIndex(9))));
    }

    #[test]
    fn the_time_without_a_leader_is_tracked() {
        let shared = GroupShared::new(GroupId(1), 0, 0, LogIndex(5));
        shared.leaderless_at.store(0, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(2));
        let waited = shared.leaderless_for().expect("none is known");
        assert!(waited >= Duration::from_millis(2), "{waited:?}");
        // An election without a winner does not reset the time since the group lost its leader.
        shared.set_leadership(2, None);
        assert!(shared.leaderless_for() >= Some(waited));
        shared.set_leadership(3, Some(StoreId(1)));
        assert_eq!(shared.leaderless_for(), None);
        shared.leaderless_at.store(u64::MAX, Ordering::Relaxed);
        shared.set_leadership(4, None);
        assert_ne!(shared.leaderless_at.load(Ordering::Relaxed), u64::MAX, "it begins anew");
    }
}
