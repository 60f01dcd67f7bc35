//! Gives a new resource its keyspace: an empty one, an existing one, a clone, a restore or an import.
//!
//! No credentials are issued before the keyspace is complete. So a keyspace that has data and no unfinished restore was filled by
//! an earlier run, even if the controller was killed before it could record that.

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use serde_json::Value;

use crate::cluster::{Described, TLS_FILES};
use crate::failure::{Failure, Reason, Result};
use crate::jobs::{Invocation, State};
use crate::pass::Pass;
use crate::resource::{Backup, Etcd, KEYSPACE_NAME, Reference, Source};
use crate::{naming, tenancy, units};

pub enum Progress {
    /// The main keyspace, then the shards.
    Complete(Vec<Described>),
    /// The reason and message of the `Ready` condition.
    Pending(&'static str, &'static str),
}

const COPYING: Progress = Progress::Pending("Copying", "the keyspace is being filled from its source");

fn not_found(message: String) -> Failure {
    Failure::new(Reason::SourceNotFound, message)
}

/// Takes the next step towards a complete keyspace.
pub async fn provision(pass: &mut Pass<'_>) -> Result<Progress> {
    if pass.resource.adopts() {
        return adopt(pass).await.map(Progress::Complete);
    }
    refuse_to_abandon(pass).await?;
    let Some(source) = pass.resource.spec.source.clone() else {
        let mut keyspaces = Vec::new();
        for name in pass.resource.keyspace_names() {
            tenancy::authorize(pass, &name).await?;
            keyspaces.push(ensure_exists(pass, &name).await?);
        }
        return Ok(Progress::Complete(keyspaces));
    };
    let (jobs, uid) = (&pass.shared.jobs, pass.resource.uid());
    match jobs.poll(uid).await {
        State::Running => return steer(pass, &source).await,
        State::Ended(Ok(output)) => {
            let is_missing = serde_json::from_str::<Value>(&output).is_ok_and(|done| done["keyspaces"] == 0);
            if is_missing {
                return Err(not_found("the backup has nothing of the keyspace at that point".into()));
            }
            return complete(existing(pass, &pass.keyspace).await?);
        }
        State::Ended(Err(error)) => {
            // The clone, restore or import failed. Delete its keyspace even if that looks complete, because
            // the command may have copied all data and then failed to verify it.
            if let Some(filled) = filled(pass).await? {
                pass.cluster.delete(&filled.keyspace, Some(0)).await?;
            }
            return Err(Failure::new(Reason::SourceFailed, error));
        }
        State::Absent => {}
    }
    if let Some(filled) = filled(pass).await? {
        return complete(filled);
    }
    let invocation = invocation(pass, &source).await?;
    // Create the keyspace as private before the clone, restore or import fills it. It then stays private even
    // if its source is public.
    ensure_exists(pass, &pass.keyspace).await?;
    if !jobs.start(uid, pass.resource.namespace(), &pass.shared.config.pontoon, invocation)? {
        return Ok(Progress::Pending("Queued", "too many clones, restores and imports are running"));
    }
    tracing::info!(keyspace = pass.keyspace, "filling the keyspace from its source");
    Ok(COPYING)
}

/// Fails if an earlier resource of this name has vanished without its finalizer having run, as in a restore of the Kubernetes
/// cluster that lacks the annotation. Its keyspace still has unrevoked certificates, and its clients must not get an empty one.
async fn refuse_to_abandon(pass: &Pass<'_>) -> Result<()> {
    if pass.resource.recorded_keyspace_name().is_some()
        || pass.cluster.describe(&pass.keyspace).await?.is_some()
    {
        return Ok(());
    }
    let mut earlier = Vec::new();
    for name in pass.cluster.keyspace_names().await? {
        if naming::differ_at_most_in_uids(&name, &pass.keyspace)
            && pass
                .cluster
                .describe(&name)
                .await?
                .is_some_and(|it| it.certificates.iter().any(|it| !it.revoked))
        {
            earlier.push(name);
        }
    }
    if !earlier.is_empty() {
        let others = pass.neighbours().await?;
        earlier.retain(|name| {
            others.iter().all(|other| other.status.keyspace_id.is_none() || other.keyspace_name() != *name)
        });
    }
    let Some(first) = earlier.first() else { return Ok(()) };
    let message = format!(
        "an earlier resource of this name left the keyspace {} in use; for a new keyspace, add the annotation {KEYSPACE_NAME}={}; \
         to adopt the old one, add {KEYSPACE_NAME}={first}",
        earlier.join(" and "),
        pass.keyspace
    );
    Err(Failure::new(Reason::EarlierKeyspace, message))
}

