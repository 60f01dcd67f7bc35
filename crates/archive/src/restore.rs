//! Restores a backup of any format into a cluster that has none of its groups.
//!
//! A restore may be killed at any point and run again, and it overwrites nothing. `existing.rs` decides whether an existing
//! keyspace counts as restored. A log does if it has the saved entries. Any other group of the same name is left
//! unchanged and reported.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_cluster::{UsageError, one_line};
use pontoon_kv::internal::Ownership;
use pontoon_kv::keyspace::DEFAULT_KEYSPACE;
use pontoon_node::DriverStep;
use pontoon_node::meta::AUDIT_NAME;
use pontoon_proto::v1::NewKeyspace;
use serde::Serialize;
use tokio::sync::Semaphore;

use crate::error::Error;
use crate::format::SAFE_BUMP;
use crate::format::catalogue::GroupKind;
use crate::loader::definition::Definer;
use crate::operators::OperatorCopy;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Data, Query, Selection, select};
use crate::session::Session;
use crate::snapshot::definition::{KeyspaceSpec, Overrides};
use crate::snapshot::{Scratch, Source};
use crate::{SavedGroup, Until, format_time, now_ms};
use access::RemovedAccess;
use keyspace::{Attempt, RestoredKeyspace, RevisionBump, create_empty, fingerprint, restore_from};
use other_owners::OtherOwners;

mod access;
mod existing;
pub(crate) mod keyspace;
pub(crate) mod log;
mod other_owners;
pub(crate) mod revocations;
pub(crate) mod shards;

/// The most groups that are restored concurrently. A group takes a dozen round trips, and each is slow while the waiting
/// clients of all other groups reconnect.
const CONCURRENT_GROUPS_MAX: usize = 32;
/// A backup gets one concurrent job for this many groups, so a small one is restored in order.
const GROUPS_PER_JOB: usize = 8;
/// Limits the backup data of concurrent groups, and so their temporary files. A larger group is restored alone.
const CONCURRENT_BYTES_MAX: u32 = 64 << 20;

/// Choices that all kinds of restore share. The default is the safe choice for each.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RestoreMode {
    /// Checks the backup and the cluster, reports what would be restored, and changes nothing.
    pub dry_run: bool,
    /// The change of each keyspace's revision. By default a keyspace that is restored under its saved name gets at least
    /// [`RevisionBump::SAFE`], because its clients may have seen later writes. A copy under another name keeps its revisions,
    /// unless an earlier keyspace has used that name. An explicit bump of 0 says that the data has all writes of that keyspace.
    pub bump: Option<RevisionBump>,
    /// Lets a copy under another name accept the original's client certificates and CAs. Revoking one then revokes it for both.
    pub with_credentials: bool,
    /// Restores a single keyspace of a backup without its shards.
    pub without_shards: bool,
}

impl RestoreMode {
    /// Returns the parameters of a load with this change of the revision.
    fn attempt(self, bump: RevisionBump) -> Attempt {
        let continues_history = self.bump.is_some_and(|it| it.bump_revision == 0 && !it.mark_compacted);
        Attempt { continues_history, ..Attempt::new(bump, None) }
    }

    /// Returns the keyspace to create from a saved definition, and the change of its revision. `replacing` is the default for a
    /// keyspace that may replace its original. `parent` is the keyspace with which a shard is restored.
    fn resolve(
        self,
        (name, parent): (&str, Option<&str>),
        saved: NewKeyspace,
        overrides: &Overrides,
        replacing: RevisionBump,
        session: &Session,
    ) -> (KeyspaceSpec, RevisionBump) {
        // The file of an earlier release does not name its keyspace, so it may be either.
        let (is_copy, may_replace) = (saved.name != name, saved.name == name || saved.name.is_empty());
        let certificates = saved.certificates.clone();
        let mut wanted = overrides.apply(name, Some(saved));
        if let Some(parent) = parent {
            wanted.set_parent(parent);
        }
        if self.with_credentials {
            wanted.definition.certificates = certificates;
        } else if is_copy && parent.is_none() && certificates.iter().any(|certificate| !certificate.revoked) {
            session.note(&format!(
                "keyspace {name} does not get the saved client certificates and CAs; issue its own with `pontoon keyspace \
                 credentials {name}`, or restore with --with-credentials"
            ));
        }
        let default = if may_replace { replacing } else { RevisionBump::default() };
        (wanted, self.bump.unwrap_or(default))
    }
}

