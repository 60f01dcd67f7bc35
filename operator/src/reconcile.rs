//! One reconciliation (*pass*) of one `Keyspace` resource. Each step checks the current state first, so the
//! controller may be killed between any two steps.

use std::cmp::Reverse;
use std::time::Duration;

use pontoon_client::proto::v1::{GroupDiagnosis, HealthResponse};
use serde_json::json;

use crate::cluster::Described;
use crate::failure::{Failure, Reason, Result};
use crate::objects::Owned;
use crate::pass::{CLIENT_PORT, Pass, Shared};
use crate::resource::{ACCEPT_ID, DeletionPolicy, Layout};
use crate::source::{self, Progress};
use crate::{credentials, health, layout, settings, tenancy, units};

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
        Err(failure) if failure.reason == Reason::Stale => return result.map(Some),
        Err(failure) => {
            pass.resource.set_condition("Ready", false, &failure.reason.to_string(), &failure.message)
        }
        Ok(_) => {}
    }
    pass.resource.status.observed_generation = pass.resource.metadata.generation;
    let saved = pass.save_status().await;
    result.and_then(|next| saved.map(|()| Some(next)))
}

async fn apply(pass: &mut Pass<'_>) -> Result<Duration> {
    pass.set_finalizer(true).await?;
    let keyspaces = if pass.resource.status.keyspace_id.is_some() {
        bound(pass).await?
    } else {
        match source::provision(pass).await? {
            Progress::Complete(keyspaces) => keyspaces,
            Progress::Pending(reason, message) => {
                pass.resource.status.keyspace_name = Some(pass.keyspace.clone());
                pass.resource.set_condition("Ready", false, reason, message);
                return Ok(POLL);
            }
        }
    };
    pass.bind(&keyspaces);
    pass.resource.status.provisioned_time.get_or_insert(units::time(units::now()));

    pass.annotate().await?;
    let changed = configure(pass, &keyspaces).await?;
    let config = &pass.shared.config;
    let selector = config.selector().map_err(Failure::internal)?;
    let service =
        json!({ "spec": { "selector": selector, "ports": [{ "name": "client", "port": CLIENT_PORT }] } });
    for described in &keyspaces {
        pass.service(&described.keyspace.name).apply(service.clone()).await?;
    }
    let next_event = credentials::reconcile(pass, &keyspaces).await?;
    if pass.resource.spec.credentials.layout == Layout::Kamaji {
        publish_data_store(pass).await?;
    }
    let is_settled = report(pass, &keyspaces).await && !changed;
    let until_event = Duration::from_secs(next_event.saturating_sub(units::now()).max(1) as u64);
    Ok(until_event.min(config.resync).min(if is_settled { Duration::MAX } else { POLL * 5 }))
}

/// Describes the keyspaces that the resource's status records: the main keyspace, then the shards. Fails if one is missing:
/// recreating it would show its clients an empty database.
async fn bound(pass: &Pass<'_>) -> Result<Vec<Described>> {
    let mut keyspaces = Vec::new();
    for keyspace in pass.resource.keyspace_names() {
        tenancy::authorize(pass, &keyspace).await?;
        keyspaces.push(pass.cluster.describe(&keyspace).await?.ok_or_else(|| {
            let message =
                format!("the keyspace {keyspace} was deleted; `pontoon keyspace undelete` may bring it back");
            Failure::new(Reason::KeyspaceMissing, message)
        })?);
    }
    let accepted = pass.resource.metadata.annotations.as_ref().and_then(|all| all.get(ACCEPT_ID));
    let is_accepted = |id: &String| accepted.is_some_and(|ids| ids.split(',').any(|it| it.trim() == id));
    let (names, ids): (Vec<_>, Vec<_>) = keyspaces
        .iter()
        .map(|described| (described.keyspace.name.as_str(), described.id()))
        .filter(|(name, id)| pass.resource.bound_id(name) != Some(id))
        .unzip();
    if !ids.iter().all(is_accepted) {
        let message = format!(
            "another keyspace now has the name {}; to use it, add the annotation {ACCEPT_ID}={}",
            names.join(", and another the name "),
            ids.join(",")
        );
        return Err(Failure::new(Reason::KeyspaceReplaced, message));
    }
    Ok(keyspaces)
}

/// Returns a condition's message about one keyspace. It names the keyspace if that is a shard.
fn about(pass: &Pass<'_>, keyspace: &str, message: &str) -> String {
    if keyspace == pass.keyspace { message.to_owned() } else { format!("shard {keyspace}: {message}") }
}

