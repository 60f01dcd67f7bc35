//! One reconciliation (*pass*) of one `Keyspace` resource. Each step checks the current state first, so the
//! controller may be killed between any two steps.

use std::time::Duration;

use pontoon_client::proto::v1::HealthResponse;
use serde_json::json;

use crate::cluster::Described;
use crate::failure::{Failure, Result};
use crate::objects::Owned;
use crate::pass::{CLIENT_PORT, Pass, Shared};
use crate::resource::{ACCEPT_ID, DeletionPolicy, Layout};
use crate::source::{self, Progress};
use crate::{credentials, health, layout, settings, units};

/// The delay until the next reconciliation while a resource waits for an operation to finish.
const POLL: Duration = Duration::from_secs(2);
/// The maximum length of a `DataStore`'s name. Kamaji uses the name as a label value, which Kubernetes limits
/// to 63 bytes.
const DATA_STORE_NAME_BYTES_MAX: usize = 63;

/// Returns the time until the next pass, or `None` if the resource needs no more.
pub async fn reconcile(shared: &Shared, namespace: &str, name: &str) -> Result<Option<Duration>> {
    let Some(mut pass) = Pass::begin(shared, namespace, name).await? else { return Ok(None) };
    let result = if pass.resource.metadata.deletion_timestamp.is_none() {
        apply(&mut pass).await
    } else {
        match finalize(&mut pass).await {
            Ok(()) => return Ok(None),
            Err(failure) => Err(failure),
        }
    };
    match &result {
        Err(failure) if failure.reason == Failure::STALE => return result.map(Some),
        Err(failure) => pass.resource.set_condition("Ready", false, failure.reason, &failure.message),
        Ok(_) => {}
    }
    pass.resource.status.observed_generation = pass.resource.metadata.generation;
    let saved = pass.save_status().await;
    result.and_then(|next| saved.map(|()| Some(next)))
}

async fn apply(pass: &mut Pass<'_>) -> Result<Duration> {
    pass.set_finalizer(true).await?;
    let described = if pass.resource.status.keyspace_id.is_some() {
        bound(pass).await?
    } else {
        match source::provision(pass).await? {
            Progress::Complete(described) => *described,
            Progress::Pending(reason, message) => {
                pass.resource.status.keyspace_name = Some(pass.keyspace.clone());
                pass.resource.set_condition("Ready", false, reason, message);
                return Ok(POLL);
            }
        }
    };
    let (address, status) = (pass.address(), &mut pass.resource.status);
    status.keyspace_name = Some(pass.keyspace.clone());
    status.keyspace_id = Some(described.id());
    status.endpoint = Some(format!("https://{address}"));
    status.provisioned_time.get_or_insert(units::time(units::now()));

    pass.annotate().await?;
    let changed = configure(pass, &described).await?;
    let config = &pass.shared.config;
    let selector = config.selector().map_err(Failure::internal)?;
    let service =
        json!({ "spec": { "selector": selector, "ports": [{ "name": "client", "port": CLIENT_PORT }] } });
    Owned::service(&pass.shared.kube, &pass.resource, &config.store_namespace).apply(service).await?;
    let next_event = credentials::reconcile(pass, &described).await?;
    if pass.resource.spec.credentials.layout == Layout::Kamaji {
        publish_data_store(pass).await?;
    }
    let is_settled = report(pass, &described).await && !changed;
    let until_event = Duration::from_secs(next_event.saturating_sub(units::now()).max(1) as u64);
    Ok(until_event.min(config.resync).min(if is_settled { Duration::MAX } else { POLL * 5 }))
}