fn complete(described: Described) -> Result<Progress> {
    Ok(Progress::Complete(vec![described]))
}

async fn existing(pass: &Pass<'_>, keyspace: &str) -> Result<Described> {
    let described = pass.cluster.describe(keyspace).await?;
    described.ok_or_else(|| Failure::new(Reason::KeyspaceMissing, format!("there is no keyspace {keyspace}")))
}

async fn ensure_exists(pass: &Pass<'_>, keyspace: &str) -> Result<Described> {
    if let Some(described) = pass.cluster.describe(keyspace).await? {
        return Ok(described);
    }
    pass.cluster.create(keyspace, pass.resource.spec.definition.replicas).await?;
    tracing::info!(keyspace, "created the keyspace");
    existing(pass, keyspace).await
}

/// Returns the keyspace if it has data and no unfinished restore.
async fn filled(pass: &Pass<'_>) -> Result<Option<Described>> {
    let Some(described) = pass.cluster.describe(&pass.keyspace).await? else { return Ok(None) };
    let progress = pass.cluster.progress(&pass.keyspace).await?;
    let is_filled = progress.id == described.keyspace.id && progress.restore.is_none() && !progress.empty;
    Ok(is_filled.then_some(described))
}

/// Applies changes of the resource's spec, such as a requested cut-over, to a running import.
async fn steer(pass: &Pass<'_>, source: &Source) -> Result<Progress> {
    let Source::Etcd(etcd) = source else { return Ok(COPYING) };
    let (jobs, uid) = (&pass.shared.jobs, pass.resource.uid());
    if !jobs.runs(uid, &invocation(pass, source).await?) {
        // The spec has changed, so stop the import. The next reconciliation resumes it with the new flags.
        jobs.stop(uid).await;
        return Ok(COPYING);
    }
    // Ignore errors: the keyspace is briefly missing while a restarted import deletes and recreates it.
    let restore = pass.cluster.progress(&pass.keyspace).await.ok().and_then(|progress| progress.restore);
    if etcd.cut_over {
        jobs.press_enter(uid);
        Ok(Progress::Pending(
            "CuttingOver",
            "the keyspace opens when it has caught up and the etcd gets no more writes",
        ))
    } else if restore.is_some_and(|restore| restore.follows) {
        Ok(Progress::Pending(
            "Following",
            "the keyspace follows the etcd; stop the etcd's clients, then set spec.source.etcd.cutOver",
        ))
    } else {
        Ok(COPYING)
    }
}

/// Claims an existing keyspace and its shards, unless another resource has one of them.
async fn adopt(pass: &mut Pass<'_>) -> Result<Vec<Described>> {
    let names = pass.resource.keyspace_names();
    for name in &names {
        tenancy::authorize(pass, name).await?;
    }
    let _exclusive = pass.shared.adoption.lock().await;
    let main = existing(pass, &pass.keyspace).await.map_err(|mut failure| {
        if failure.reason == Reason::KeyspaceMissing && pass.resource.recorded_keyspace_name().is_some() {
            failure.message +=
                &format!("; restore it, or remove the annotation {KEYSPACE_NAME} to get a new keyspace");
        }
        failure
    })?;
    for other in pass.neighbours().await? {
        if (!other.adopts() || other.status.keyspace_id.is_some())
            && let Some(held) = other.keyspace_names().iter().find(|held| names.contains(held))
        {
            return Err(Failure::new(
                Reason::InUse,
                format!("the resource {} has the keyspace {held}", other.name()),
            ));
        }
    }
    // The check above covers only resources in this namespace. If a resource in another namespace has claimed
    // a keyspace, that resource owns the keyspace's Service, and reading the Service fails here.
    for name in &names {
        pass.service(name).get().await?;
    }
    let mut keyspaces = vec![main];
    keyspaces.extend(adoptable_shards(pass, &names[1..]).await?);
    pass.bind(&keyspaces);
    if let Err(failure) = pass.save_status().await {
        // Clear the unsaved keyspace id. Otherwise a later status update would save it, and so claim the
        // keyspace without holding the adoption lock.
        pass.resource.status.keyspace_id = None;
        pass.resource.status.shards.clear();
        return Err(failure);
    }
    Ok(keyspaces)
}

