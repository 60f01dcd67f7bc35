//! `pontoon backup` and `pontoon restore`: save all keyspaces and logs of a cluster, with their definitions and the operators,
//! to a directory or to object storage ([`upload`]), and restore them into another cluster.
//!
//! ```text
//!   DIR/keyspace-NAME   the keyspace at one revision, in the format of `keyspace save`
//!   DIR/log-NAME        the log's entries at the time it was saved ([`log_file`])
//!   DIR/PROGRESS        one line per completed file; exists only until the manifest is written
//!   DIR/MANIFEST        written last, with the length and SHA-256 of each file, and its own SHA-256 ([`manifest`])
//! ```
//! Each group is internally consistent, but the snapshots of two groups can be as far apart as the duration of the backup. An
//! interrupted backup has no manifest. It cannot be restored, and running the command again completes it.

use std::collections::HashSet;
use std::path::Path;

use anyhow::Context as _;
use futures_util::TryStreamExt as _;
use pontoon_cluster::UsageError;
use pontoon_node::DriverStep;
use pontoon_node::meta::Operators;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{ListLogsRequest, ListStoresRequest, SaveRequest};
use prost::Message as _;
use serde::Serialize;

use crate::error::{Error, unusable};
use crate::format::Hex;
use crate::restore::shelf::BackupLocation;
use crate::session::{Retry, Session, is_denied};
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::{definition, file, log_file};
use crate::{Catalogue, SavedGroup};
use manifest::{GroupEntry, Kind, Manifest, Progress};

pub(crate) mod manifest;
mod upload;

/// The options of [`backup`].
#[derive(Clone, Debug, Default)]
pub struct BackupOptions {
    /// `NAME:PASSWORD`, for keyspaces that have authentication enabled. An admin needs none.
    pub user: Option<String>,
    /// The keyspaces and logs to skip.
    pub exclude: Vec<String>,
}

/// The result of [`backup`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct BackupReport {
    /// The cluster's id, as 16 hex digits.
    pub cluster: String,
    /// The directory or URL of the backup.
    pub directory: String,
    /// The number of saved keyspaces.
    pub keyspaces: usize,
    /// The number of saved logs.
    pub logs: usize,
    /// Their total length.
    pub bytes: u64,
    /// The number of groups that an interrupted run had saved.
    pub kept: usize,
}

/// Lists the cluster's keyspaces and logs with their definitions.
async fn groups(session: &Session) -> anyhow::Result<Vec<SavedGroup>> {
    let store = session.connect().await?;
    let keyspaces = definition::describe(&store, &[]).await.map_err(|status| store.refusal(&status))?;
    let logs =
        session.admin(Retry::Idempotent, async |client| client.list_logs(ListLogsRequest {}).await).await?;
    let logs = logs.logs.into_iter().map(|log| SavedGroup {
        id: log.id,
        name: log.name,
        is_log: true,
        replicas: log.replicas_wanted,
        ..SavedGroup::default()
    });
    Ok(keyspaces
        .into_iter()
        .map(|(id, definition)| SavedGroup::keyspace(id, definition))
        .chain(logs)
        .collect())
}

/// Returns the cluster's id and the groups to save.
async fn select(exclude: &[String], session: &Session) -> anyhow::Result<(u64, Vec<SavedGroup>)> {
    let cluster = session
        .admin(Retry::Idempotent, async |client| client.list_stores(ListStoresRequest {}).await)
        .await?;
    let mut groups = groups(session).await?;
    if let Some(name) = exclude.iter().find(|name| groups.iter().all(|group| group.name != **name)) {
        return Err(UsageError::new(format!("--exclude: there is no keyspace or log {name:?}")).into());
    }
    groups.retain(|group| !exclude.contains(&group.name));
    Ok((cluster.cluster, groups))
}

/// Handles a group that could not be saved. A keyspace that was deleted, or is being restored or imported, is skipped.
async fn skip_or_fail(group: &SavedGroup, error: anyhow::Error, session: &Session) -> anyhow::Result<()> {
    let (noun, name) = (Kind::of(group).noun(), &group.name);
    if !group.is_log
        && let Ok(store) = session.connect().await
        && let Ok(found) = store.look(name).await
        && found.is_none_or(|found| found.restore.is_some())
    {
        session.note(&format!(
            "keyspace {name} is left out: it was deleted, or its restore or import is not finished"
        ));
        return Ok(());
    }
    Err(error.context(format!(
        "{noun} {name}: the backup is not complete; run it again to go on, or leave it out with --exclude {name}"
    )))
}

