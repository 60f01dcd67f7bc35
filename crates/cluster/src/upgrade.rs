//! Finalizes an upgrade, on request or after a delay, and keeps earlier releases out. [`ClusterVersion`] explains what that changes.

use std::sync::Arc;
use std::time::Duration;

use pontoon_node::internal::Lacking;
use pontoon_node::{Node, ProposeError};
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_registry::{ClusterVersion, ControlCommand, META_GROUP, Registry, StoreState};
use pontoon_transport::internal::require_release;
use tokio::sync::watch;

use crate::membership::driver::observed;
use crate::registry::change_control;

/// The interval between attempts once the finalization is due.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The reason why an upgrade was not finalized.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotFinalized {
    /// A store runs an earlier release.
    #[error(transparent)]
    Lacking(#[from] Lacking),
    /// A store is down. It may have been rolled back since it last ran.
    #[error("the store {0} is down; start it, or remove it if it is permanently lost, and retry")]
    Down(String),
    /// The registry has refused the command.
    #[error("{0}")]
    Refused(String),
    /// The registry has no quorum.
    #[error("the registry cannot be changed: {0}")]
    Unavailable(#[from] ProposeError),
}

/// Raises the cluster version to that of this build. Does nothing if it is there already.
///
/// # Errors
/// A store is down or runs an earlier release, or the registry has no quorum.
pub async fn finalize(node: &Node, registry: &Registry) -> Result<(), NotFinalized> {
    let version = ClusterVersion::LATEST;
    if registry.version() == version {
        return Ok(());
    }
    let alive = observed(node).alive;
    let mut started = registry.stores.values().filter(|store| store.state() != StoreState::Reserved);
    if let Some(down) = started.find(|store| !alive.contains(&store.store)) {
        return Err(NotFinalized::Down(down.name.clone()));
    }
    node.all_know(registry, version.features())?;
    let reply = change_control(node, &ControlCommand::finalize()).await?;
    if !reply.is_done() {
        return Err(NotFinalized::Refused(reply.error));
    }
    tracing::info!(%version, "raised the cluster version; earlier releases can no longer start or join");
    Ok(())
}

/// Finalizes the upgrade once all stores have run this release for `delay`, or at once in a new cluster.
///
/// Every store measures the delay with its monotonic clock, and the registry's leader acts on it. So a wrong wall clock cannot
/// shorten the delay, and a restart can only extend it.
pub async fn finalize_after(node: Node, mut registry: watch::Receiver<Arc<Registry>>, delay: Duration) {
    let mut upgraded_at = None;
    loop {
        let mut remaining = |registry: &Registry| {
            let is_upgraded = registry.store_without(ClusterVersion::LATEST).is_none();
            upgraded_at = is_upgraded.then(|| upgraded_at.unwrap_or_else(Instant::now));
            let delay = if registry.has_only_run_this_release() { Duration::ZERO } else { delay };
            upgraded_at.map(|at| delay.saturating_sub(at.elapsed()))
        };
        let known = Arc::clone(&registry.borrow_and_update());
        if known.version() == ClusterVersion::LATEST {
            return;
        }
        let wait = remaining(&known);
        // The local registry may be replaying its log, so decide again on the current one.
        if wait == Some(Duration::ZERO)
            && node.leads(META_GROUP)
            && node.read_barrier(META_GROUP).await.is_ok()
        {
            let current = Arc::clone(&registry.borrow());
            if remaining(&current) == Some(Duration::ZERO)
                && let Err(error) = finalize(&node, &current).await
            {
                tracing::debug!(%error, "cannot finalize the upgrade yet");
            }
        }
        pontoon_platform::select! {
            changed = in_order(registry.changed()) => if changed.is_err() { return },
            () = tokio::time::sleep(wait.unwrap_or(delay).max(RETRY_INTERVAL)) => {}
        }
    }
}

/// Makes the transport refuse the releases before the cluster version. The version of the current registry applies at once, and
/// the returned task applies later ones.
pub(crate) fn enforce_version(
    node: &Node,
    mut registry: watch::Receiver<Arc<Registry>>,
) -> impl Future<Output = ()> + Send + use<> {
    let (transport, mut version) = (node.transport().clone(), registry.borrow_and_update().version());
    require_release(&transport, version as u32);
    async move {
        while version < ClusterVersion::LATEST && in_order(registry.changed()).await.is_ok() {
            version = registry.borrow_and_update().version();
            require_release(&transport, version as u32);
        }
    }
}
