//! Tracks the recovery of a store that is *in doubt*: its log may have lost its last acknowledged record. `doubt.rs`
//! in `pontoon_raft_core` describes how a replica in doubt behaves.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use pontoon_raft_core::types::GroupId;
use pontoon_storage::LogStore;

/// Tracks which groups of a store have yet to recover from the possible loss of the log's last acknowledged
/// record.
#[derive(Debug)]
pub(crate) struct DoubtTracker {
    log: LogStore,
    /// Whether the log may have lost its last record, so that replicas must start in recovery ("in doubt").
    doubt: AtomicBool,
    /// The groups that were in the log at the start and have not yet recovered from the possible loss of its
    /// last record, whether open or not. A group whose creation record was lost never voted or acknowledged,
    /// so it needs no recovery.
    open: Mutex<HashSet<GroupId>>,
}

impl DoubtTracker {
    pub(crate) fn new(log: &LogStore) -> Arc<Self> {
        let doubt = log.in_doubt();
        let open: HashSet<_> = if doubt { log.groups().into_iter().collect() } else { HashSet::new() };
        if doubt {
            tracing::warn!(
                groups = open.len(),
                "the log's last record was torn or damaged: this store's replicas do not count towards quorums until leaders elected without \
                 them have brought them up to date"
            );
        }
        let doubts =
            Arc::new(Self { log: log.clone(), doubt: AtomicBool::new(doubt), open: Mutex::new(open) });
        doubts.settle_if_done();
        doubts
    }

    /// Returns whether a replica that is opened now must assume that its log has lost an acknowledged record.
    pub(crate) fn in_doubt(&self) -> bool {
        self.doubt.load(Ordering::Acquire)
    }

    /// Records that a group has recovered from the possible loss of the log's last record, or was destroyed.
    pub(crate) fn settled(self: &Arc<Self>, group: GroupId) {
        if self.in_doubt() && self.open().remove(&group) {
            self.settle_if_done();
        }
    }

    fn open(&self) -> std::sync::MutexGuard<'_, HashSet<GroupId>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn settle_if_done(self: &Arc<Self>) {
        if !self.in_doubt() || !self.open().is_empty() {
            return;
        }
        let doubts = Arc::clone(self);
        // Recording that all groups have recovered syncs a file, which must not block a shard.
        pontoon_platform::task::spawn_blocking(move || match doubts.log.settle_doubt() {
            Ok(()) => {
                doubts.doubt.store(false, Ordering::Release);
                tracing::info!(
                    "all groups are up to date again: this store has recovered from the possible loss of its last log record"
                );
            }
            // The log store has failed. Logging suffices here, because each shard detects the failure at its
            // next write.
            Err(error) => tracing::error!(%error, "cannot record that the store is no longer in doubt"),
        });
    }
}