/// The options of [`restore`]. The default restores the latest state of everything.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Restores only this log, or this keyspace and its shards, and no operators.
    pub keyspace: Option<String>,
    /// The new name of [`Self::keyspace`].
    pub rename: Option<String>,
    /// The point to restore to. It can be a revision only if [`Self::keyspace`] is set, because each keyspace
    /// has its own revisions.
    pub at: Until,
    /// The history (one cluster's continuous backup, or one one-off backup) to use, if the location has
    /// several.
    pub history: Option<String>,
    /// Skips the operators.
    pub without_operators: bool,
    /// Restores closed (private) keyspaces as open.
    pub open: bool,
    /// `NAME:PASSWORD`, for comparing an existing keyspace with the backup if it has authentication enabled.
    /// An admin needs none.
    pub user: Option<String>,
}

/// The result of [`restore`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The name of the history (backup directory) that was restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// The id of the cluster that was backed up.
    pub cluster_saved: String,
    /// The number of restored keyspaces.
    pub keyspaces: usize,
    /// The number of restored logs.
    pub logs: usize,
    /// The number of groups that were left as they were, because they have the saved data, or an interrupted run has restored
    /// them.
    pub kept: usize,
    /// Keyspaces and logs for which the backup has no data. They are not created.
    pub empty: Vec<String>,
    /// Keyspaces that are not created, because another cluster may serve them after a move.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moved: Vec<String>,
    /// The state to which each keyspace and log was restored.
    pub groups: Vec<Reached>,
    /// The keyspaces and logs that could not be restored.
    pub failed: Vec<FailedGroup>,
    /// Whether this was a dry run, which changes nothing.
    pub dry_run: bool,
}

/// A keyspace or a log that a restore has left out.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FailedGroup {
    /// Keyspace or log.
    pub kind: GroupKind,
    /// The group's name in the backup.
    pub name: String,
    /// The cause, and the fix.
    pub error: String,
}

impl RestoreReport {
    /// Describes the groups that could not be restored; `None` if there are none.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let line = |group: &FailedGroup| format!("{} {}: {}", group.kind.noun(), group.name, group.error);
        let lines: Vec<_> = self.failed.iter().map(line).collect();
        (!lines.is_empty()).then(|| format!("not everything is restored: {}", lines.join("; ")))
    }
}

/// The state to which a group was restored.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Reached {
    /// Keyspace or log.
    pub kind: GroupKind,
    /// The name of the keyspace or log in the restored cluster.
    pub name: String,
    /// The saved revision that was restored. For a log, the index of its last change.
    pub revision: i64,
    /// The raised revision at which the keyspace continues, if this run has raised it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bumped_revision: Option<i64>,
    /// Whether the group was left as it is, because it was restored already.
    pub kept: bool,
    /// Whether a kept keyspace may have writes that the backup lacks: an interrupted run has restored it, or it is `default`, and
    /// was blank in the backup of another cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_later_writes: bool,
    /// Whether the registry records the keyspace as the work of this restore.
    #[serde(skip)]
    is_recorded: bool,
    /// A time by which the restored revision was committed, in RFC 3339.
    pub time: String,
    /// Set if a restore to a time may have stopped too early because commit times are missing. The revisions
    /// after the restored one, up to this one, may also have been committed before that time.
    pub uncertain_until: Option<i64>,
    /// Whether the keyspace is closed (private).
    pub closed: bool,
}

impl Reached {
    fn new(group: &SavedGroup, name: &str, data: &Data, kept: bool) -> Self {
        let ((revision, time), uncertain_until) = (data.position(), data.uncertain_until());
        let (kind, name, closed) = (GroupKind::of(group), name.to_owned(), group.is_closed);
        Self {
            kind,
            name,
            revision,
            bumped_revision: None,
            kept,
            keeps_later_writes: false,
            is_recorded: false,
            time,
            uncertain_until,
            closed,
        }
    }
}