/// Describes the keyspace that the resource's status records. Fails if that keyspace is missing: recreating
/// it would show its clients an empty database.
async fn bound(pass: &Pass<'_>) -> Result<Described> {
    let keyspace = &pass.keyspace;
    pass.authorize(keyspace)?;
    let described = pass.cluster.describe(keyspace).await?.ok_or_else(|| {
        let message =
            format!("the keyspace {keyspace} was deleted; `pontoon keyspace undelete` may bring it back");
        Failure::new("KeyspaceMissing", message)
    })?;
    let accepted = pass.resource.metadata.annotations.as_ref().and_then(|all| all.get(ACCEPT_ID));
    let id = described.id();
    if ![pass.resource.status.keyspace_id.as_ref(), accepted].contains(&Some(&id)) {
        let message = format!(
            "another keyspace now has the name {keyspace}; to use it, add the annotation {ACCEPT_ID}={id}"
        );
        return Err(Failure::new("KeyspaceReplaced", message));
    }
    Ok(described)
}

/// Applies the settings, and returns whether any changed. A rejected setting does not stop the pass, so renewals go on.
async fn configure(pass: &mut Pass<'_>, described: &Described) -> Result<bool> {
    let (mut changed, mut rejected) = (false, Vec::new());
    let spec = &pass.resource.spec;
    let default_retention = (spec.credentials.layout == Layout::Kamaji).then_some(settings::KAMAJI_RETENTION);
    for update in spec.definition.updates(pass.resource.namespace(), default_retention, described) {
        match async { pass.cluster.update(&pass.keyspace, update?).await }.await {
            Ok(()) => changed = true,
            Err(failure) if ["Refused", "InvalidSpec"].contains(&failure.reason) => {
                rejected.push(failure.message)
            }
            Err(failure) => return Err(failure),
        }
    }
    let reason = if rejected.is_empty() { "Applied" } else { "Rejected" };
    pass.resource.set_condition("Configured", rejected.is_empty(), reason, &rejected.join("; "));
    Ok(changed)
}

/// Enables authentication in the keyspace, and creates its Kamaji `DataStore`. Kamaji separates the control planes of
/// one `DataStore` by etcd users, but does not enable authentication itself.
async fn publish_data_store(pass: &mut Pass<'_>) -> Result<()> {
    let name = layout::data_store_name(&pass.resource);
    if name.len() > DATA_STORE_NAME_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "the DataStore's name {name} exceeds 63 characters; use a shorter name"
        )));
    }
    if pass.resource.status.data_store.is_none() {
        pass.cluster.enable_authentication(&pass.keyspace).await?;
    }
    let data_store = Owned::data_store(&pass.shared.kube, &pass.resource, &name);
    data_store.apply(layout::data_store(&pass.resource, &pass.address())).await.map_err(|mut failure| {
        if failure.reason == "KubernetesError" {
            failure.message = format!(
                "cannot write the DataStore; it needs Kamaji's CRDs and the chart's operator.kamaji: {}",
                failure.message
            );
        }
        failure
    })?;
    pass.resource.status.data_store = Some(name);
    Ok(())
}

/// The time up to which the continuous backup has the changes of all stores, in seconds since 1970. Stores report one lag for
/// all groups that they lead, and a keyspace's leader may have changed, so the slowest store counts.
fn backed_up_until(health: &HealthResponse) -> Option<i64> {
    let of_stores = health.reports.iter().map(|report| {
        let backup = report.backups.first().filter(|backup| backup.trouble.is_empty())?;
        Some((report.clock_ms.saturating_sub(backup.behind_ms) / 1000) as i64)
    });
    // `None` sorts before every time, so the minimum is `None` if any store reports no backup time.
    of_stores.min().flatten()
}

