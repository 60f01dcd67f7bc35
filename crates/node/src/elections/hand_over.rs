//! Hands over the leadership of a replica that cannot write, because its disk hangs or is full.
//!
//! A disk **hangs** if a sync has been in flight for longer than the group's election timeout. That can be a sync of the log,
//! or one that a state machine has reported to the log store. The leader then asks `leader_policy.rs`. If that names successors,
//! the leader transfers leadership to the most up-to-date one, and steps down if it still leads after twice the timeout.
//! While the disk hangs, the replica neither campaigns nor accepts a transfer. Messages flow as usual, except that
//! the core holds back those that depend on the sync. All of this ends when the sync completes. Quiesced groups are
//! woken in batches (`shard/event_queue.rs`), so the store ends up leading no group.
//!
//! A replica also declines a transfer if its **last sync hung**. The leader orders the election just after the follower has
//! synced the log, so no sync hangs at that moment, even if every one takes seconds. The election would last as long as the
//! stall. A replica that declines tests its disk, so that an idle store accepts the next transfer if it has recovered.
//!
//! A **full** disk accepts no new commands. The leader offers leadership to each other voter in turn: it cannot know
//! which of them have space, but one without space declines. Commands wait meanwhile. If no voter takes over, they
//! are rejected, reads continue, and the leader tries again periodically.
//!
//! A follower that declines a transfer tells the leader, which aborts it and accepts commands again. If that report is
//! lost, or either store is too old for it, the transfer times out after an election timeout.
//!
//! The log store keeps a reserve, 64 MiB by default, and one spare segment. Commands are rejected once the reserve is
//! touched. With half of it gone, a follower drops appends that need space, as if they were lost (`full_disks.rs`).
//! Normal operation resumes when there is space for the reserve and a segment again. With no space at all, the next
//! write fails, which is fatal.

use std::collections::BTreeSet;
use std::time::Duration;

use pontoon_raft_core::Group;
use pontoon_raft_core::message::{Body, Entries};
use pontoon_raft_core::types::{GroupId, ReplicaId, StoreId};
use pontoon_storage::internal::last_sync_micros;
use pontoon_storage::{GroupLog, LogStore, Space};
use pontoon_transport::Transport;
use tokio::sync::oneshot;

use super::full_disks::{Admission, FullDisks};
use super::leader_policy::{Candidate, Choice, choose};
use crate::monitoring::log_digest::LogDigest;
use crate::peers::health::{SLOW_DISK_WAIT, StoreHealth};
use crate::state_machine::Admitted;

static REFUSED: LogDigest =
    LogDigest::new("more groups that this store should not lead found no other leader");

/// If no voter takes over from a leader whose disk is full, the leader tries again after this many election
/// timeouts, because a voter may have space by then.
const RETRY_ELECTION_TIMEOUTS: u64 = 10;

/// The current state of this store's disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskHealth {
    /// The time for which the log's current disk sync has been in flight.
    pub(crate) pending_ms: u64,
    /// The duration of the log's last completed sync.
    last_sync_ms: u64,
    pub(crate) space: Space,
}

impl DiskHealth {
    /// Reads the disk's state from the log store, at the cost of a few atomic loads.
    pub(crate) fn of(log: &LogStore) -> Self {
        Self {
            pending_ms: log.sync_pending_micros() / 1000,
            last_sync_ms: last_sync_micros(log) / 1000,
            space: log.space(),
        }
    }

    /// Returns whether the current disk sync has taken longer than this group's election timeout.
    pub(crate) fn hangs(self, core: &Group<GroupLog>) -> bool {
        self.pending_ms > core.election_timer_ms()
    }

    /// Returns whether this replica should ignore a message because of the state of its disk.
    pub(crate) fn declines(
        self,
        core: &Group<GroupLog>,
        admission: &Admission,
        full_disks: &FullDisks,
        body: &Body,
    ) -> bool {
        match body {
            Body::TimeoutNow => {
                self.hangs(core)
                    || self.last_sync_ms > core.election_timer_ms()
                    || self.space != Space::Enough
            }
            // The disk is nearly full, and the remaining space is reserved for votes and for commands that
            // free space. Drop appends with other entries; the leader sends them again later.
            Body::AppendEntries(append) if self.space == Space::AlmostNone => {
                let Entries::Inline(entries) = &append.entries else { return false };
                let bytes: u64 = entries.iter().map(|entry| admission.space_needed(entry)).sum();
                // If the leader has committed entries that this replica lacks, the quorum does not depend on
                // this replica, so it can drop the append without blocking the group.
                let is_lagging = append.leader_commit > core.last_index();
                bytes > 0 && (is_lagging || !full_disks.take_allowance(bytes))
            }
            _ => false,
        }
    }
}

