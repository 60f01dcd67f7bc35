//! The status of a group, as this store sees it.

use pontoon_raft_core::status::Status as CoreStatus;
use pontoon_raft_core::types::{GroupId, LogIndex};

use crate::group_host::{Election, GroupHost};

/// The status of one group's replica on this store at one point in time.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// The Raft core's status: role, term, leader, vote, configuration and the followers' progress.
    pub core: CoreStatus,
    /// The log's first index.
    pub first_index: LogIndex,
    /// The applied index on this store.
    pub applied: LogIndex,
    /// The approximate size of the log.
    pub log_bytes: u64,
    /// The last election that this replica took part in as a candidate.
    pub last_election: Option<Election>,
    /// The time at which this status was taken, in milliseconds of the node's clock.
    pub now_ms: u64,
    /// The number of local proposals that wait for their outcome.
    pub waiting_commands: usize,
    /// On a leader, a description of flow control: for each follower, the entries that wait to be sent and
    /// those that it has not reported as absorbed.
    pub flow: Option<String>,
}

impl GroupStatus {
    pub(crate) fn of(host: &GroupHost, now: u64) -> Self {
        let (mut core, applied) = (host.core.status(), host.shared.applied());
        // The apply worker does not report every batch to the core.
        core.applied_index = core.applied_index.max(applied);
        Self {
            group: host.shared.id,
            core,
            first_index: host.retention.begins_after.next(),
            applied,
            log_bytes: host.retention.size.bytes(),
            last_election: host.leadership.election.as_deref().copied(),
            now_ms: now,
            waiting_commands: host.shared.waiters.lock().len(),
            flow: host.flow.describe(),
        }
    }
}