/// Describes the shards of a keyspace that is being adopted. Fails unless they are exactly `wanted`: kube-apiserver would no
/// longer see the objects in an omitted shard, nor those in the main keyspace that belong to a new shard.
async fn adoptable_shards(pass: &Pass<'_>, wanted: &[String]) -> Result<Vec<Described>> {
    let (main, all) = (&pass.keyspace, pass.cluster.keyspace_names().await?);
    if let Some(omitted) = all.iter().find(|name| naming::is_shard_of(name, main) && !wanted.contains(name)) {
        let message = format!(
            "spec.shards omits the shard {omitted}; create the resource again with that shard, or have an administrator delete \
             the shard's keyspace"
        );
        return Err(Failure::new(Reason::ShardsDiffer, message));
    }
    let mut shards = Vec::new();
    for name in wanted {
        shards.push(pass.cluster.describe(name).await?.ok_or_else(|| {
            let message = format!(
                "the keyspace {main} has no shard {name}; create the resource again without that shard, or have an \
                 administrator restore the shard's keyspace"
            );
            Failure::new(Reason::ShardsDiffer, message)
        })?);
    }
    Ok(shards)
}

/// Returns the name of the keyspace that `reference` points to, if this namespace may read it. If `reference`
/// names a `Keyspace` resource, also returns the keyspace's id.
async fn resolve(pass: &Pass<'_>, reference: &Reference) -> Result<(String, Option<String>)> {
    let (keyspace, id) = match &reference.name {
        Some(name) => {
            let other = pass.api.get_opt(name).await?.filter(|other| other.status.keyspace_id.is_some());
            let other = other.ok_or_else(|| {
                not_found(format!(
                    "this namespace has no provisioned Keyspace {name}; for a deleted one, give its keyspaceName instead"
                ))
            })?;
            if !other.spec.shards.is_empty() {
                return Err(Failure::invalid(format!(
                    "the Keyspace {name} has shards, which a copy would lack; to copy only its main keyspace, give \
                     keyspaceName: {} instead of name",
                    other.keyspace_name()
                )));
            }
            (other.keyspace_name(), other.status.keyspace_id)
        }
        None => (reference.keyspace_name.clone().unwrap_or_default(), None),
    };
    tenancy::authorize(pass, &keyspace).await?;
    Ok((keyspace, id))
}

/// Builds the `pontoon` command that fills the keyspace from `source`. Values from the resource's spec are
/// always passed as `--flag=value`, so that a tenant cannot inject a flag.
async fn invocation(pass: &Pass<'_>, source: &Source) -> Result<Invocation> {
    let mut invocation = match source {
        Source::Clone(reference) => clone(pass, reference).await?,
        Source::Backup(backup) => restore(pass, backup).await?,
        Source::Etcd(etcd) => import(pass, etcd).await?,
        Source::Existing(_) => unreachable!("an adoption runs no command"),
    };
    let connection = &pass.shared.config.connection;
    let (host, port) = &connection.endpoint;
    invocation.args.extend([
        format!("--endpoints={host}:{port}"),
        "--output=json".into(),
        "--timeout=15s".into(),
    ]);
    for (flag, file) in ["cacert", "cert", "key"].into_iter().zip(TLS_FILES) {
        invocation
            .args
            .push(format!("--{flag}={}", std::path::absolute(connection.tls_dir.join(file))?.display()));
    }
    Ok(invocation)
}

async fn clone(pass: &Pass<'_>, reference: &Reference) -> Result<Invocation> {
    let (original, id) = resolve(pass, reference).await?;
    let described = pass.cluster.describe(&original).await?;
    if described.is_none_or(|described| id.is_some_and(|id| id != described.id())) {
        return Err(not_found(format!("the keyspace {original} was deleted or replaced")));
    }
    let args = ["keyspace", "clone", &original, &pass.keyspace, "--closed", "--without-shards"];
    let args = args.map(str::to_owned).into();
    Ok(Invocation { args, ..Invocation::default() })
}

