//! Brings this store's registry up to date, before a call is authorized by it.
//!
//! A group's log tells a call to that group when the registry is too old (`pontoon_kv`'s `access.rs`). No log does that for most calls
//! of the admin API, so they ask the registry's leader.

use std::sync::Arc;
use std::time::Duration;

use pontoon_cluster::{StoreHandle, change_access};
use pontoon_kv::outcome;
use pontoon_platform::task::in_order;
use pontoon_registry::internal::AccessCommand;
use pontoon_registry::{META_GROUP, Registry};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::protocol::methods::CatchUp;

/// The time for which a call waits for the registry. That is enough for an election, and for the registry's replica to open.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a call that must work without a quorum waits for the last known leader.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for this store's registry.
#[derive(Debug)]
pub(crate) struct Freshness {
    pub(crate) store: StoreHandle,
}

impl Freshness {
    /// Waits until the local registry has every change that was committed before this call.
    ///
    /// # Errors
    /// The registry has no quorum.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let started = Instant::now();
        loop {
            match self.store.node.read_barrier(META_GROUP).await {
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

    /// Catches up as far as a call of the admin API needs, before it is authorized.
    ///
    /// # Errors
    /// The call requires a current registry, which has no quorum.
    pub(crate) async fn before_call(&self, need: CatchUp) -> Result<(), Status> {
        match need {
            CatchUp::Unneeded => return Ok(()),
            CatchUp::Required => return self.catch_up().await,
            CatchUp::BestEffort => {}
        }
        if self.store.node.leadership(META_GROUP).is_some_and(|(_, leader)| leader.is_some()) {
            let _ = timeout(SHORT_TIMEOUT, self.store.node.read_barrier(META_GROUP)).await;
        }
        Ok(())
    }

    /// Waits until the local registry has the access revision of a barrier.
    ///
    /// # Errors
    /// This store reaches no quorum of the registry.
    pub(crate) async fn reach(&self, revision: u64) -> Result<(), Status> {
        let has_it = |registry: &Arc<Registry>| registry.access().revision() >= revision;
        let mut registry = self.store.registry.clone();
        let reached = async { in_order(registry.wait_for(has_it)).await.is_ok() };
        // If the current registry lacks the revision, a recovery from quorum loss has lost the change.
        let raise = async {
            sleep(SHORT_TIMEOUT).await;
            if self.store.node.read_barrier(META_GROUP).await.is_ok()
                && !has_it(&self.store.registry.borrow())
            {
                let _ = change_access(&self.store.node, &AccessCommand::raise(revision)).await;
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
