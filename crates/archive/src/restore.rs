//! Restores a backup of any format into a cluster that has none of its groups.
//!
//! A restore may be killed at any point and run again. An existing keyspace counts as restored if it has the saved keys and users
//! at the saved revision, and a log that is a prefix of the saved one is completed. Any other group of the same name is left
//! unchanged and reported.

use anyhow::{Context as _, bail};
use pontoon_cluster::UsageError;
use pontoon_kv::archive::{Contents, ContentsHasher};
use pontoon_node::DriverStep;
use pontoon_node::meta::AUDIT_NAME;
use serde::Serialize;

use crate::error::Error;
use crate::format::catalogue::GroupKind;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Data, Query, Selection, select};
use crate::session::Session;
use crate::snapshot::definition::{KeyspaceSpec, Overrides};
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::{Scratch, Source};
use crate::{SavedGroup, Until};
use keyspace::{RestoredKeyspace, RevisionBump, create_empty, restore_from};
use operators::{OperatorRestore, has_admin};

pub(crate) mod keyspace;
mod log;
mod operators;

/// The options of [`restore`]. The default restores the latest state of everything.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Restores only this keyspace, and no operators.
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
    /// Restores all keyspaces as closed (private), for example because the caller knows that one was closed
    /// after the backup. [`Self::open`] takes precedence.
    pub close: bool,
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
    /// The number of groups that were left as they were, because an earlier, interrupted run had already
    /// restored them.
    pub kept: usize,
    /// Keyspaces and logs for which the backup has no data. They are not created.
    pub empty: Vec<String>,
    /// The state to which each keyspace and log was restored.
    pub groups: Vec<Reached>,
}

/// The state to which a group was restored.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Reached {
    /// Keyspace or log.
    pub kind: GroupKind,
    /// The name of the keyspace or log in the restored cluster.
    pub name: String,
    /// The keyspace's revision. For a log, the index of its last entry in the saved cluster.
    pub revision: i64,
    /// A time by which the restored revision was committed, in RFC 3339.
    pub time: String,
    /// Set if a restore to a time may have stopped too early because commit times are missing. The revisions
    /// after the restored one, up to this one, may also have been committed before that time.
    pub uncertain_until: Option<i64>,
    /// Whether the keyspace is closed (private).
    pub closed: bool,
}

impl Reached {
    fn new(group: &SavedGroup, name: String, data: &Data) -> Self {
        let ((revision, time), uncertain_until) = (data.position(), data.uncertain_until());
        Self { kind: GroupKind::of(group), name, revision, time, uncertain_until, closed: group.is_closed }
    }
}

/// Makes sure that no closed (private) keyspace is restored as public, unless `--open` asks for it.
async fn check_access(
    backup: &mut Selection,
    open: bool,
    gets_admin: bool,
    session: &Session,
) -> anyhow::Result<()> {
    if open {
        backup.groups.iter_mut().for_each(|(group, _)| group.is_closed = false);
    }
    if gets_admin || backup.groups.iter().all(|(group, _)| !group.is_closed) || has_admin(session).await? {
        return Ok(());
    }
    if backup.groups.len() > 1 && backup.groups.iter().any(|(group, _)| group.name == AUDIT_NAME) {
        session.note("the audit log is left out: this cluster has no admin, so it cannot be closed");
        backup.groups.retain(|(group, _)| group.name != AUDIT_NAME);
    }
    let Some((closed, _)) = backup.groups.iter().find(|(group, _)| group.is_closed) else { return Ok(()) };
    Err(UsageError::new(format!(
        "the keyspace {} was closed, and this cluster has no admin to enforce that; add one first (`pontoon operator add NAME --role \
         admin`), or restore closed keyspaces as open with --open",
        closed.name
    ))
    .into())
}

/// Returns an unused name under which to restore the backup's audit log, because the new cluster has an audit
/// log of its own.
fn audit_name(backup: &Selection) -> String {
    let names = (1..)
        .map(|n| if n == 1 { format!("{AUDIT_NAME}-before") } else { format!("{AUDIT_NAME}-before-{n}") });
    let is_free = |name: &String| backup.groups.iter().all(|(group, _)| group.name != *name);
    names.take(backup.groups.len() + 1).find(is_free).unwrap_or_default()
}

/// Restores a backup into the cluster. After an interruption, the same call completes the restore.
///
/// # Errors
/// The backup is damaged or lacks the requested point, a group of the same name has other contents, or a store rejects a call.
pub async fn restore(
    session: &Session,
    from: &BackupLocation,
    options: &RestoreOptions,
) -> Result<RestoreReport, Error> {
    Ok(run(session, from, options).await?)
}