/// Returns an unused name under which to restore the backup's audit log, because the new cluster has an audit
/// log of its own.
pub(crate) fn audit_name<'a>(groups: impl Iterator<Item = &'a SavedGroup> + Clone) -> String {
    let names = (1..)
        .map(|n| if n == 1 { format!("{AUDIT_NAME}-before") } else { format!("{AUDIT_NAME}-before-{n}") });
    let is_free = |name: &String| groups.clone().all(|group| group.name != *name);
    names.take(groups.clone().count() + 1).find(is_free).unwrap_or_default()
}

/// Restores a backup into the cluster, in the default [`RestoreMode`]. After an interruption, the same call completes the
/// restore.
///
/// # Errors
/// As for [`restore_with`], or a group could not be restored.
pub async fn restore(
    session: &Session,
    from: &BackupLocation,
    options: &RestoreOptions,
) -> Result<RestoreReport, Error> {
    let report = restore_with(session, from, options, RestoreMode::default()).await?;
    report.failure().map_or(Ok(report), |failure| Err(Error::Failed(failure)))
}

/// Restores every group of a backup that can be restored. The others are in [`RestoreReport::failed`].
///
/// # Errors
/// The backup lacks the requested point, the cluster is unavailable, or the only requested keyspace cannot be restored.
pub async fn restore_with(
    session: &Session,
    from: &BackupLocation,
    options: &RestoreOptions,
    mode: RestoreMode,
) -> Result<RestoreReport, Error> {
    Ok(run(session, from, options, mode).await?)
}

/// Selects a restore point, and shows the warnings about it.
async fn select_for(session: &Session, from: &BackupLocation, query: Query<'_>) -> anyhow::Result<Selection> {
    let backup = select(&from.bucket(), Query { own: &session.lineages().await?, ..query }).await?;
    backup.warnings.iter().for_each(|warning| session.note(warning));
    let last_ms = backup.groups.iter().map(|(_, data)| data.at_ms()).max().unwrap_or(0);
    if !backup.is_one_off && backup.groups.iter().all(|(_, data)| data.ends_before(query.until)) {
        session.note(&format!(
            "warning: the last upload of this data is from {}; any writes between then and --at are missing",
            format_time(last_ms)
        ));
    }
    Ok(backup)
}

/// Returns the bump that passes every revision which the clients of a saved keyspace may have seen.
fn safe_bump(data: &Data) -> RevisionBump {
    RevisionBump::safe_after(now_ms().saturating_sub(data.at_ms())).passing(data.later_revisions())
}

/// Obeys the ownership state that the backup has for each keyspace, and names what the restore omits. A keyspace that another
/// cluster may serve after a move is restored only by name. Returns the names of those that it removes from `backup`.
///
/// # Errors
/// The caller does not accept the consequences.
async fn check_omissions(
    backup: &mut Selection,
    until: Until,
    (saved_name, name): (Option<&str>, Option<&str>),
    dry_run: bool,
    session: &Session,
) -> anyhow::Result<Vec<String>> {
    // A copy under another name has clients of its own.
    let OtherOwners { mut moved, mut taken_over } =
        if saved_name == name { OtherOwners::find(backup, until).await? } else { OtherOwners::default() };
    let mut risks = Vec::new();
    if name.is_some() {
        taken_over.append(&mut moved);
    }
    if !taken_over.is_empty() {
        risks.push(format!(
            "another cluster may serve {} after a promotion or a move; the backup lacks that cluster's writes, and this restore \
             does not fence it",
            taken_over.join(", ")
        ));
    }
    if !moved.is_empty() {
        backup.groups.retain(|(group, _)| !moved.contains(&group.name));
        risks.push(format!(
            "leaving out {}, which another cluster may serve because of a move; if none does, restore each with --keyspace NAME",
            moved.join(", ")
        ));
    }
    for (group, why) in &backup.failed {
        risks.push(format!("leaving out {}: {why}", group.name));
    }
    if !backup.empty.is_empty() {
        risks.push(format!(
            "leaving out {}, of which the backup has nothing at that point",
            backup.empty.join(", ")
        ));
    }
    risks.iter().for_each(|risk| session.note(&format!("warning: {risk}")));
    if !risks.is_empty() && !dry_run {
        session.confirm(match taken_over.is_empty() {
            true => "the restore leaves out the keyspaces and logs that are named above",
            false => "the restore would serve old data beside the cluster that has taken over",
        })?;
    }
    Ok(moved)
}

