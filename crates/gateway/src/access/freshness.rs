//! Brings this store's registry up to date, before a call is authorized by it.
//!
//! A group's log tells a call to that group when the registry is too old (`pontoon_kv`'s `access.rs`). No log does that for most calls
//! of the admin API, so they ask the registry's leader.

use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::internal::change_access;
use pontoon_kv::outcome;
use pontoon_node::Node;
use pontoon_node::meta::internal::AccessCommand;
use pontoon_node::meta::{META_GROUP, Registry};
use pontoon_platform::task::in_order;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// How long a call waits for the registry. That is enough for an election, and for the registry's replica to open.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a call that must work without a quorum waits for a leader that this store believes in.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The calls of the admin API that their group's log orders with the changes of access.
const ORDERED: [&str; 11] = [
    "/pontoon.v1.Admin/AppendLog",
    "/pontoon.v1.Admin/ReadLog",
    "/pontoon.v1.Admin/TailLog",
    "/pontoon.v1.Logs/ReadLogSnapshot",
    "/pontoon.v1.Logs/RestoreTrimmedLog",
    "/pontoon.v1.Logs/SaveLog",
    "/pontoon.v1.Logs/TrimLog",
    "/pontoon.v1.Restore/HashCopy",
    "/pontoon.v1.Restore/Look",
    "/pontoon.v1.Restore/Rewrite",
    "/pontoon.v1.Restore/Scan",
];

/// The only change of the registry that must work without its quorum.
const APPLY_RECOVERY: &str = "/pontoon.v1.QuorumRecovery/ApplyRecovery";

/// Waits for this store's registry.
#[derive(Debug)]
pub(crate) struct Freshness {
    pub(crate) node: Node,
    pub(crate) registry: watch::Receiver<Arc<Registry>>,
}

impl Freshness {
    /// Waits until the local registry has every change that was committed before this call.
    ///
    /// # Errors
    /// The registry has no quorum.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let started = Instant::now();
        loop {
            match self.node.read_barrier(META_GROUP).await {
                Ok(_) => return Ok(()),
                Err(_) if started.elapsed() < CATCH_UP_TIMEOUT => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    let text = format!(
                        "cannot read the registry (group meta) to authorize this call: {error}; try again"
                    );
                    return Err(outcome::mark(Status::unavailable(text), outcome::NOT_EXECUTED));
                }
            }
        }
    }

    /// Catches up before a call of the admin API is authorized. `changes_registry` says that the call needs the registry's quorum.
    /// Other calls go on without it, so that operators can inspect and repair a cluster.
    ///
    /// # Errors
    /// The call changes the registry or loads a group, and the registry has no quorum.
    pub(crate) async fn before_call(&self, path: &str, changes_registry: bool) -> Result<(), Status> {
        if ORDERED.contains(&path) {
            return Ok(());
        }
        if (changes_registry && path != APPLY_RECOVERY)
            || path.starts_with("/pontoon.v1.Restore/")
            || path == "/pontoon.v1.Logs/LoadLog"
        {
            return self.catch_up().await;
        }
        if self.node.leadership(META_GROUP).is_some_and(|(_, leader)| leader.is_some()) {
            let _ = timeout(SHORT_TIMEOUT, self.node.read_barrier(META_GROUP)).await;
        }
        Ok(())
    }

    /// Waits until the local registry has the access revision of a barrier.
    ///
    /// # Errors
    /// This store reaches no quorum of the registry.
    pub(crate) async fn reach(&self, revision: u64) -> Result<(), Status> {
        let has_it = |registry: &Arc<Registry>| registry.access().revision() >= revision;
        let mut registry = self.registry.clone();
        let reached = async { in_order(registry.wait_for(has_it)).await.is_ok() };
        // If the current registry lacks the revision, a recovery from quorum loss has lost the change.
        let raise = async {
            sleep(SHORT_TIMEOUT).await;
            if self.node.read_barrier(META_GROUP).await.is_ok() && !has_it(&self.registry.borrow()) {
                let _ = change_access(&self.node, &AccessCommand::raise(revision)).await;
            }
            std::future::pending().await
        };
        let either = async {
            tokio::select! {
                biased;
                is_reached = reached => is_reached,
                never = raise => never,
            }
        };
        if timeout(CATCH_UP_TIMEOUT, either).await == Ok(true) {
            return Ok(());
        }
        Err(Status::unavailable(
            "pontoon: access has changed, and this store cannot read the change because it reaches no quorum of the registry \
             (group meta); try another store",
        ))
    }
}