async fn run(
    session: &Session,
    from: &BackupLocation,
    args: &RestoreOptions,
) -> anyhow::Result<RestoreReport> {
    if args.rename.is_some() && args.keyspace.is_none() {
        return Err(UsageError::new("--rename needs --keyspace").into());
    }
    let (root, history) = (from.bucket(), args.history.as_deref());
    let mut backup =
        select(&root, Query { until: args.at, history, keyspace: args.keyspace.as_deref() }).await?;
    backup.warnings.iter().for_each(|warning| session.note(warning));
    if root.is_directory() {
        // Verify a local backup first, so that damage is detected before anything is created. Reading local
        // files twice is cheap.
        for (group, data) in &backup.groups {
            let checked = data.copy_to(group, std::io::sink()).await;
            checked.map_err(|error| {
                UsageError::new(format!("{}: {error:#}; nothing was restored", group.name))
            })?;
        }
    }
    let operators = backup.operators.take().filter(|_| args.keyspace.is_none() && !args.without_operators);
    let operators = OperatorRestore::new(operators.unwrap_or_default(), session).await?;
    backup.groups.iter_mut().for_each(|(group, _)| group.is_closed |= args.close && !group.is_log);
    check_access(&mut backup, args.open, operators.has_admin(), session).await?;
    // Add the operators first: an admin must exist before a keyspace can be made private.
    operators.add_all_but_owners(session).await?;
    let (task, failures) = (session.begin("restore", "", &from.shown()), &session.failures);
    let (total, mut kept, mut groups) = (backup.groups.len(), 0, Vec::new());
    for (n, (group, data)) in backup.groups.iter().enumerate() {
        let noun = GroupKind::of(group).noun();
        session.note(&format!("{} of {total}: {noun} {}", n + 1, group.name));
        task.at(n as u64, total as u64, "keyspaces");
        let name = match &args.rename {
            Some(name) => name.clone(),
            None if group.name == AUDIT_NAME => audit_name(&backup),
            None => group.name.clone(),
        };
        let restored = async {
            let file = data.copy_to(group, Scratch::new()?).await?;
            if group.is_log {
                return log::restore_log(&name, file.path(), group.replicas, session).await;
            }
            let wanted = KeyspaceSpec::as_saved(&name, group.definition());
            keyspace(&wanted, data.source(&file)?, args.user.as_deref(), session).await
        };
        let was_kept = failures.around_async(DriverStep::RestoreGroup, restored).await;
        kept += usize::from(was_kept.with_context(|| {
            format!("{noun} {}: not everything is restored; run it again to continue", group.name)
        })?);
        groups.push(Reached::new(group, name, data));
    }
    let names =
        backup.groups.iter().zip(&groups).map(|((group, _), reached)| (group.id, reached.name.clone()));
    operators.add_owners(&names.collect(), session).await?;
    let logs = groups.iter().filter(|group| group.kind == GroupKind::Log).count();
    let Selection { history, cluster: cluster_saved, empty, .. } = backup;
    Ok(RestoreReport { history, cluster_saved, keyspaces: total - logs, logs, kept, empty, groups })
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
    /// compacted.
    pub bump: RevisionBump,
}

/// Creates the keyspace `name` from one keyspace of a backup. Unlike [`restore`], it can change the definition and the revision.
///
/// # Errors
/// The backup is damaged or lacks the keyspace at that point, or as for [`crate::restore_keyspace`].
pub async fn restore_keyspace_from_backup(
    session: &Session,
    from: &BackupLocation,
    name: &str,
    options: &KeyspaceRestoreOptions,
) -> Result<RestoredKeyspace, Error> {
    let keyspace = Some(options.saved_name.as_deref().unwrap_or(name));
    let backup =
        select(&from.bucket(), Query { until: options.at, history: options.history.as_deref(), keyspace })
            .await?;
    backup.warnings.iter().for_each(|warning| session.note(warning));
    let (group, data) = &backup.groups[0];
    if let Some(last) = data.uncertain_until() {
        session.note(&format!(
            "warning: later revisions up to {last} may also precede --at; choose one with --at REVISION"
        ));
    }
    let file = data.copy_to(group, Scratch::new()?).await?;
    let wanted = options.overrides.apply(name, Some(group.definition()));
    Ok(restore_from(&wanted, data.source(&file)?, options.bump, None, session).await?)
}

/// Restores a keyspace. Returns whether an earlier run had done so.
async fn keyspace(
    wanted: &KeyspaceSpec,
    source: Source,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<bool> {
    let (name, revision, saved) = (&wanted.definition.name, source.revision(), source.contents()?);
    let found = session.connect().await?.look(name).await?;
    let exists = found.is_some_and(|found| found.restore.is_none());
    if exists {
        let existing = contents(name, revision, user, session)
            .await
            .context("it exists already, and cannot be compared")?;
        if !existing.is_blank {
            if matches(&existing, &saved) {
                return Ok(true);
            }
            bail!(
                "it exists already, and does not have the saved keys and users at revision {revision} (or has compacted that \
                 revision); delete it, or restore with --keyspace and --rename"
            );
        }
    }
    if saved.is_blank {
        return create_empty(wanted, session).await.map(|()| exists);
    }
    restore_from(wanted, source, RevisionBump::default(), None, session).await?;
    match contents(name, revision, user, session).await {
        // Skip the comparison if `keys` is `None`: the keyspace's clients have already compacted the restored revision.
        Ok(existing) if existing.keys.is_some() && existing.keys != saved.keys => {
            bail!("it differs from the backup at revision {revision}; delete it, and report this as a bug")
        }
        Ok(_) => {}
        Err(error) => {
            session.note(&format!(
                "keyspace {name} is restored, and was not read back for comparison: {error:#}"
            ));
        }
    }
    Ok(false)
}

/// Whether a keyspace matches the backup. Users are ignored if the saved keyspace had none.
fn matches(existing: &Contents, saved: &Contents) -> bool {
    existing.keys.is_some()
        && existing.keys == saved.keys
        && (saved.users.is_none() || existing.users == saved.users)
}

/// Downloads a snapshot of a live keyspace, and returns hashes of its keys at `revision` and of its users,
/// for comparison with the backup.
async fn contents(
    name: &str,
    revision: i64,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<Contents> {
    let (mut download, mut hasher) =
        (SnapshotStream::as_cluster(name, user, session).await?, ContentsHasher::new(revision));
    while let Some((bytes, _)) = download.next().await? {
        hasher.feed(&bytes)?;
    }
    Ok(hasher.finish()?)
}