/// Returns the saved definitions of a single tenant, under the names that they get if the parent is restored as `name`. The parent
/// comes first.
///
/// # Errors
/// One of the names is invalid, or would join the keyspaces of two tenants.
async fn tenant_definitions(
    backup: &Selection,
    name: &str,
    session: &Session,
) -> anyhow::Result<Vec<NewKeyspace>> {
    let mut tenant: Vec<_> = backup.groups.iter().map(|(group, _)| group.definition()).collect();
    for (n, keyspace) in tenant.iter_mut().enumerate() {
        keyspace.name = if n == 0 { name.to_owned() } else { shards::renamed(&keyspace.name, name)? };
    }
    if let [parent, rest @ ..] = &tenant[..] {
        let names: Vec<_> = rest.iter().map(|shard| shard.name.clone()).collect();
        Box::pin(shards::check_names(session, parent, &names)).await?;
    }
    Ok(tenant)
}

async fn run(
    session: &Session,
    from: &BackupLocation,
    args: &RestoreOptions,
    mode: RestoreMode,
) -> anyhow::Result<RestoreReport> {
    if args.rename.is_some() && args.keyspace.is_none() {
        return Err(UsageError::new("--as needs --keyspace").into());
    }
    let query = Query {
        until: args.at,
        history: args.history.as_deref(),
        keyspace: args.keyspace.as_deref(),
        may_name_log: true,
        with_shards: !mode.without_shards,
        ..Query::default()
    };
    let mut backup = select_for(session, from, query).await?;
    let names = (args.keyspace.as_deref(), args.rename.as_deref().or(args.keyspace.as_deref()));
    let moved = check_omissions(&mut backup, args.at, names, mode.dry_run, session).await?;
    let removed = RemovedAccess::read(session).await?;
    let with_operators = args.keyspace.is_none() && !args.without_operators;
    let operators = if with_operators { removed.operators(&backup).await? } else { OperatorCopy::default() };
    if args.open {
        backup.groups.iter_mut().for_each(|(group, _)| group.is_closed = false);
    } else {
        removed.keep_all_closed(&mut backup);
    }
    access::check_closed(&mut backup, operators.has_admin(), session).await?;
    let total = backup.groups.len();
    if args.keyspace.is_none() {
        let history = backup.history.as_ref().map(|name| format!("history {name} of ")).unwrap_or_default();
        let verb = if mode.dry_run { "would restore" } else { "restoring" };
        let (cluster, target) = (&backup.cluster, session.describe_target().await?);
        session.note(&format!(
            "{verb} {total} keyspaces and logs from {history}cluster {cluster} in {from} into {target}"
        ));
    }
    let tenant = match names.1 {
        Some(name) => tenant_definitions(&backup, name, session).await?,
        None => Vec::new(),
    };
    if !mode.dry_run {
        if args.keyspace.is_none() {
            let incoming: Vec<_> = backup.groups.iter().map(|(group, _)| group.definition()).collect();
            revocations::carry_all(session, backup.revoked.clone(), &incoming).await?;
        }
        // Add the operators first: an admin must exist before a keyspace can be made private.
        operators.add_all_but_owners(session).await?;
    }
    let task = session.begin("restore", "", &from.shown());
    let failure = |group: &SavedGroup, error| FailedGroup {
        kind: GroupKind::of(group),
        name: group.name.clone(),
        error,
    };
    let mut failed: Vec<_> =
        backup.failed.iter().map(|(group, error)| failure(group, error.clone())).collect();
    let budget = Semaphore::new(CONCURRENT_BYTES_MAX as usize);
    // A new connection would queue behind the handshakes of all clients that wait for their keyspaces.
    let connected = session.reusing_connections();
    let restore = async |n: usize| {
        let (group, data) = &backup.groups[n];
        let _space = budget.acquire_many(data.bytes().clamp(1, CONCURRENT_BYTES_MAX.into()) as u32).await?;
        let noun = GroupKind::of(group).noun();
        session.note(&format!("{} of {total}: {noun} {}", n + 1, group.name));
        // A tenant's restore ends at the first keyspace that is refused, so each one brings its own revocations.
        if let Some(definition) = tenant.get(n).filter(|_| !mode.dry_run) {
            Box::pin(revocations::carry(session, backup.revoked.clone(), std::slice::from_ref(definition)))
                .await?;
        }
        // A single keyspace comes first, and its shards follow.
        let parent = args.rename.as_deref().or(args.keyspace.as_deref()).filter(|_| n > 0);
        let name = match &args.rename {
            Some(parent) if n > 0 => shards::renamed(&group.name, parent)?,
            Some(name) => name.clone(),
            None if group.name == AUDIT_NAME => audit_name(backup.groups.iter().map(|(group, _)| group)),
            None => group.name.clone(),
        };
        let restored = restore_group(&connected, (group, data), (&name, parent), args.user.as_deref(), mode);
        let restored = async {
            let reached = restored.await?;
            // A cluster with an admin has closed the new keyspace.
            if args.open && !mode.dry_run && !reached.kept && !group.is_log && group.name != AUDIT_NAME {
                Definer(&connected.connect().await?).set_open(&name, true).await?;
            }
            anyhow::Ok(reached)
        };
        let restored = session.failures.around_async(DriverStep::RestoreGroup, restored).await;
        // In the saved cluster, the writes to a `default` that was blank have followed the backup.
        let is_outdated = |it: &Reached| backup.is_own && it.keeps_later_writes && !it.is_recorded;
        match restored.and_then(|it| {
            if is_outdated(&it) { Err(anyhow::anyhow!(existing::differs(&name))) } else { Ok(it) }
        }) {
            // Each further group would wait for the same timeout if the whole cluster is unavailable.
            Err(error) if args.keyspace.is_some() || session.lineages().await.is_err() => Err(error.context(
                format!("{noun} {}: not everything is restored; run it again to continue", group.name),
            )),
            restored => Ok((group, restored)),
        }
    };
    let (mut groups, mut names, mut done) = (Vec::<Reached>::new(), std::collections::HashMap::new(), 0);
    task.at(done, total as u64, "keyspaces");
    {
        // A keyspace that cannot be restored may be another tenant's, so it must not get the shards.
        let jobs_max = if args.keyspace.is_some() { 1 } else { CONCURRENT_GROUPS_MAX };
        let concurrency = (total / GROUPS_PER_JOB).clamp(1, jobs_max);
        let mut results = stream::iter(0..total).map(restore).buffered(concurrency);
        while let Some((group, restored)) = results.try_next().await? {
            match restored {
                Ok(reached) => {
                    names.insert(group.id, reached.name.clone());
                    groups.push(reached);
                }
                Err(error) => failed.push(failure(group, one_line(&error))),
            }
            done += 1;
            task.at(done, total as u64, "keyspaces");
        }
    }
    if !mode.dry_run {
        let is_new = |name: &str| groups.iter().any(|group| group.name == name && !group.kept);
        operators.add_owners(&names, is_new, session).await?;
        if let (Some(_), [parent, rest @ ..]) = (&args.keyspace, &groups[..]) {
            let rest: Vec<_> = rest.iter().map(|shard: &Reached| shard.name.clone()).collect();
            shards::check_recorded(session, &parent.name, &rest).await?;
        }
        if failed.is_empty() {
            if args.keyspace.is_none() {
                access::carry_removals(&backup, session).await?;
            }
            existing::finish(
                groups.iter().filter(|it| it.is_recorded).map(|it| it.name.as_str()),
                &connected,
            )
            .await?;
        }
    }
    let logs = groups.iter().filter(|group| group.kind == GroupKind::Log).count();
    let (keyspaces, kept) = (groups.len() - logs, groups.iter().filter(|group| group.kept).count());
    let Selection { history, cluster: cluster_saved, empty, .. } = backup;
    Ok(RestoreReport {
        history,
        cluster_saved,
        keyspaces,
        logs,
        kept,
        empty,
        moved,
        groups,
        failed,
        dry_run: mode.dry_run,
    })
}

