//! Restores a backup of any format into a cluster that has none of its groups.
//!
//! A restore may be killed at any point and run again, and it overwrites nothing. `load.rs` decides whether an existing
//! keyspace counts as restored. A log does if it has the saved entries. Any other group of the same name is left
//! unchanged and reported.

use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_common::{UsageError, one_line};
use pontoon_node::internal::DriverStep;
use pontoon_proto::v1::NewKeyspace;
use pontoon_registry::AUDIT_NAME;
use serde::Serialize;
use tokio::sync::Semaphore;

use crate::error::Error;
use crate::format::catalogue::GroupKind;
use crate::loader::definition::Definer;
use crate::operators::OperatorCopy;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Data, Query, Selection, select};
use crate::session::{Progress, Session};
use crate::snapshot::Scratch;
use crate::snapshot::definition::{KeyspaceSpec, Overrides};
use crate::{SavedGroup, Until, format_time, now_ms};
use access::RemovedAccess;
use keyspace::{Attempt, RestoredKeyspace, RevisionBump};
use load::{Load, Outcome};
use other_owners::OtherOwners;
use tenant::{Member, TenantCopy};

mod access;
pub(crate) mod keyspace;
mod load;
pub(crate) mod log;
pub(crate) mod new_keyspace;
mod other_owners;
pub(crate) mod revocations;
pub(crate) mod shards;
mod tenant;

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
    /// Returns the keyspace to create from a saved definition, and the parameters of its load. `replacing` is the default bump for a
    /// keyspace that may replace its original. `parent` is the keyspace with which a shard is restored.
    fn resolve(
        self,
        (name, parent): (&str, Option<&str>),
        saved: NewKeyspace,
        overrides: &Overrides,
        replacing: RevisionBump,
        session: &Session,
    ) -> (KeyspaceSpec, Attempt) {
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
        let continues_history = self.bump.is_some_and(|it| it.bump_revision == 0 && !it.mark_compacted);
        (wanted, Attempt { continues_history, ..Attempt::new(self.bump.unwrap_or(default), None) })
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

impl FailedGroup {
    fn new(group: &SavedGroup, error: String) -> Self {
        Self { kind: GroupKind::of(group), name: group.name.clone(), error }
    }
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
    /// Whether a kept group may have writes that the backup lacks: an interrupted run has restored it, or it is `default`, and
    /// was blank in the backup of another cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_later_writes: bool,
    /// Whether the registry records the group as the work of this restore.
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

    /// Adds the outcome of the group's restore.
    fn after(self, outcome: Outcome) -> Self {
        match outcome {
            Outcome::Loaded(RestoredKeyspace { revision, .. }) => {
                let bumped_revision = (revision > self.revision).then_some(revision);
                Self { kept: false, is_recorded: true, bumped_revision, ..self }
            }
            Outcome::Created => Self { kept: false, ..self },
            Outcome::Equal => Self { kept: true, ..self },
            Outcome::LoadedEarlier => {
                Self { kept: true, keeps_later_writes: true, is_recorded: true, ..self }
            }
            Outcome::DefaultInUse => Self { kept: true, keeps_later_writes: true, ..self },
        }
    }

    /// Fails if the saved cluster itself has written to a `default` that was blank in its backup.
    fn checked(self, backup: &Selection) -> anyhow::Result<Self> {
        anyhow::ensure!(
            !(backup.is_own && self.keeps_later_writes && !self.is_recorded),
            load::differs(&self.name)
        );
        Ok(self)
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

/// Restores every group of a backup that can be restored. The others are in [`RestoreReport::failed`]. After an
/// interruption, the same call completes the restore.
///
/// # Errors
/// The backup lacks the requested point, the cluster is unavailable, or the only requested keyspace cannot be restored.
pub fn restore<'a>(
    session: &'a Session,
    from: &'a BackupLocation,
    options: &'a RestoreOptions,
    mode: RestoreMode,
) -> LocalBoxFuture<'a, Result<RestoreReport, Error>> {
    Box::pin(async move { Ok(run(session, from, options, mode).await?) })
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
    let task = session.begin("restore", "", &from.shown());
    // A new connection would queue behind the handshakes of all clients that wait for their keyspaces.
    let connected = &session.reusing_connections();
    let mut failed: Vec<_> =
        backup.failed.iter().map(|(group, error)| FailedGroup::new(group, error.clone())).collect();
    let groups = match names.1 {
        Some(name) => restore_tenant(connected, &backup, name, args, mode).await?,
        None => {
            let history =
                backup.history.as_ref().map(|name| format!("history {name} of ")).unwrap_or_default();
            let verb = if mode.dry_run { "would restore" } else { "restoring" };
            let (total, cluster, target) =
                (backup.groups.len(), &backup.cluster, session.describe_target().await?);
            session.note(&format!(
                "{verb} {total} keyspaces and logs from {history}cluster {cluster} in {from} into {target}"
            ));
            let all = restore_all(connected, (&backup, &operators), args, mode, &task, &mut failed);
            Box::pin(all).await?
        }
    };
    if !mode.dry_run && failed.is_empty() {
        load::finish(groups.iter().filter(|it| it.is_recorded).map(|it| it.name.as_str()), connected).await?;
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

/// Restores the only log of `backup`, or its only keyspace with the shards, as `name`.
async fn restore_tenant(
    session: &Session,
    backup: &Selection,
    name: &str,
    args: &RestoreOptions,
    mode: RestoreMode,
) -> anyhow::Result<Vec<Reached>> {
    let user = args.user.as_deref();
    if let [(group, data)] = &backup.groups[..]
        && group.is_log
    {
        let restored = Box::pin(restore_group(session, (group, data), name, user, mode));
        let restored = session.failures.around_async(DriverStep::RestoreGroup, restored).await;
        return Ok(vec![restored.with_context(|| format!("log {name} is not restored"))?]);
    }
    let (parent, shards) = Member::of_backup(backup, name)?;
    let copy = TenantCopy {
        user,
        revoked: &backup.revoked,
        accepts_existing: true,
        ..TenantCopy::new(session, mode, Overrides::default())
    };
    let context = || format!("keyspace {name} is not restored");
    let outcomes = backup.groups.iter().zip(copy.run(parent, shards).await.with_context(context)?);
    let reached = outcomes.map(|((group, data), (name, outcome))| {
        Reached::new(group, &name, data, true).after(outcome).checked(backup)
    });
    let reached = reached.collect::<anyhow::Result<Vec<_>>>().with_context(context)?;
    if args.open && !mode.dry_run && backup.groups[0].0.name != AUDIT_NAME {
        for keyspace in &reached {
            open(session, keyspace).await?;
        }
    }
    Ok(reached)
}

/// Opens a keyspace that the restore has created, and that a cluster with an admin has therefore closed.
async fn open(session: &Session, group: &Reached) -> anyhow::Result<()> {
    if group.kind == GroupKind::Keyspace && (!group.kept || group.is_recorded) {
        Definer(&session.connect().await?).set_open(&group.name, true).await?;
    }
    Ok(())
}

/// Restores the operators and all groups of `backup`. Adds the groups that cannot be restored to `failed`.
async fn restore_all(
    session: &Session,
    (backup, operators): (&Selection, &OperatorCopy),
    args: &RestoreOptions,
    mode: RestoreMode,
    task: &Progress,
    failed: &mut Vec<FailedGroup>,
) -> anyhow::Result<Vec<Reached>> {
    if !mode.dry_run {
        let incoming: Vec<_> = backup.groups.iter().map(|(group, _)| group.definition()).collect();
        revocations::carry_all(session, backup.revoked.clone(), &incoming).await?;
        // Add the operators first: an admin must exist before a keyspace can be made private.
        operators.add_all_but_owners(session).await?;
    }
    let (total, budget) = (backup.groups.len(), Semaphore::new(CONCURRENT_BYTES_MAX as usize));
    let restore = async |n: usize| {
        let (group, data) = &backup.groups[n];
        let _space = budget.acquire_many(data.bytes().clamp(1, CONCURRENT_BYTES_MAX.into()) as u32).await?;
        let noun = GroupKind::of(group).noun();
        session.note(&format!("{} of {total}: {noun} {}", n + 1, group.name));
        let name = match group.name == AUDIT_NAME {
            true => audit_name(backup.groups.iter().map(|(group, _)| group)),
            false => group.name.clone(),
        };
        let restored = async {
            let reached = restore_group(session, (group, data), &name, args.user.as_deref(), mode).await?;
            if args.open && !mode.dry_run && group.name != AUDIT_NAME {
                open(session, &reached).await?;
            }
            anyhow::Ok(reached)
        };
        match session.failures.around_async(DriverStep::RestoreGroup, restored).await {
            // Each further group would wait for the same timeout if the whole cluster is unavailable.
            Err(error) if session.lineages().await.is_err() => Err(error.context(format!(
                "{noun} {}: not everything is restored; run it again to continue",
                group.name
            ))),
            restored => Ok((group, restored.and_then(|reached| reached.checked(backup)))),
        }
    };
    let (mut groups, mut names, mut done) = (Vec::<Reached>::new(), std::collections::HashMap::new(), 0);
    task.at(done, total as u64, "keyspaces");
    let concurrency = (total / GROUPS_PER_JOB).clamp(1, CONCURRENT_GROUPS_MAX);
    let mut results = stream::iter(0..total).map(restore).buffered(concurrency);
    while let Some((group, restored)) = results.try_next().await? {
        match restored {
            Ok(reached) => {
                names.insert(group.id, reached.name.clone());
                groups.push(reached);
            }
            Err(error) => failed.push(FailedGroup::new(group, one_line(&error))),
        }
        done += 1;
        task.at(done, total as u64, "keyspaces");
    }
    if !mode.dry_run {
        let is_new = |name: &str| groups.iter().any(|group| group.name == name && !group.kept);
        operators.add_owners(&names, is_new, session).await?;
        if failed.is_empty() {
            access::carry_removals(backup, session).await?;
        }
    }
    Ok(groups)
}

/// Downloads and verifies one group, and restores it under the name `name`.
pub(crate) async fn restore_group(
    session: &Session,
    (group, data): (&SavedGroup, &Data),
    name: &str,
    user: Option<&str>,
    mode: RestoreMode,
) -> anyhow::Result<Reached> {
    let file = data.copy_to(group, Scratch::new()?).await?;
    if group.is_log {
        let (wanted, attempt) =
            mode.resolve((name, None), group.definition(), &Overrides::default(), safe_bump(data), session);
        let reached = Reached::new(group, name, data, false);
        if mode.dry_run {
            return Ok(reached);
        }
        return Ok(match Box::pin(log::LogCopy::load(session, &wanted.definition, file.path())).await? {
            log::Loaded::Copy(copy) => {
                copy.open(attempt.bump.bump_revision).await?;
                Reached { is_recorded: true, ..reached }
            }
            log::Loaded::Earlier => reached.after(Outcome::LoadedEarlier),
            log::Loaded::Equal => reached.after(Outcome::Equal),
        });
    }
    // The saved audit log is restored under another name, and has no clients.
    let mode = RestoreMode { bump: mode.bump.filter(|_| group.name != AUDIT_NAME), ..mode };
    let (wanted, attempt) =
        mode.resolve((name, None), group.definition(), &Overrides::default(), safe_bump(data), session);
    let load = Load { wanted: &wanted, attempt, user, dry_run: mode.dry_run, session };
    Ok(Reached::new(group, name, data, true).after(load.reach(data.source(&file)?).await?))
}
