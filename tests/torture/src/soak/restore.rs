//! Restores a tenant under another name, and compares the copy with the tenant's history and definition.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::cli::items;
use super::context::{BACKUP_PREFIX, Context};
use super::credentials::admin;
use super::history::{FIRST_REVISION, Snapshot};
use super::recorder::{Check, lock, retry};
use super::session::Credentials;
use super::tenant::{Limits, PREFIX, Tenant};
use crate::client::CallError;
use crate::random::SplitMix64;

/// The prefix of the restored copies' names. Each copy has a new name, because it keeps its revisions only under an unused one.
const COPY: &str = "restored";
/// The number of copies so far.
static COPIES: AtomicU64 = AtomicU64::new(0);
/// A random restore point is among this many of the newest revisions, so that it is not pruned during the restore.
const RECENT_REVISIONS: usize = 100;

/// Takes a one-off backup of the cluster, verifies it, and restores one tenant from it.
pub(super) async fn from_one_off_backup(context: &Context, tenant: &Tenant) -> anyhow::Result<()> {
    let (acknowledged, limits) = (tenant.acknowledged(), current_limits(tenant));
    context.cli.run_until_success("backup one-off").await?;
    context.cli.run("backup verify one-off").await.context(Check::Restores)?;
    let revision = restore(context, tenant, "one-off", None, &limits).await.context(Check::Restores)?;
    if revision < acknowledged {
        let text = format!(
            "{}: a backup has revision {revision}, but {acknowledged} was acknowledged before it",
            tenant.name
        );
        context.recorder.violate(Check::Restores, text);
    }
    Ok(std::fs::remove_dir_all(context.dir.join("one-off"))?)
}

/// Restores a tenant from the continuous backup, at a random recent revision that `backup list` offers.
pub(super) async fn from_random_point(
    context: &Context,
    tenant: &Tenant,
    random: &mut SplitMix64,
) -> anyhow::Result<()> {
    let back = i64::try_from(random.below(RECENT_REVISIONS))?;
    let (first, last) = retry(async || newest_range(context, tenant).await).await.context(Check::Restores)?;
    // Accept any limits that the tenant has had, because the backup's copy of the keyspace's settings may lag
    // behind too.
    let limits = lock(&tenant.limits).clone();
    from_revision(context, tenant, (last - back).max(first), &limits).await
}

/// Waits until the continuous backup has `revision`, the tenant's last one, and restores it. The copy must
/// have the tenant's current limits.
pub(super) async fn from_last_point(context: &Context, tenant: &Tenant, revision: i64) -> anyhow::Result<()> {
    let caught_up = retry(async || {
        let (_, last) = newest_range(context, tenant).await?;
        ensure!(last >= revision, "the backup of {} ends at revision {last}, not {revision}", tenant.name);
        Ok(())
    });
    caught_up.await.context(Check::Restores)?;
    from_revision(context, tenant, revision, &current_limits(tenant)).await
}

/// Runs `backup verify` on the continuous backup. First waits until the backup has recorded the deletion of
/// the keyspace that the last restore test created. Until then the backup may list that keyspace without any
/// data, which `backup verify` reports as a problem.
pub(super) async fn verify_continuous_backup(context: &Context) -> anyhow::Result<()> {
    let url = context.bucket.url(BACKUP_PREFIX);
    let copy_is_gone = retry(async || {
        let list = context.cli.run(&format!("backup list {url}")).await?;
        let is_live_copy = |group: &Value| {
            group["name"].as_str().is_some_and(|name| name.starts_with(COPY)) && group["deleted"] != true
        };
        ensure!(!items(&list["groups"]).iter().any(is_live_copy), "the backup still lists a restored copy");
        Ok(())
    });
    copy_is_gone.await?;
    // The soak compacts during outages of the bucket, which leaves gaps in the restore points.
    let is_expected = |line: &str| {
        line.contains("compacted before their upload") || line.contains("the backup is not intact")
    };
    match context.cli.run(&format!("backup verify {url}")).await {
        Err(error) if !error.root_cause().to_string().lines().all(is_expected) => Err(error),
        _ => Ok(()),
    }
}

fn current_limits(tenant: &Tenant) -> Vec<Limits> {
    lock(&tenant.limits).last().copied().into_iter().collect()
}