/// Downloads and verifies one group, and restores it under the name `name`. `parent` is the keyspace with which a shard is
/// restored.
pub(crate) async fn restore_group(
    session: &Session,
    (group, data): (&SavedGroup, &Data),
    (name, parent): (&str, Option<&str>),
    user: Option<&str>,
    mode: RestoreMode,
) -> anyhow::Result<Reached> {
    let file = data.copy_to(group, Scratch::new()?).await?;
    if group.is_log {
        let (wanted, bump) =
            mode.resolve((name, None), group.definition(), &Overrides::default(), safe_bump(data), session);
        let mut kept = false;
        if !mode.dry_run {
            match Box::pin(log::LogCopy::load(session, &wanted.definition, file.path())).await? {
                Some(copy) => copy.open(bump.bump_revision).await?,
                None => kept = true,
            }
        }
        return Ok(Reached::new(group, name, data, kept));
    }
    // The saved audit log is restored under another name, and has no clients.
    let mode = RestoreMode { bump: mode.bump.filter(|_| group.name != AUDIT_NAME), ..mode };
    let (wanted, bump) =
        mode.resolve((name, parent), group.definition(), &Overrides::default(), safe_bump(data), session);
    let outcome =
        keyspace(&wanted, data.source(&file)?, mode.attempt(bump), user, mode.dry_run, session).await?;
    let kept = Reached::new(group, name, data, true);
    Ok(match outcome {
        Outcome::Loaded(revision) => {
            let bumped_revision = (revision > kept.revision).then_some(revision);
            Reached { kept: false, is_recorded: true, bumped_revision, ..kept }
        }
        Outcome::Created => Reached { kept: false, ..kept },
        Outcome::Equal => kept,
        Outcome::LoadedEarlier => Reached { keeps_later_writes: true, is_recorded: true, ..kept },
        Outcome::DefaultInUse => Reached { keeps_later_writes: true, ..kept },
    })
}