/// Whether this leader accepts commands, given its disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SpaceState {
    #[default]
    Enough,
    /// The leader's disk is full and it is trying to transfer leadership. Commands wait for the result.
    Asking,
    /// The leader's disk is full and no other replica takes over, or the quorum needs followers whose disks are
    /// almost full. Commands are rejected, except those that free space.
    Refused,
}

/// The state of a leader's search for a replica that takes over, when its disk is full or stalled, or its
/// state is lost.
#[derive(Debug, Default)]
pub(crate) struct HandOver {
    pub(crate) room: SpaceState,
    pub(crate) admission: Admission,
    /// The number of leadership transfers attempted in the current search for a successor.
    asked: usize,
    /// The time of the next attempt to transfer leadership.
    next_at: u64,
    /// Postpones the replica's next tick until this time.
    pub(crate) hold_until: Option<u64>,
    /// Failure injection has postponed an election until this time.
    pub(crate) postponed_until: Option<u64>,
    /// Whether the current disk stall has been logged.
    hang_logged: bool,
    /// The callers that want to know if the target of their transfer declines it, each with that target.
    watchers: Vec<(StoreId, oneshot::Sender<()>)>,
}

impl HandOver {
    /// Ticks the core, taking a hanging disk into account.
    pub(crate) fn tick(
        &mut self,
        core: &mut Group<GroupLog>,
        group: GroupId,
        now: u64,
        disk: DiskHealth,
        linked: &BTreeSet<StoreId>,
        transport: &Transport,
    ) {
        if core.has_given_up_lease() && !has_quick_disks(core, disk, transport) {
            // The election that renews the lease would stop the group until the disks recover. The next round uses leases again.
            core.use_short_leases(false);
        }
        let successors =
            if disk.hangs(core) && core.is_leader() { successors(core, disk, transport) } else { Vec::new() };
        if !disk.hangs(core) || (core.is_leader() && successors.is_empty()) {
            if !disk.hangs(core) && std::mem::take(&mut self.hang_logged) {
                tracing::debug!(%group, "the disk syncs again");
            }
            self.hold_until = None;
            core.tick_reaching(now, &|store| linked.contains(&store));
            return;
        }
        let timer = core.election_timer_ms();
        if !core.is_leader() {
            // Do not campaign while the disk is stalled. The replica could not persist its own vote, so the
            // election would begin only when the disk recovers, and would then disrupt a working leader.
            self.hold_until = Some(now + (timer / 4).max(1));
            return;
        }
        if !std::mem::replace(&mut self.hang_logged, true) {
            tracing::debug!(%group, pending_ms = disk.pending_ms, "the disk hangs: transferring leadership");
        }
        core.tick(now);
        if disk.pending_ms > 2 * timer {
            core.resign(now);
            return;
        }
        let status = core.status();
        let followers = status.followers.iter().filter(|it| successors.contains(&it.id.store.0));
        // The core's own choice also passes over followers that have declined.
        let is_restricted = successors.len() < other_voters(core).len();
        let to = followers.max_by_key(|it| it.match_index).map(|it| it.id).filter(|_| is_restricted);
        if status.transferring_to.is_none()
            && let Err(error) = core.transfer_leadership(now, to)
        {
            tracing::debug!(%group, %error, "the disk hangs, but leadership cannot be transferred now");
        }
    }

    /// Notifies `watcher`, if there is one, when the target of the transfer in progress declines.
    pub(crate) fn watch(&mut self, core: &Group<GroupLog>, watcher: Option<oneshot::Sender<()>>) {
        self.watchers.retain(|(_, watcher)| !watcher.is_closed());
        self.watchers
            .extend(watcher.and_then(|watcher| Some((core.status().transferring_to?.store, watcher))));
    }

