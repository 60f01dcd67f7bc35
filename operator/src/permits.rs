//! Asks the cluster whether a store's pod may stop. The rollout and the eviction webhook both do so.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use crate::cluster::Connector;

/// The holder of the permits. The rollout and the webhook share it, because the rollout's evictions pass the webhook.
const HOLDER: &str = "kubernetes";
/// A permit must outlast the pod's termination. It delays other maintenance if the eviction fails after all.
const TTL: Duration = Duration::from_secs(120);

/// Returns whether the pod's store is down because it cannot be scheduled, has no image or has exited. Replacing such a pod costs
/// no quorum, and may be the repair.
pub fn is_down(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut states = status.container_statuses.iter().flatten().filter_map(|it| it.state.as_ref()).peekable();
    let has_stopped = states.peek().is_some() && states.all(|state| state.running.is_none());
    pod.metadata.deletion_timestamp.is_none() && (has_stopped || status.phase.as_deref() == Some("Pending"))
}

/// Acquires the permit to stop a pod, or only checks for it in a dry run. Returns the cause if the pod may not stop.
pub async fn refusal(connector: &Connector, pod: &Pod, is_dry_run: bool) -> anyhow::Result<Option<String>> {
    if is_down(pod) || pod.metadata.deletion_timestamp.is_some() {
        return Ok(None);
    }
    let (cluster, name) = (connector.get()?, pod.name_any());
    // Check first, because each request for a permit is recorded in the audit log, and the callers retry.
    let mut reasons = cluster.check_stop(&name).await?;
    if reasons.is_none() && !is_dry_run {
        reasons = cluster.acquire_permit(&name, HOLDER, TTL).await?;
    }
    Ok(reasons.map(|reasons| match reasons.is_empty() {
        true => format!("{name} may not stop yet: keyspaces lack replicas"),
        false => format!("{name} may not stop yet: {}", reasons.join("; ")),
    }))
}