/// The options of [`restore_keyspace_from_backup`].
#[derive(Clone, Debug, Default)]
pub struct KeyspaceRestoreOptions {
    /// The keyspace's name in the backup, if that differs from the new name.
    pub saved_name: Option<String>,
    /// The point to restore to.
    pub at: Until,
    /// The history (one cluster's continuous backup, or one one-off backup) to use, if the location has
    /// several.
    pub history: Option<String>,
    /// Changes to the saved definition.
    pub overrides: Overrides,
    /// Raises the restored keyspace's revision above the saved one, and optionally marks earlier revisions as
    /// compacted. Its default value selects that of [`RestoreMode::bump`].
    pub bump: RevisionBump,
}

/// Creates the keyspace `name` from one keyspace of a backup, with its shards. Unlike [`restore`], it can change the definition and
/// the revision.
///
/// # Errors
/// The backup is damaged or lacks the keyspace at that point, or as for [`crate::restore_keyspace`].
pub async fn restore_keyspace_from_backup(
    session: &Session,
    from: &BackupLocation,
    name: &str,
    options: &KeyspaceRestoreOptions,
) -> Result<RestoredKeyspace, Error> {
    restore_keyspace_from_backup_with(session, from, name, options, RestoreMode::default()).await
}

/// Like [`restore_keyspace_from_backup`], in a given mode.
///
/// # Errors
/// As for [`restore_keyspace_from_backup`].
pub async fn restore_keyspace_from_backup_with(
    session: &Session,
    from: &BackupLocation,
    name: &str,
    options: &KeyspaceRestoreOptions,
    mode: RestoreMode,
) -> Result<RestoredKeyspace, Error> {
    let keyspace = Some(options.saved_name.as_deref().unwrap_or(name));
    let (history, with_shards) = (options.history.as_deref(), !mode.without_shards);
    let query = Query { until: options.at, history, keyspace, with_shards, ..Query::default() };
    let mut backup = select_for(session, from, query).await?;
    let omitted = backup.empty.iter().map(|shard| (shard, "the backup has nothing of it at that point"));
    if let Some((shard, why)) =
        backup.failed.iter().map(|(shard, why)| (&shard.name, why.as_str())).chain(omitted).next()
    {
        let why =
            format!("the shard {shard} cannot be restored: {why}; --without-shards leaves the shards out");
        return Err(Error::Usage(UsageError::new(why)));
    }
    check_omissions(&mut backup, options.at, (keyspace, Some(name)), mode.dry_run, session).await?;
    if options.overrides.closed.is_none() {
        RemovedAccess::read(session).await?.keep_all_closed(&mut backup);
    }
    let (group, data) = &backup.groups[0];
    if let Some(last) = data.uncertain_until() {
        session.note(&format!(
            "warning: later revisions up to {last} may also precede --at; choose one with --at REVISION"
        ));
    }
    let file = data.copy_to(group, Scratch::new()?).await?;
    let own_bump = Some(options.bump).filter(|bump| bump.bump_revision > 0 || bump.mark_compacted);
    let mode = RestoreMode { bump: mode.bump.or(own_bump), ..mode };
    if backup.groups.len() > 1 {
        shards::check_unused(session, name).await?;
    }
    let tenant = tenant_definitions(&backup, name, session).await?;
    let copies: Vec<_> = tenant[1..].iter().map(|shard| shard.name.clone()).collect();
    if !mode.dry_run {
        revocations::carry(session, backup.revoked.clone(), &tenant).await?;
    }
    for ((shard, data), copy) in backup.groups[1..].iter().zip(&copies) {
        let (id, revision) = (shard.id.to_le_bytes(), data.position().0.to_le_bytes());
        let source = fingerprint(&[backup.cluster.as_bytes(), &id, &revision]);
        let restore = async {
            let (file, overrides) =
                (data.copy_to(shard, Scratch::new()?).await?, shards::overrides(&options.overrides));
            let (wanted, bump) =
                mode.resolve((copy, Some(name)), shard.definition(), &overrides, safe_bump(data), session);
            let attempt = Attempt { source, ..mode.attempt(bump) };
            restore_one(&wanted, data.source(&file)?, attempt, mode.dry_run, session).await
        };
        shards::copy_once(session, copy, source, restore).await?;
    }
    let (wanted, bump) =
        mode.resolve((name, None), group.definition(), &options.overrides, safe_bump(data), session);
    let restored =
        restore_one(&wanted, data.source(&file)?, mode.attempt(bump), mode.dry_run, session).await?;
    if !mode.dry_run {
        shards::check_recorded(session, name, &copies).await?;
    }
    Ok(RestoredKeyspace { shards: copies, ..restored })
}

