//! The application's interface to failures of single replicas and of the whole store; see `repair/failure_monitor.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_raft_core::types::GroupId;
use tokio::sync::watch;

use super::Node;
use crate::shard::Input;

/// The interval between health checks of the log, the shards and the apply workers.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Returns the store's fatal error, if it has failed.
    #[must_use]
    pub fn failed(&self) -> Option<Arc<str>> {
        let vitals = self.vitals();
        if !vitals.has_failed()
            && let Some(reason) = self.find_failure()
        {
            vitals.fail(&reason);
        }
        vitals.failed.borrow().clone()
    }

    /// Waits until the store fails, and returns the reason.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn until_failed(&self) -> Arc<str> {
        let mut failed = self.vitals().failed.subscribe();
        loop {
            if let Some(reason) = self.failed() {
                return reason;
            }
            // The sender lives as long as the node.
            let _ = tokio::time::timeout(HEALTH_CHECK_INTERVAL, failed.changed()).await;
        }
    }

    /// Fails the store, because a component that all replicas depend on has failed. The replicas give up their
    /// leaderships and stop taking part in their groups. Only a restart of the process recovers.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn fail_store(&self, reason: &str) {
        self.vitals().fail(reason);
        self.advertise_stopping();
        self.send_to_all_shards(|| Input::GiveUp);
    }

    /// Watches the set of groups whose replicas here have stopped because their state machines failed.
    #[must_use]
    pub fn stopped_replicas(&self) -> watch::Receiver<BTreeSet<GroupId>> {
        self.vitals().stopped.subscribe()
    }

    /// Records a description of how a group's replicas diverge, or clears it with `None`.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn set_divergence(&self, group: GroupId, how: Option<String>) {
        let mut differing = self.vitals().differing.lock().unwrap_or_else(PoisonError::into_inner);
        match how {
            Some(how) => differing.insert(group, how),
            None => differing.remove(&group),
        };
    }

    /// Returns the groups led by this store whose replicas diverge, each with its description.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn diverged_groups(&self) -> BTreeMap<GroupId, String> {
        self.vitals().differing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Closes a group whose replica has stopped, and waits for its writes in flight, so that this process can open it
    /// again.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn reset_group(&self, group: GroupId) {
        self.close_group(group).await;
        // The log store completes writes in order, so an empty write completes after all earlier ones.
        let (done, written) = tokio::sync::oneshot::channel();
        let last = Box::new(move |_| {
            let _ = done.send(());
        });
        self.log().submit(pontoon_storage::Batch::default(), last);
        let _ = written.await;
        self.vitals().replica_settled(group);
    }

    fn find_failure(&self) -> Option<String> {
        if let Some(failed) = self.log().failed() {
            return Some(format!("the log store has failed: {}", failed.reason));
        }
        let threads = self.threads().lock().unwrap_or_else(PoisonError::into_inner);
        // The apply workers and shards are absent after `shutdown`, which is not a failure.
        let (pool, shards) = threads.as_ref()?;
        if shards.iter().any(tokio::task::JoinHandle::is_finished) {
            return Some("a shard task has panicked".to_owned());
        }
        pool.has_ended().then(|| "an apply thread has panicked".to_owned())
    }
}
