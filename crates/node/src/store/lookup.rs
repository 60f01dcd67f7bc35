//! Finds groups by name while the registry may have no quorum, as when a store restarts before the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pontoon_measure::log_limit::LogLimit;

use super::Store;
use super::error::ClusterError;
use super::managed::Managed;
use crate::meta::Registry;

impl Managed {
    /// Awaits the `current` registry. Without a quorum, returns this store's copy instead, if that has the group `name`.
    pub(super) async fn current_or_local(
        &self,
        name: &str,
        current: impl Future<Output = Result<Arc<Registry>, ClusterError>>,
    ) -> Result<Arc<Registry>, ClusterError> {
        let local = || Some(self.registry()).filter(|registry| registry.group_named(name).is_some());
        // Once the links have had time to connect, an application with many groups need not wait for a timeout for each.
        let is_cut_off = self.started.elapsed() >= self.node.config().read_timeout
            && self.registry().meta.as_ref().is_some_and(|meta| !meta.has_quorum(&self.observed().alive));
        match local().filter(|_| is_cut_off) {
            Some(registry) => Ok(registry),
            None => current.await.or_else(|error| local().ok_or(error)),
        }
    }
}

impl Store {
    /// Like [`Managed::retry`]. Until the store has reached a quorum of the registry, its copy may lack recent groups, so it waits
    /// as long as it does for the members of a new cluster.
    pub(super) async fn retry_from_start<T, F>(
        &self,
        managed: &Managed,
        attempt: impl Fn() -> F,
    ) -> Result<T, ClusterError>
    where
        F: Future<Output = Result<T, ClusterError>>,
    {
        let (began, limit) = (tokio::time::Instant::now(), LogLimit::with_backoff());
        loop {
            let was_starting = !managed.has_read_registry.load(Ordering::Relaxed);
            let result = pontoon_platform::select! {
                result = managed.retry(&attempt) => result,
                error = self.store_failed() => {
                    return Err(ClusterError::Unavailable { reason: error.to_string(), outcome_is_unknown: true });
                }
            };
            let waits =
                was_starting && began.elapsed() < managed.management_timeout && !self.node.is_stopping();
            match result {
                Err(ClusterError::Unavailable { reason, outcome_is_unknown: false }) if waits => {
                    if limit.allow().is_some() {
                        tracing::warn!(reason, "waiting for the other stores");
                    }
                }
                result => return result,
            }
        }
    }
}