/// Creates the keyspace `name` from a saved file or an etcd's database. Under an unused name the latter keeps its revisions by
/// default, as with `etcdutl snapshot restore`.
///
/// # Errors
/// As for [`crate::restore_keyspace`].
pub async fn restore_keyspace_from_file(
    session: &Session,
    from: Source,
    name: &str,
    overrides: &Overrides,
    mode: RestoreMode,
) -> Result<RestoredKeyspace, Error> {
    let (Source::Saved { path, .. } | Source::Etcd { path, .. }) = &from;
    let (is_etcd, saved_revision) = (from.etcd_hash().is_some(), from.revision());
    let may_lack_writes = is_etcd && mode.bump.is_none() && !path.is_dir();
    let age =
        std::fs::metadata(path).and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
    let age_ms = age.map_or(0, |age| age.as_millis() as u64);
    let replacing = if is_etcd { RevisionBump::default() } else { RevisionBump::safe_after(age_ms) };
    let mut saved = from.definition().unwrap_or_default();
    if overrides.closed.is_none() {
        let saved_name = if saved.name.is_empty() { name } else { &saved.name };
        RemovedAccess::read(session).await?.keep_closed(saved_name, &mut saved.closed);
    }
    let (mut wanted, bump) = mode.resolve((name, None), saved, overrides, replacing, session);
    Box::pin(shards::check_names(session, &wanted.definition, &[])).await?;
    Box::pin(revocations::spare_listed(session, &mut wanted.definition)).await?;
    let restored = restore_one(&wanted, from, mode.attempt(bump), mode.dry_run, session).await?;
    if may_lack_writes && restored.revision == saved_revision {
        session.note(&format!(
            "the keyspace continues at the snapshot's revision; if the etcd took later writes, its watchers miss events \
             unless you restore with --bump-revision {SAFE_BUMP} --mark-compacted"
        ));
    }
    Ok(restored)
}

