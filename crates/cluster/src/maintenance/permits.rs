//! Grants, releases and expires maintenance permits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pontoon_node::{Node, ProposeError};
use pontoon_platform::internal::now_ms;
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::HealthResponse;
use pontoon_registry::{ControlCommand, Permit, Registry};
use tokio::sync::watch;

use super::decision::{Stop, Verdict, check_stop};
use crate::registry::change_control;
use pontoon_common::escape_unprintable;

/// The interval at which a store checks whether a permit has expired, while there is one.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// A request for a permit.
#[derive(Clone, Debug)]
pub struct PermitRequest {
    /// The stop to permit.
    pub stop: Stop,
    /// A random id for the permit.
    pub id: u64,
    /// The caller's name for itself.
    pub holder: String,
    /// The permit's lifetime.
    pub ttl: Duration,
}

fn refused(reason: String) -> Result<Result<Permit, Verdict>, ProposeError> {
    Ok(Err(Verdict { reasons: vec![reason], ..Verdict::default() }))
}

/// Grants or renews a permit if [`check_stop`] finds the stop safe, and otherwise returns why not. `health` collects the
/// stores' reports when it is polled.
///
/// # Errors
/// The registry cannot be changed. The permit may then exist until it expires, and its holder can ask again.
pub async fn acquire_permit(
    node: &Node,
    registry: &watch::Receiver<Arc<Registry>>,
    request: PermitRequest,
    health: BoxFuture<'_, HealthResponse>,
) -> Result<Result<Permit, Verdict>, ProposeError> {
    let PermitRequest { stop, id, holder, ttl } = request;
    // Read the permits before the reports. In the other order, a store could report, stop, and lose its permit in between.
    let before = Arc::clone(&registry.borrow());
    if let Some(other) = before.permit(stop.store).filter(|other| other.holder != holder) {
        return refused(format!("{} holds the permit for this store", escape_unprintable(&other.holder)));
    }
    let health = health.await;
    let verdict = check_stop(&before, &health, stop);
    if verdict.unavailable.count > 0 {
        return Ok(Err(verdict));
    }
    // A store that has just started may not have announced its start counter yet.
    let reported = health.reports.iter().find(|report| report.store == stop.store).map(|report| report.start);
    let start = reported.max(before.stores.get(&stop.store).map(|record| record.start)).unwrap_or(0);
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    let permit = Permit { id, holder, ttl_ms, granted_ms: now_ms(), start };
    let reply = change_control(node, &ControlCommand::grant(stop.store, permit.clone(), &before)).await?;
    if !reply.is_done() {
        return refused(reply.error);
    }
    // Replicas may have begun to move before the permit held them in place.
    let after = Arc::clone(&registry.borrow());
    let verdict = check_stop(&after, &health, stop);
    if verdict.unavailable.count > 0 {
        release_permit(node, &permit).await?;
        return Ok(Err(verdict));
    }
    tracing::info!(store = %pontoon_node::StoreId(stop.store), holder = ?permit.holder, ?ttl, "granted a maintenance permit");
    Ok(Ok(permit))
}

/// Ends a permit, unless it has ended or was renewed.
///
/// # Errors
/// The registry cannot be changed.
pub async fn release_permit(node: &Node, permit: &Permit) -> Result<(), ProposeError> {
    change_control(node, &ControlCommand::release(permit)).await.map(drop)
}

/// Releases each permit once this store has known it for its lifetime.
///
/// The store measures that with its monotonic clock, and learns of a permit only after its grant, so no permit ends early.
/// Every store does so and not only the registry's leader, because a leader of release 0.2.0 knows no permits.
pub(crate) async fn expire_permits(node: Node, mut registry: watch::Receiver<Arc<Registry>>) {
    let mut known_since = BTreeMap::new();
    loop {
        let known = Arc::clone(&registry.borrow_and_update());
        known_since.retain(|id, _| known.permits().any(|(_, permit)| permit.id == *id));
        let is_expired = |permit: &&Permit| {
            let since = known_since.entry(permit.id).or_insert_with(Instant::now);
            since.elapsed() >= Duration::from_millis(permit.ttl_ms)
        };
        let expired: Vec<_> = known.permits().map(|(_, permit)| permit).filter(is_expired).collect();
        for permit in expired {
            if let Err(error) = release_permit(&node, permit).await {
                tracing::debug!(%error, "cannot end an expired maintenance permit yet");
            }
        }
        if !known_since.is_empty() {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
        } else if in_order(registry.changed()).await.is_err() {
            return;
        }
    }
}
