//! The waits of management calls. Each has a reason, which is logged while it lasts, and returned when it times out.

use std::sync::Arc;
use std::time::Duration;

use pontoon_measure::log_limit::LogLimit;
use tokio::time::Instant;

use super::Store;
use super::error::ClusterError;
use super::managed::Managed;
use crate::meta::internal::Wait;
use crate::meta::{META_GROUP, Registry};

/// The interval at which a call checks whether its change is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A wait is logged once it has lasted this long.
const LOG_DELAY: Duration = Duration::from_secs(5);

impl Store {
    /// Waits until the registry's replica is open.
    pub(super) async fn ready(&self) -> Result<&Arc<Managed>, ClusterError> {
        let managed = self.managed.as_ref().ok_or(ClusterError::NotManaged)?;
        let is_open = |_: &Registry| {
            self.node.progress(META_GROUP).ok_or_else(|| {
                let (own, accepted_by) = (self.node.store(), self.node.lineages().accepted_by());
                let missing = self.stores().into_keys().filter(|it| *it != own && !accepted_by.contains(it));
                Wait::Pending(format!(
                    "the stores {:?} have not accepted this one yet; if they already form a cluster, restart this store with \
                     `StoreBuilder::join`, and otherwise start them with the same member list",
                    Vec::from_iter(missing.map(|store| store.0))
                ))
            })
        };
        self.until(managed, is_open).await?;
        Ok(managed)
    }

    /// Polls the registry until `check` returns a value, the wait times out, or the store fails. A new reason restarts the
    /// timeout, which is the builder's `management_timeout`, or that of a request's retries if the wait is blocked.
    pub(super) async fn until<T>(
        &self,
        managed: &Managed,
        check: impl Fn(&Registry) -> Result<T, Wait>,
    ) -> Result<T, ClusterError> {
        let (began, limit) = (Instant::now(), LogLimit::with_backoff());
        let (mut last, mut changed_at) = (None, began);
        let reason = loop {
            let wait = match check(&managed.registry()) {
                Ok(value) => return Ok(value),
                Err(wait) => wait,
            };
            if last.replace(wait.clone()).as_ref() != Some(&wait) {
                changed_at = Instant::now();
            }
            let (reason, timeout) = match wait {
                Wait::Pending(reason) => (reason, managed.management_timeout),
                Wait::Blocked(reason) => (reason, managed.management_timeout.min(managed.retry_timeout())),
            };
            if self.node.is_stopping() {
                break "the store was shut down".to_owned();
            }
            if changed_at.elapsed() >= timeout {
                break format!("no progress for {timeout:?}: {reason}; a recorded change continues");
            }
            if began.elapsed() >= LOG_DELAY && limit.allow().is_some() {
                tracing::warn!(reason, "a management call is waiting");
            }
            if let Ok(error) = tokio::time::timeout(POLL_INTERVAL, self.store_failed()).await {
                break error.to_string();
            }
        };
        Err(ClusterError::Unavailable { reason, outcome_is_unknown: true })
    }
}