async fn restore_one(
    wanted: &KeyspaceSpec,
    from: Source,
    attempt: Attempt,
    dry_run: bool,
    session: &Session,
) -> anyhow::Result<RestoredKeyspace> {
    let (name, saved) = (&wanted.definition.name, from.revision());
    let (verb, target) =
        (if dry_run { "would restore" } else { "restoring" }, session.describe_target().await?);
    session.note(&format!("{verb} revision {saved} as the keyspace {name} of {target}"));
    if !dry_run {
        return restore_from(wanted, from, attempt, session).await;
    }
    shards::check_unused(session, name).await?;
    Ok(RestoredKeyspace {
        keyspace: name.clone(),
        id: String::new(),
        revision: saved.saturating_add_unsigned(attempt.bump.bump_revision),
        bytes: from.length(),
        etcd_hash: from.etcd_hash(),
        closed: wanted.definition.closed,
        dry_run,
        shards: Vec::new(),
    })
}

/// The result of the restore of one keyspace.
enum Outcome {
    /// The keyspace was loaded, and continues at this revision.
    Loaded(i64),
    /// The saved keyspace was blank, so there was nothing to load.
    Created,
    /// The keyspace has the saved keys and users already.
    Equal,
    /// An interrupted run has loaded the keyspace.
    LoadedEarlier,
    /// The saved `default` was blank, and the cluster's has data.
    DefaultInUse,
}

async fn keyspace(
    wanted: &KeyspaceSpec,
    source: Source,
    attempt: Attempt,
    user: Option<&str>,
    dry_run: bool,
    session: &Session,
) -> anyhow::Result<Outcome> {
    let (name, revision, saved) = (&wanted.definition.name, source.revision(), source.contents()?);
    let [keys, users] = [saved.keys, saved.users].map(|hash| hash.unwrap_or(0).to_le_bytes());
    let attempt = Attempt { source: fingerprint(&[&keys, &users, &revision.to_le_bytes()]), ..attempt };
    let bump = attempt.bump.bump_revision;
    // A blank `default` has had no clients, and stays free for another restore.
    let is_unused = saved.is_blank && (name == DEFAULT_KEYSPACE || bump == 0);
    let found = session.connect().await?.look(name).await?;
    let found = found.filter(|found| !Ownership::of(found).is_incoming());
    if let Some(found) = &found {
        if found.source == attempt.source
            && found.revision >= revision.saturating_add_unsigned(bump.min(SAFE_BUMP))
        {
            return Ok(Outcome::LoadedEarlier);
        } else if is_unused && !found.empty && name == DEFAULT_KEYSPACE {
            return Ok(Outcome::DefaultInUse);
        } else if existing::has_saved_state((name, found), &saved, user, session).await? {
            return Ok(Outcome::Equal);
        }
    }
    if is_unused {
        if !dry_run {
            create_empty(wanted, session).await?;
        }
        return Ok(if found.is_none() { Outcome::Created } else { Outcome::Equal });
    }
    if dry_run {
        return Ok(Outcome::Loaded(revision.saturating_add_unsigned(bump)));
    }
    let revision = restore_from(wanted, source, attempt, session).await?.revision;
    existing::read_back(name, revision, &saved, user, session).await?;
    Ok(Outcome::Loaded(revision))
}
