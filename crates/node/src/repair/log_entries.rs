//! The shard's side of repairing damaged log entries.
//!
//! The log's index still has a damaged entry's term and position, so the replica votes and acknowledges as
//! before. Only the entry's command is lost:
//! - **Applied.** The state machine is synced, and the log is compacted past the entry (`retention.rs`). A
//!   follower that needs the entry gets a snapshot.
//! - **Committed, but not applied.** The replica fetches the leader's state (`repair/lost_state.rs`), and keeps
//!   its own until that has arrived. The entry then counts as applied.
//! - **Not known to be committed.** The replica never drops the entry, because a quorum may rely on its
//!   acknowledgement. It lets another replica lead, which commits or overwrites the entry.

use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::apply::Work;
use crate::repair::lost_state::{LOST, LostState};
use crate::shard::Shard;

/// A leader that has stepped down because of a damaged entry waits this many election timeouts before it
/// campaigns, so that a replica with a shorter log can win.
const RESIGNED_TIMEOUTS: u64 = 4;

impl Shard {
    /// Advances the repair of a group's damaged entries, whose `indexes` are sorted.
    pub(crate) fn log_damaged(&mut self, now: u64, group: GroupId, indexes: &[LogIndex]) {
        let mut wants_sync = false;
        self.on(group, |host| {
            let (committed, uncommitted) =
                indexes.split_at(indexes.partition_point(|index| *index <= host.core.commit_index()));
            let last = committed.last().copied().unwrap_or(LogIndex::ZERO);
            let is_new = last > host.repair.damaged;
            host.repair.damaged = host.repair.damaged.max(last);
            wants_sync = host.retention.synced < last && last <= host.shared.applied();
            let core = &mut host.core;
            if !core.is_leader() || core.configuration().voters.len() < 2 {
                return;
            }
            if !uncommitted.is_empty() {
                // A transfer would wait for a follower to receive the entry.
                core.resign(now);
                host.hand_over.hold_until = Some(now + RESIGNED_TIMEOUTS * core.election_timer_ms());
            } else if (is_new || core.followers().any(|follower| follower.match_index < last))
                && let Err(error) = core.transfer_leadership(now, None)
            {
                tracing::debug!(%group, %error, "the log is damaged, but leadership cannot be transferred now");
            }
        });
        if wants_sync {
            self.sync_state(group);
        }
    }

    /// Makes a group's state durable, unless it is incomplete or a sync is in flight.
    pub(crate) fn sync_state(&mut self, group: GroupId) {
        if let Some(host) = self.groups.get_mut(&group)
            && host.repair.lost.is_none()
            && !std::mem::replace(&mut host.retention.syncing, true)
        {
            self.apply.send(host.shared.worker, Work::Sync(group, None));
        }
    }

    /// Starts to fetch the state from the leader, because the apply worker cannot read the entry at `index`.
    pub(crate) fn entry_unreadable(&mut self, now: u64, group: GroupId, index: LogIndex) {
        self.on(group, |host| {
            // A snapshot that includes the entry is already queued for the worker.
            if index <= host.retention.synced.max(host.retention.begins_after) {
                return;
            }
            host.repair.damaged = host.repair.damaged.max(index);
            if !host.core.is_stateless() {
                if LOST.should_log() {
                    tracing::warn!(%group, %index, "cannot read a committed entry: fetching the state from the leader");
                }
                host.core.state_lost();
                host.repair.lost = Some(Box::new(LostState::new(host.core.commit_index(), now)));
                host.shared.set_lost(true);
            }
        });
    }
}
