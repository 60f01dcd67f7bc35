//! Saves the messages that only tell a follower of a new commit index, while a group is busy and no request waits on that follower.
//!
//! The next append carries the index anyway, and the follower then applies the earlier entries during its disk sync. The commit of
//! the log's last entry is always announced at once, and so is any commit after the follower's request for a read index.

use crate::group_host::GroupHost;

/// A follower that has forwarded a command within this time probably waits for its commit.
const FORWARDING_MS: u64 = 2_000;

/// Call this when the leader has appended entries.
pub(super) fn defer(host: &mut GroupHost, now: u64) {
    if host.shared.is_read_through_barriers {
        host.defers_commits = true;
        set_deadlines(
            host,
            |forwarded| if forwarded.is_some_and(|at| now < at + FORWARDING_MS) { 0 } else { u64::MAX },
        );
    }
}

/// Call this before the core produces its messages.
pub(super) fn resume_if_committed(host: &mut GroupHost) {
    if host.defers_commits && host.core.commit_index() == host.core.last_index() {
        host.defers_commits = false;
        set_deadlines(host, |_| 0);
    }
}

/// `until` gets the time of a follower's last forwarded command, and returns the end of its deferral.
fn set_deadlines(host: &mut GroupHost, until: impl Fn(Option<u64>) -> u64) {
    for store in Vec::from_iter(host.core.followers().map(|follower| follower.id.store)) {
        host.core.defer_commit_notifications(store, until(host.ledgers.last_used(store)));
    }
}