/// Applies the settings to each keyspace, and returns whether any changed. A rejected setting does not stop the pass, so
/// renewals go on.
async fn configure(pass: &mut Pass<'_>, keyspaces: &[Described]) -> Result<bool> {
    let (mut changed, mut rejected) = (false, Vec::new());
    let spec = &pass.resource.spec;
    let default_retention = (spec.credentials.layout == Layout::Kamaji).then_some(settings::KAMAJI_RETENTION);
    let for_shard = spec.definition.for_shard();
    for described in keyspaces {
        let name = &described.keyspace.name;
        let definition = if *name == pass.keyspace { &spec.definition } else { &for_shard };
        for update in definition.updates(pass.resource.namespace(), default_retention, described) {
            match async { pass.cluster.update(name, update?).await }.await {
                Ok(()) => changed = true,
                Err(failure) if matches!(failure.reason, Reason::Refused | Reason::InvalidSpec) => {
                    rejected.push(about(pass, name, &failure.message))
                }
                Err(failure) => return Err(failure),
            }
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
    data_store.apply(layout::data_store(&pass.resource, &pass.address(&pass.keyspace))).await.map_err(
        |mut failure| {
            if failure.reason == Reason::KubernetesError {
                failure.message = format!(
                    "cannot write the DataStore; it needs Kamaji's CRDs and the chart's operator.kamaji: {}",
                    failure.message
                );
            }
            failure
        },
    )?;
    pass.resource.status.data_store = Some(name);
    Ok(())
}

/// The observed state of one keyspace.
struct Observed {
    replicas_missing: u32,
    /// The message that counts the live replicas.
    replicas: String,
    has_quorum: bool,
    diagnosis: Option<GroupDiagnosis>,
    /// `false` while replicas are being added or removed, or the keyspace is down.
    is_settled: bool,
}

/// Updates the statistics of one keyspace in the status, and returns its state.
async fn observe(pass: &mut Pass<'_>, described: &Described, health: Option<&HealthResponse>) -> Observed {
    let (keyspace, name) = (&described.keyspace, &described.keyspace.name);
    let (wanted, placed) = (keyspace.replicas_wanted, keyspace.replicas.len() as u32);
    let live = keyspace.replicas_live.unwrap_or(placed);
    let statistics = pass.cluster.statistics(keyspace, health.map_or(&[], |health| &health.stores)).await;
    let size_bytes = statistics.as_ref().and_then(|it| Some(it.size.as_ref()?.logical_bytes));
    let status = &mut pass.resource.status;
    if let Some(shard) = status.shards.iter_mut().find(|shard| shard.keyspace_name == *name) {
        shard.size_bytes = size_bytes.or(shard.size_bytes);
    } else {
        (status.replicas, status.live_replicas) = (Some(wanted), Some(live));
        if let Some(statistics) = statistics {
            (status.size_bytes, status.keys, status.revision) =
                (size_bytes, statistics.keys, Some(statistics.revision));
        }
    }
    let mut diagnosis = pass.cluster.diagnosis(name).await;
    if let Some(diagnosis) = &mut diagnosis {
        diagnosis.what = about(pass, name, &diagnosis.what);
    }
    Observed {
        replicas_missing: wanted.saturating_sub(live),
        replicas: about(pass, name, &format!("{live} of {wanted} replicas are live")),
        has_quorum: live > placed.min(wanted) / 2,
        is_settled: placed == wanted && diagnosis.as_ref().is_none_or(|diagnosis| diagnosis.state != "down"),
        diagnosis,
    }
}

/// Updates the statistics and the conditions, and returns whether all keyspaces are settled. Each condition describes the
/// keyspace in the worst state, and the main keyspace if no shard is worse.
async fn report(pass: &mut Pass<'_>, keyspaces: &[Described]) -> bool {
    let health = pass.cluster.health().await;
    let mut all = Vec::new();
    for described in keyspaces {
        all.push(observe(pass, described, health.as_deref()).await);
    }
    let resource = &mut pass.resource;
    let time = health.as_ref().and_then(|it| it.restorable_ms).map(|ms| units::time((ms / 1000) as i64));
    if all.iter().all(|it| it.has_quorum) && time > resource.status.provisioned_time {
        resource.status.last_restorable_time = time;
    }
    if let Some(worst) = all.iter().min_by_key(|it| Reverse(it.replicas_missing)) {
        let is_replicated = worst.replicas_missing == 0;
        let reason = if is_replicated { "Replicated" } else { "UnderReplicated" };
        resource.set_condition("Replicated", is_replicated, reason, &worst.replicas);
    }
    if let Some(worst) =
        all.iter().min_by_key(|it| Reverse(health::severity(it.diagnosis.as_ref(), it.has_quorum)))
    {
        health::report(resource, worst.diagnosis.as_ref(), (!worst.has_quorum).then_some(&worst.replicas));
    }
    all.iter().all(|it| it.is_settled)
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
                    Reason::InUse,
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
    let (names, mut keyspaces) = (pass.resource.keyspace_names(), Vec::new());
    for name in &names {
        if tenancy::may_use(pass, name).await? {
            keyspaces.extend(pass.cluster.describe(name).await?);
        }
    }
    let status = &pass.resource.status;
    // A keyspace that was created but never published in the status holds no tenant data, so it is
    // deleted regardless of the deletion policy.
    let is_unfinished = status.keyspace_id.is_none() && !pass.resource.adopts();
    let keys: Vec<_> = status.certificates.iter().map(|record| record.key_sha256.clone()).collect();
    credentials::revoke(pass, &keyspaces, &keys).await?;
    for described in &keyspaces {
        let keyspace = &described.keyspace.name;
        let is_bound = pass.resource.bound_id(keyspace) == Some(&described.id());
        if is_unfinished || is_bound && pass.resource.spec.deletion_policy == DeletionPolicy::Delete {
            pass.cluster.delete(&described.keyspace, None).await?;
            tracing::info!(keyspace, "deleted the keyspace");
        } else {
            tracing::info!(keyspace, "retained the keyspace");
        }
    }
    for name in layout::secret_names(&pass.resource) {
        Owned::secret(kube, &pass.resource, &name).delete().await?;
    }
    for name in &names {
        pass.service(name).delete().await?;
    }
    pass.set_finalizer(false).await
}
