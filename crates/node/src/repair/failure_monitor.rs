//! Tracks fatal errors of replicas and of the whole store.
//!
//! - **A replica** whose state machine fails or panics stops alone. It no longer takes part in its group, and
//!   if it led, it asks its most up-to-date follower to take over. The application is notified
//!   (`Node::stopped_replicas`) and reopens it (`Node::reset_group`): the failure may have been transient,
//!   and the log is intact.
//! - **The store** fails when a shared component does: the log, a shard, an apply worker, or a part of the
//!   application (`Node::fail_store`). It immediately gives up all leaderships and stops taking part in any
//!   group. The application should restart the process (`Node::until_failed`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use pontoon_raft_core::types::GroupId;
use tokio::sync::watch;

use crate::state_machine::CheckpointFiles;

/// The failures of one store.
#[derive(Debug, Default)]
pub(crate) struct FailureMonitor {
    /// The first fatal error of the store.
    pub(crate) failed: watch::Sender<Option<Arc<str>>>,
    pub(crate) stopped: watch::Sender<BTreeSet<GroupId>>,
    /// The error of each state machine in `stopped`.
    stop_reasons: Mutex<BTreeMap<GroupId, String>>,
    /// The groups whose replicas the application has found to hold different states, each with a description.
    pub(crate) differing: Mutex<BTreeMap<GroupId, String>>,
    /// The registry's checkpoint files, once the meta group is open.
    pub(crate) registry_files: Mutex<Option<Arc<dyn CheckpointFiles>>>,
}

impl FailureMonitor {
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    pub(crate) fn fail(&self, reason: &str) {
        self.failed.send_if_modified(|failed| {
            let is_first = failed.is_none();
            failed.get_or_insert_with(|| reason.into());
            is_first
        });
    }

    /// Records that a group's state machine has failed.
    pub(crate) fn replica_stopped(&self, group: GroupId, reason: String) {
        self.stop_reasons.lock().unwrap_or_else(PoisonError::into_inner).insert(group, reason);
        self.stopped.send_if_modified(|stopped| stopped.insert(group));
    }

    /// Returns the error that stopped the group's state machine.
    pub(crate) fn stop_reason(&self, group: GroupId) -> Option<String> {
        self.stop_reasons.lock().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }

    /// Clears a group's state machine failure, because the replica was reopened or closed.
    pub(crate) fn replica_settled(&self, group: GroupId) {
        self.stopped.send_if_modified(|stopped| stopped.remove(&group));
        self.stop_reasons.lock().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }
}