/// Builds the manifest, with the definitions of the saved groups and the operators.
async fn complete(
    cluster: u64,
    selected: &[SavedGroup],
    entries: Vec<GroupEntry>,
    session: &Session,
) -> anyhow::Result<Manifest> {
    let saved: HashSet<_> = entries.iter().map(|entry| entry.name.as_str()).collect();
    // A keyspace may have been closed and then written to between the start of the backup and its own snapshot.
    let closed: HashSet<_> =
        groups(session).await?.iter().filter(|group| group.is_closed).map(|group| group.id).collect();
    let groups = selected.iter().filter(|group| saved.contains(group.name.as_str()));
    let groups = groups.map(|group| SavedGroup {
        is_closed: group.is_closed || closed.contains(&group.id),
        ..group.clone()
    });
    let catalogue =
        Catalogue { groups: groups.collect(), gone: Vec::new(), operators: operators(session).await? };
    if catalogue.operators.is_none() && !closed.is_empty() {
        session.note("the operators are not in the backup: only an admin may read them");
    }
    Ok(Manifest::new(cluster, entries, &catalogue))
}

/// Reads the operators; `None` if the caller may not.
async fn operators(session: &Session) -> anyhow::Result<Option<Operators>> {
    let store = session.connect().await?;
    let read = async {
        let request = SaveRequest { name: String::new(), operators: true };
        let chunks = KeyspacesClient::new(store.channel.clone()).save(request).await?.into_inner();
        chunks.map_ok(|chunk| chunk.data.to_vec()).try_concat().await
    };
    match read.await {
        Ok(bytes) => Ok(Some(Operators::decode(&bytes[..]).context("the operators cannot be decoded")?)),
        Err(status) if is_denied(&status) => Ok(None),
        Err(status) => Err(store.refusal(&status)),
    }
}

/// Saves all keyspaces and logs, their definitions and the operators. After an interruption, the same call completes the backup.
///
/// # Errors
/// The destination holds other data or cannot be written, or a store rejects a call.
pub async fn backup(
    session: &Session,
    to: &BackupLocation,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    Ok(run(session, to, options).await?)
}

async fn run(
    session: &Session,
    to: &BackupLocation,
    options: &BackupOptions,
) -> anyhow::Result<BackupReport> {
    let (user, exclude) = (options.user.as_deref(), &options.exclude);
    let (shown, cluster, (manifest, kept)) = match to {
        BackupLocation::Directory(dir) => {
            if manifest::is_in(dir) {
                return Err(unusable(
                    &dir.display(),
                    "there is a backup that is complete; a backup never replaces another; name a new directory",
                ));
            }
            let (cluster, groups) = select(exclude, session).await?;
            (dir.display().to_string(), cluster, to_directory(dir, cluster, &groups, user, session).await?)
        }
        BackupLocation::Storage(bucket) => {
            let (cluster, groups) = select(exclude, session).await?;
            let saved = upload::backup(bucket, cluster, &groups, user, session).await?;
            (bucket.place().to_string(), cluster, saved)
        }
    };
    let count = |kind| manifest.groups.iter().filter(|g| g.kind == kind).count();
    Ok(BackupReport {
        cluster: Hex(cluster).to_string(),
        directory: shown,
        keyspaces: count(Kind::Keyspace),
        logs: count(Kind::Log),
        bytes: manifest.groups.iter().map(|g| g.bytes).sum(),
        kept,
    })
}

/// Saves the groups. Returns the manifest, and the number of files reused from an earlier run.
async fn to_directory(
    dir: &Path,
    cluster: u64,
    groups: &[SavedGroup],
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<(Manifest, usize)> {
    let mut progress = Progress::open(dir, cluster)?;
    let failures = &session.failures;
    let task = session.begin("backup", "", &dir.display().to_string());
    let mut entries = Vec::new();
    let mut kept = 0;
    for (n, group) in groups.iter().enumerate() {
        task.at(n as u64, groups.len() as u64, "keyspaces");
        let kind = Kind::of(group);
        if let Some(entry) = progress.done(kind, &group.name, group.id) {
            entries.push(entry.clone());
            kept += 1;
            continue;
        }
        session.note(&format!("{} of {}: {} {}", n + 1, groups.len(), kind.noun(), group.name));
        let saved = async {
            match save(dir, group, user, session).await {
                Ok(entry) => progress.add(&entry).map(|()| Some(entry)),
                Err(error) => skip_or_fail(group, error, session).await.map(|()| None),
            }
        };
        entries.extend(failures.around_async(DriverStep::SaveGroup, saved).await?);
    }
    // Remove an earlier run's files of groups that have since been deleted.
    progress.remove_others(&entries)?;
    let manifest = complete(cluster, groups, entries, session).await?;
    failures.around(DriverStep::WriteManifest, || manifest.save(dir))?;
    progress.remove()?;
    Ok((manifest, kept))
}

async fn save(
    dir: &Path,
    group: &SavedGroup,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<GroupEntry> {
    let path = dir.join(Kind::of(group).file(&group.name));
    // An earlier run may have written the file and crashed before recording it.
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(anyhow::Error::new(error).context(format!("cannot remove {}", path.display())));
        }
        _ => {}
    }
    let last = if group.is_log {
        log_file::save(&group.name, &path, session).await?
    } else {
        SnapshotStream::as_cluster(&group.name, user, session).await?.save_to(&path).await?;
        file::revision(&path)?.unsigned_abs()
    };
    Ok(GroupEntry::new(group, last, manifest::digest(&path)?))
}