    /// Aborts the transfer that the follower on `by` has declined. A search for a successor continues at once.
    pub(crate) fn note_declined(
        &mut self,
        core: &mut Group<GroupLog>,
        group: GroupId,
        now: u64,
        by: StoreId,
    ) {
        if core.transfer_declined(now, by) {
            tracing::debug!(%group, %by, "a follower has declined the leadership");
            for (_, watcher) in self.watchers.extract_if(.., |(target, _)| *target == by) {
                let _ = watcher.send(());
            }
            if self.asked > 0 {
                self.next_at = now;
            }
        }
    }

    /// Transfers leadership to another voter if this replica leads and either lacks disk space or has `lost`
    /// its state (`repair/lost_state.rs`). Called each time the shard processes the group. `quorum_is_full`
    /// means that every quorum includes a store with a full disk. Another leader could then commit no more
    /// than this one, so lack of space causes no transfer.
    pub(crate) fn find_successor(
        &mut self,
        core: &mut Group<GroupLog>,
        group: GroupId,
        now: u64,
        disk: DiskHealth,
        lost: bool,
        quorum_is_full: bool,
    ) {
        if (disk.space == Space::Enough && !lost && !quorum_is_full) || !core.is_leader() {
            if self.room != SpaceState::Enough {
                self.room = SpaceState::Enough;
                self.asked = 0;
                self.next_at = 0;
            }
            return;
        }
        if self.room == SpaceState::Enough {
            self.room = SpaceState::Asking;
        }
        if now < self.next_at {
            return;
        }
        let timer = core.election_timer_ms();
        let stays = !lost && (quorum_is_full || matches!(self.admission.commands, Admitted::All));
        let others = if stays { Vec::new() } else { other_voters(core) };
        // Give up transferring leadership if there is no other voter, or all attempts have failed. The first
        // attempt goes to the most up-to-date follower, and then one goes to each voter.
        if others.is_empty() || self.asked > others.len() {
            if !stays && self.room != SpaceState::Refused && REFUSED.should_log() {
                let why = if lost { "its state is lost" } else { "its disk is full" };
                tracing::warn!(%group, why, "this store should not lead, but no other store takes over");
            }
            self.room = SpaceState::Refused;
            self.admission.renew();
            self.asked = 0;
            self.next_at = now + RETRY_ELECTION_TIMEOUTS * timer;
            return;
        }
        let to = self.asked.checked_sub(1).map(|n| others[n]);
        if let Err(error) = core.transfer_leadership(now, to) {
            tracing::debug!(%group, %error, "this store should not lead, but leadership cannot be transferred now");
        }
        self.asked += 1;
        // Retry after one election timeout, by which time the Raft core has aborted this transfer.
        self.next_at = now + timer + 1;
    }
}

/// Returns whether this replica and a quorum can store their votes without delay.
fn has_quick_disks(core: &Group<GroupLog>, disk: DiskHealth, transport: &Transport) -> bool {
    let others = other_voters(core);
    let health = others.iter().map(|voter| StoreHealth::of_peer(transport, voter.store));
    let quick = 1 + health.filter(|it| it.is_responsive() && !it.has_slow_disk).count();
    Duration::from_millis(disk.pending_ms.max(disk.last_sync_ms)) < SLOW_DISK_WAIT
        && 2 * quick > others.len() + 1
}

/// Returns the stores to which the policy moves a leader whose disk hangs; none if it stays.
fn successors(core: &Group<GroupLog>, disk: DiskHealth, transport: &Transport) -> Vec<u64> {
    let health = StoreHealth { disk_wait: Duration::from_millis(disk.pending_ms), ..StoreHealth::default() };
    let leader = Candidate { has_hanging_disk: true, ..Candidate::new(core.id().store.0, health) };
    let candidate =
        |voter: ReplicaId| Candidate::new(voter.store.0, StoreHealth::of_peer(transport, voter.store));
    let others: Vec<_> = other_voters(core).into_iter().map(candidate).collect();
    match choose(&leader, &others, false) {
        Choice::Move(_, stores) => stores,
        Choice::Stay(_) => Vec::new(),
    }
}

fn other_voters(core: &Group<GroupLog>) -> Vec<ReplicaId> {
    let own = core.id();
    core.configuration().voters.iter().copied().filter(|voter| *voter != own).collect()
}