/// The first and last revision of the tenant's newest unbroken range of restore points.
async fn newest_range(context: &Context, tenant: &Tenant) -> anyhow::Result<(i64, i64)> {
    let list = context.cli.run(&format!("backup list {}", context.bucket.url(BACKUP_PREFIX))).await?;
    let group = items(&list["groups"]).iter().find(|group| group["name"] == tenant.name);
    let range = group.and_then(|group| items(&group["ranges"]).last());
    let bounds = |range: &Value| {
        Some((range["first_revision"].as_i64()?.max(FIRST_REVISION + 1), range["last_revision"].as_i64()?))
    };
    range
        .and_then(bounds)
        .filter(|(first, last)| first <= last)
        .with_context(|| format!("the backup has no write of {}", tenant.name))
}

async fn from_revision(
    context: &Context,
    tenant: &Tenant,
    revision: i64,
    limits: &[Limits],
) -> anyhow::Result<()> {
    let source = context.bucket.url(BACKUP_PREFIX);
    let reached = restore(context, tenant, &source, Some(revision), limits).await.context(Check::Restores)?;
    if reached != revision {
        let text = format!("{}: a restore of revision {revision} reached {reached}", tenant.name);
        context.recorder.violate(Check::Restores, text);
    }
    Ok(())
}

/// Restores a copy of a tenant's keyspace from the backup `source`, checks the copy and deletes it. `at` is
/// the revision to restore, and the copy's limits must be one of `limits`. Returns the revision that `restore` reported.
async fn restore(
    context: &Context,
    tenant: &Tenant,
    source: &str,
    at: Option<i64>,
    limits: &[Limits],
) -> anyhow::Result<i64> {
    let (cli, name) = (&context.cli, &tenant.name);
    let source = at.map_or_else(|| source.to_owned(), |revision| format!("{source} --at {revision}"));
    let copy = &format!("{COPY}{}", COPIES.fetch_add(1, Ordering::Relaxed));
    let done = cli.run_until_success(&format!("restore {source} --keyspace {name} --as {copy}")).await?;
    let revision = if cli.restore_reports_revisions() { done["groups"][0]["revision"].as_i64() } else { at };
    let revision = revision.context("`restore` reported no revision")?;

    // Login tokens are specific to a keyspace, so log in to the copy again. That also shows that the user
    // `root` was restored.
    let root = Credentials { token: None, ..lock(&tenant.root).clone() };
    let has_users = root.user.is_some();
    let mut session = tenant.session_as(&root.shared(), copy);
    let state = retry(async || match tenant.list(&mut session, revision).await {
        Ok((_, state)) => Ok(Some(state)),
        // The restored revision can no longer be read, which is not a violation. Expiring leases advanced the
        // copy's revision, and a fault delayed this read until automatic compaction had passed the restored
        // one.
        Err(error) if error.text().contains("has been compacted") => Ok(None),
        Err(error) => Err(error.into()),
    });
    if let Some(state) = state.await.context("reading the copy")? {
        let source = format!("the copy from {source}");
        lock(&tenant.history).snapshots.push(Snapshot { check: Check::Restores, source, revision, state });
    }

    let description = cli.run_until_success(&format!("keyspace describe {copy}")).await?;
    if !limits.iter().any(|limits| limits.describes(&description)) {
        context
            .recorder
            .violate(Check::Restores, format!("{name} had {limits:?}, and its copy is {description}"));
    }
    // A keyspace that is restored under a new name has no owner, and its etcd authentication stays enabled.
    // It must therefore refuse both the original keyspace's owner and a client without an etcd login.
    let owner = Credentials { user: None, ..lock(&tenant.identity).clone() };
    let without_login = has_users.then(|| admin(context));
    for (caller, credentials) in
        [("its former owner", Some(owner)), ("a client without a login", without_login)]
    {
        let Some(credentials) = credentials else { continue };
        let mut session = tenant.session_as(&credentials.shared(), copy);
        let is_refused = retry(async || match session.get(PREFIX).await {
            Ok(_) => Ok(false),
            Err(CallError::Refused(_)) => Ok(true),
            Err(error) => bail!(error),
        });
        match is_refused.await? {
            true => context.recorder.count(Check::Isolation),
            false => {
                context.recorder.violate(Check::Isolation, format!("{caller} can read the copy of {name}"));
            }
        }
    }
    cli.delete(copy, "0s").await?;
    Ok(revision)
}
