//! Leaderships that this store should not have: its disk hangs, or has no room.
//!
//! A disk that **hangs** is told by a sync that has been under way for longer than the group's election timer. The leader
//! asks its best follower to lead; if it still leads after twice the timer it steps down, and whoever can stands for
//! election. While the disk hangs, this replica starts no election, and takes no leadership that is offered. Messages go
//! in and out as ever; the core holds back what the disk does not confirm. When the sync is done, so is all this. Silent groups
//! are woken for it, a few at a time (`waking.rs`), so a store whose disk hangs ends up leading nothing.
//!
//! A disk with **no room** takes no new commands. Its leader asks the other voters to lead, one after the other: which of
//! them have room, it cannot know, but one that has none does not take over. Commands wait meanwhile; if nobody takes
//! over they are refused, and reads go on. From time to time it asks again.
//!
//! The log store keeps a reserve, 64 MiB by default, and one spare segment. Commands are refused once the reserve
//! is touched. With half of it gone, a follower drops appends with entries as if they were lost on the way. All of
//! it ends when there is room for reserve and segment again. If nothing at all is left, the next write fails, which
//! is final.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_raft_core::Group;
use pontoon_raft_core::message::{Body, Entries};
use pontoon_raft_core::types::{Entry, GroupId, Payload, ReplicaId, StoreId};
use pontoon_storage::{GroupLog, LogStore, Space};

use crate::digest::LogDigest;
use crate::state_machine::Admitted;

static REFUSED: LogDigest = LogDigest::new("this store should not lead further groups, and nobody else does");

/// With nobody found, the others are asked again after so many election timers: one of them may have room by now.
const ASK_AGAIN_TIMERS: u64 = 10;

/// On a full disk, a leader admits this many bytes of commands between two searches for another leader. They take space in
/// the log too.
const ADMITTED_BYTES_MAX: u32 = 1 << 20;

/// The log's overhead for one command, roughly.
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// Admission of the commands that free space, on a disk that is nearly full.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    pub(crate) commands: Admitted,
    admitted_bytes: u32,
}

impl Admission {
    /// Whether a leader may propose `command`. Charges it to the budget if so.
    pub(crate) fn admits(&mut self, command: &Bytes) -> bool {
        let admits = self.admitted_bytes < ADMITTED_BYTES_MAX && self.commands.includes(command);
        if admits {
            let bytes = u32::try_from(command.len() + COMMAND_OVERHEAD_BYTES).unwrap_or(u32::MAX);
            self.admitted_bytes = self.admitted_bytes.saturating_add(bytes);
        }
        admits
    }

    fn needs_space(&self, entry: &Entry) -> bool {
        matches!(&entry.payload, Payload::Command(command) if !self.commands.includes(command))
    }
}

/// How this store's disk is at this moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskHealth {
    /// For how long the sync under way has been at it.
    pub(crate) pending_ms: u64,
    pub(crate) space: Space,
}

impl DiskHealth {
    /// Two loads, no lock.
    pub(crate) fn of(log: &LogStore) -> Self {
        Self { pending_ms: log.sync_pending_micros() / 1000, space: log.space() }
    }

    /// Whether the disk hangs, by the measure of this group.
    pub(crate) fn hangs(self, core: &Group<GroupLog>) -> bool {
        self.pending_ms > core.election_timer_ms()
    }

    /// Whether this replica should keep away from what `message` asks for.
    pub(crate) fn declines(self, core: &Group<GroupLog>, admission: &Admission, body: &Body) -> bool {
        match body {
            Body::TimeoutNow => self.hangs(core) || self.space != Space::Enough,
            // The remaining space is for votes and for commands that free space. The leader sends the others again later.
            Body::AppendEntries(append) => {
                self.space == Space::AlmostNone
                    && matches!(&append.entries, Entries::Inline(entries) if entries.iter().any(|e| admission.needs_space(e)))
            }
            _ => false,
        }
    }
}

