//! Notices when a replica loses its leader or falls behind; see `peers/suspects.rs`.

use pontoon_raft_core::message::{Body, Heartbeat};
use pontoon_raft_core::types::LogIndex;
use tokio::sync::oneshot;

use crate::group_host::GroupHost;
use crate::peers::suspects::Suspects;

/// Notes a commit index of the group's leader.
pub(super) fn note_commit(suspects: &Suspects, host: &GroupHost, commit: LogIndex) {
    let shared = &host.shared;
    if shared.standing.note_commit(commit, host.core.last_index(), shared.applied()) {
        suspects.add(shared.id, &shared.standing);
    }
}

/// Notes what a message says about the leader's progress. Returns whether it has queued a read, which needs a round.
pub(super) fn note_message(suspects: &Suspects, host: &mut GroupHost, body: &Body) -> bool {
    match body {
        Body::AppendEntries(append) => note_commit(suspects, host, append.leader_commit),
        Body::Heartbeat(Heartbeat { quiesce: true, leader_commit, .. }) => {
            note_commit(suspects, host, *leader_commit);
        }
        Body::Heartbeat(_) if host.shared.standing.note_heartbeat() => {
            host.reads.waiting.push(oneshot::channel().0);
            return true;
        }
        _ => {}
    }
    false
}

/// Notes a change of the replica's role or leader.
pub(super) fn note_leadership(suspects: &Suspects, host: &GroupHost) {
    let (shared, is_leaderless) = (&host.shared, host.core.leader().is_none());
    if is_leaderless || host.core.is_leader() {
        shared.standing.forget_commit();
    }
    // A replica that has not looked for a leader yet finds one as soon as a call needs it.
    if is_leaderless && !host.core.are_elections_suspended() {
        suspects.add(shared.id, &shared.standing);
    }
}