/// Updates the statistics and the conditions. Returns `false` while replicas are being added or removed, or the keyspace is down.
async fn report(pass: &mut Pass<'_>, described: &Described) -> bool {
    let keyspace = &described.keyspace;
    let (wanted, placed) = (keyspace.replicas_wanted, keyspace.replicas.len() as u32);
    let live = keyspace.replicas_live.unwrap_or(placed);
    let is_available = live > placed.min(wanted) / 2;
    let status = &mut pass.resource.status;
    (status.replicas, status.live_replicas) = (Some(wanted), Some(live));
    if let Some(health) = pass.cluster.health().await {
        if let Some(statistics) = pass.cluster.statistics(keyspace, &health.stores).await {
            status.size_bytes = statistics.size.map(|size| size.logical_bytes);
            (status.keys, status.revision) = (statistics.keys, Some(statistics.revision));
        }
        let time = backed_up_until(&health).map(units::time);
        if is_available && time > status.provisioned_time {
            status.last_restorable_time = time;
        }
    }
    let message = format!("{live} of {wanted} replicas are live");
    let reason = if live >= wanted { "Replicated" } else { "UnderReplicated" };
    pass.resource.set_condition("Replicated", live >= wanted, reason, &message);
    let diagnosis = pass.cluster.diagnosis(&pass.keyspace).await;
    health::report(&mut pass.resource, diagnosis.as_ref(), (!is_available).then_some(&message));
    placed == wanted && diagnosis.is_none_or(|diagnosis| diagnosis.state != "down")
}

/// Removes what the resource owns, applies the deletion policy, and releases the finalizer.
async fn finalize(pass: &mut Pass<'_>) -> Result<()> {
    pass.shared.jobs.stop(pass.resource.uid()).await;
    if !pass.has_finalizer() {
        return Ok(());
    }
    let kube = &pass.shared.kube;
    if pass.resource.spec.credentials.layout == Layout::Kamaji {
        let name = layout::data_store_name(&pass.resource);
        match Owned::data_store(kube, &pass.resource, &name).delete().await {
            Ok(true) => {}
            Ok(false) => {
                return Err(Failure::new(
                    "InUse",
                    format!("waiting for Kamaji to release the DataStore {name}"),
                ));
            }
            // If the controller may not access `DataStore` objects, it cannot have created one, so there is
            // nothing to delete.
            Err(kube::Error::Api(status))
                if status.is_forbidden() && pass.resource.status.data_store.is_none() => {}
            Err(error) => return Err(error.into()),
        }
    }
    if pass.authorize(&pass.keyspace).is_ok()
        && let Some(described) = pass.cluster.describe(&pass.keyspace).await?
    {
        let status = &pass.resource.status;
        // A keyspace that was created but never published in the status holds no tenant data, so it is
        // deleted regardless of the deletion policy.
        let is_unfinished = status.keyspace_id.is_none() && !pass.resource.adopts();
        let is_bound = status.keyspace_id == Some(described.id());
        let keys: Vec<_> = status.certificates.iter().map(|record| record.key_sha256.clone()).collect();
        credentials::revoke(pass, &described, &keys).await?;
        if is_unfinished || is_bound && pass.resource.spec.deletion_policy == DeletionPolicy::Delete {
            pass.cluster.delete(&described.keyspace, None).await?;
            tracing::info!(keyspace = pass.keyspace, "deleted the keyspace");
        } else {
            tracing::info!(keyspace = pass.keyspace, "retained the keyspace");
        }
    }
    for name in layout::secret_names(&pass.resource) {
        Owned::secret(kube, &pass.resource, &name).delete().await?;
    }
    Owned::service(kube, &pass.resource, &pass.shared.config.store_namespace).delete().await?;
    pass.set_finalizer(false).await
}

#[cfg(test)]
mod tests {
    use pontoon_client::proto::v1::{FollowingBackup, StoreHealth};

    use super::*;

    #[test]
    fn the_slowest_store_bounds_the_restorable_time() {
        let store = |behind_ms, trouble: &str| StoreHealth {
            clock_ms: 100_000,
            backups: vec![FollowingBackup { behind_ms, trouble: trouble.into(), ..Default::default() }],
            ..Default::default()
        };
        let until = |reports| backed_up_until(&HealthResponse { reports, ..Default::default() });
        assert_eq!(until(vec![store(0, ""), store(30_000, "")]), Some(70));
        assert_eq!(until(vec![store(0, ""), store(0, "access denied")]), None);
        assert_eq!(until(vec![store(0, ""), StoreHealth::default()]), None);
    }
}
