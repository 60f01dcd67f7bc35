//! Raises an old cluster version to the oldest one that this build supports.
//!
//! Stores of the previous release may still have an older cluster version, if their upgrade was never finalized. They all read
//! the formats of their own release, so a rollback to that release stays possible.

use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::task::in_order;
use tokio::sync::watch;

use super::Node;
use crate::meta::{ClusterVersion, ControlCommand, META_GROUP, Registry};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Finalizes [`ClusterVersion::OLDEST`] once all stores have announced it, and then returns. Every store runs this, because
/// the registry's leader may run the previous release.
pub async fn finalize_oldest_version(node: Node, mut registry: watch::Receiver<Arc<Registry>>) {
    let is_done = |registry: &Registry| registry.version() >= ClusterVersion::OLDEST;
    loop {
        let known = Arc::clone(&registry.borrow_and_update());
        if is_done(&known) {
            return;
        }
        let is_due = known.store_without(ClusterVersion::OLDEST).is_none();
        drop(known);
        if is_due {
            // The local registry may be replaying its log.
            if node.read_barrier(META_GROUP).await.is_ok()
                && !is_done(&registry.borrow())
                && let Err(error) =
                    node.propose(META_GROUP, ControlCommand::finalize_oldest().to_bytes()).await
            {
                tracing::debug!(%error, "cannot raise the cluster version yet");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if in_order(registry.changed()).await.is_err() {
            return;
        }
    }
}
