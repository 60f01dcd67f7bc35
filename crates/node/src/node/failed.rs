//! How a host hears of failures, and reacts to them; see `vitals.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pontoon_raft_core::types::GroupId;
use tokio::sync::watch;

use super::Node;
use crate::shard::Input;

/// How often it is looked whether log, shards and workers are there.
const LOOK: Duration = Duration::from_secs(1);

impl Node {
    /// Why this store cannot go on, if that is so.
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

    /// Returns when this store cannot go on, and why.
    ///
    /// # Cancel safety
    /// It can be dropped and called again at any time.
    pub async fn until_failed(&self) -> Arc<str> {
        let mut told = self.vitals().failed.subscribe();
        loop {
            if let Some(reason) = self.failed() {
                return reason;
            }
            // The sender lives as long as the node.
            let _ = tokio::time::timeout(LOOK, told.changed()).await;
        }
    }

    /// Something that all replicas of this store depend on has failed: they give up their leaderships, and take part in nothing
    /// any more. Only a new process makes that good.
    pub fn give_up(&self, reason: &str) {
        self.vitals().fail(reason);
        self.tell_all_shards(|| Input::GiveUp);
    }

    /// The groups whose replicas here have stopped because their state machines failed.
    #[must_use]
    pub fn stopped_replicas(&self) -> watch::Receiver<BTreeSet<GroupId>> {
        self.vitals().stopped.subscribe()
    }

    /// Notes that the replicas of a group differ, and how; `None`: they are the same.
    pub fn note_differing(&self, group: GroupId, how: Option<String>) {
        let mut differing = self.vitals().differing.lock().unwrap_or_else(PoisonError::into_inner);
        match how {
            Some(how) => differing.insert(group, how),
            None => differing.remove(&group),
        };
    }

    /// The groups led here whose replicas differ, and how.
    #[must_use]
    pub fn differing(&self) -> BTreeMap<GroupId, String> {
        self.vitals().differing.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Closes a group whose replica has stopped, so that it can be opened again in this process: waits until nothing is under way
    /// that the replica had begun.
    pub async fn reset_group(&self, group: GroupId) {
        self.close_group(group).await;
        // Batches are answered in order.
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
        // They are taken away when the node is stopped.
        let (pool, shards) = threads.as_ref()?;
        if shards.iter().any(tokio::task::JoinHandle::is_finished) {
            return Some("a shard of its groups has panicked".to_owned());
        }
        pool.has_ended().then(|| "a thread that applies entries has panicked".to_owned())
    }
}