/// Builds the restore command. It always reads the cluster's own backup. A tenant must not supply another,
/// because a backup holds keyspace aliases and certificate revocations, which affect other tenants.
async fn restore(pass: &Pass<'_>, backup: &Backup) -> Result<Invocation> {
    let config = &pass.shared.config;
    let (original, _) = resolve(pass, &backup.of).await?;
    let url = config.backup_url.clone();
    let url = url.ok_or_else(|| not_found("the cluster has no backup; set the chart's backup.url".into()))?;
    let mut args =
        vec!["restore".into(), url, format!("--keyspace={original}"), format!("--as={}", pass.keyspace)];
    args.push("--without-shards".into());
    if let Some(text) = &backup.time {
        let time: Timestamp =
            text.parse().map_err(|error| Failure::invalid(format!("source.backup.time: {error}")))?;
        args.push(format!("--at={time}"));
    }
    args.extend(backup.revision.map(|revision| format!("--at={revision}")));
    args.extend(backup.history.as_ref().map(|history| format!("--history={history}")));
    if let Some(key) = &config.encryption_key {
        args.push(format!("--encryption-key={}", std::path::absolute(key)?.display()));
    }
    Ok(Invocation { args, ..Invocation::default() })
}

async fn import(pass: &Pass<'_>, etcd: &Etcd) -> Result<Invocation> {
    let namespace = pass.resource.namespace();
    let is_trusted = pass.shared.config.import_without_certificate.iter().any(|it| it == namespace);
    if namespace == pass.shared.config.store_namespace && !is_trusted {
        return Err(Failure::new(
            Reason::Forbidden,
            "an import in the stores' namespace could use the admin's Secret to copy any keyspace; use another namespace, or have \
             an administrator add this one to the chart's operator.importWithoutCertificate",
        ));
    }
    let mut data = Default::default();
    if let Some(name) = &etcd.secret_name {
        let secret = Api::<Secret>::namespaced(pass.shared.kube.clone(), namespace).get_opt(name).await?;
        data = secret
            .ok_or_else(|| not_found(format!("this namespace has no Secret {name}")))?
            .data
            .unwrap_or_default();
    }
    // Require a client certificate for the source etcd. The import connects from the controller's pod, so a
    // tenant could otherwise copy any etcd that only a NetworkPolicy protects.
    let has_certificate = TLS_FILES.iter().all(|file| data.contains_key(*file))
        && etcd.endpoints.iter().all(|url| url.starts_with("https://"));
    if !has_certificate && !is_trusted {
        return Err(Failure::new(
            Reason::Forbidden,
            "an import needs https endpoints and a Secret with ca.crt, tls.crt and tls.key, unless an administrator adds the \
             namespace to the chart's operator.importWithoutCertificate",
        ));
    }
    // `--watch-for=0s` skips watching the source etcd for writes after the cut-over. Clients get their
    // credentials only when the import has ended, so watching would prolong their outage.
    let args = ["keyspace", "import", &pass.keyspace, "--closed", "--watch-for=0s"].map(str::to_owned).into();
    let mut invocation = Invocation { args, ..Invocation::default() };
    let args = &mut invocation.args;
    args.push(format!("--from={}", etcd.endpoints.join(",")));
    args.extend(etcd.prefix.as_ref().map(|prefix| format!("--prefix={prefix}")));
    args.extend(etcd.without_users.then(|| "--without-users".into()));
    args.extend((etcd.fence == Some(false)).then(|| "--no-fence".into()));
    // `cutOver: true` is the consent to a cut-over without a fence.
    args.push("--yes".into());
    if let Some(text) = &etcd.quiet_for {
        args.push(format!("--quiet-for={}s", units::duration("source.etcd.quietFor", text)?.as_secs()));
    }
    for (flag, file) in ["etcd-cacert", "etcd-cert", "etcd-key"].into_iter().zip(TLS_FILES) {
        if let Some(contents) = data.remove(file) {
            args.push(format!("--{flag}={file}"));
            invocation.files.push((file, contents.0));
        }
    }
    match ["username", "password"].map(|key| data.get(key).map(|value| String::from_utf8_lossy(&value.0))) {
        [Some(user), Some(password)] => {
            invocation.env.push(("PONTOON_ETCD_USER", format!("{user}:{password}")))
        }
        [None, None] => {}
        _ => return Err(Failure::invalid("the etcd's Secret needs both username and password, or neither")),
    }
    Ok(invocation)
}