/// Whether commands may be proposed here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Room {
    #[default]
    Enough,
    /// Somebody else is being asked to lead: commands wait for that.
    Asking,
    /// No other replica takes over: commands are rejected, except those that free space.
    Refused,
}

/// A leader's search for somebody else.
#[derive(Debug, Default)]
pub(crate) struct HandOver {
    pub(crate) room: Room,
    pub(crate) admission: Admission,
    /// How many were asked so far.
    asked: usize,
    /// When the next one is.
    next_at: u64,
    /// A replica whose disk hangs is looked at again then, instead of at its own deadline.
    pub(crate) hold_until: Option<u64>,
    /// A failure test has put an election off until then.
    pub(crate) put_off_until: Option<u64>,
    /// The hang was told in the log.
    hang_told: bool,
}

impl HandOver {
    /// The group's deadline has come.
    pub(crate) fn tick(
        &mut self,
        core: &mut Group<GroupLog>,
        group: GroupId,
        now: u64,
        disk: DiskHealth,
        linked: &BTreeSet<StoreId>,
    ) {
        if !disk.hangs(core) {
            if std::mem::take(&mut self.hang_told) {
                tracing::debug!(%group, "the disk syncs again");
            }
            self.hold_until = None;
            core.tick_reaching(now, &|store| linked.contains(&store));
            return;
        }
        let timer = core.election_timer_ms();
        if !core.is_leader() {
            // Its election would hang as well, and begin at the worst time: when the disk comes back.
            self.hold_until = Some(now + (timer / 4).max(1));
            return;
        }
        if !std::mem::replace(&mut self.hang_told, true) {
            tracing::debug!(%group, pending_ms = disk.pending_ms, "the disk hangs: somebody else should lead");
        }
        core.tick(now);
        if disk.pending_ms > 2 * timer {
            core.resign(now);
        } else if let Err(error) = core.transfer_leadership(now, None) {
            tracing::debug!(%group, %error, "the disk hangs, and leadership stays here for now");
        }
    }

    /// Looks for somebody else to lead, if this replica leads and has no room, or has `lost` its state (`lost_state.rs`). Called in
    /// each round in which the group is looked at.
    pub(crate) fn look_for_room(
        &mut self,
        core: &mut Group<GroupLog>,
        group: GroupId,
        now: u64,
        disk: DiskHealth,
        lost: bool,
    ) {
        if (disk.space == Space::Enough && !lost) || !core.is_leader() {
            if self.room != Room::Enough {
                self.room = Room::Enough;
                self.asked = 0;
                self.next_at = 0;
            }
            return;
        }
        if self.room == Room::Enough {
            self.room = Room::Asking;
        }
        if now < self.next_at {
            return;
        }
        let timer = core.election_timer_ms();
        let stays = !lost && matches!(self.admission.commands, Admitted::All);
        let others = if stays { Vec::new() } else { other_voters(core) };
        // The best one first, then each.
        if others.is_empty() || self.asked > others.len() {
            if !stays && self.room != Room::Refused && REFUSED.tells() {
                let why = if lost { "its state is lost" } else { "no room" };
                tracing::warn!(%group, why, "this store should not lead, and nobody else does");
            }
            self.room = Room::Refused;
            self.admission.admitted_bytes = 0;
            self.asked = 0;
            self.next_at = now + ASK_AGAIN_TIMERS * timer;
            return;
        }
        let to = self.asked.checked_sub(1).map(|n| others[n]);
        if let Err(error) = core.transfer_leadership(now, to) {
            tracing::debug!(%group, %error, "no room here, and leadership stays for now");
        }
        self.asked += 1;
        // A transfer is given up after one timer.
        self.next_at = now + timer + 1;
    }
}

fn other_voters(core: &Group<GroupLog>) -> Vec<ReplicaId> {
    let own = core.id();
    core.configuration().voters.iter().copied().filter(|voter| *voter != own).collect()
}
