//! A one-off backup, in a directory or in object storage. It has the layout of a continuous backup, with a
//! single restore point.
//!
//! Each group becomes one full copy in `copies/`, streamed from a store. The catalogue (the backup's
//! manifest) is written last, and marks the backup as complete. An interrupted backup has no catalogue and
//! cannot be restored; the next run keeps its finished copies.
//!
//! Each group is internally consistent, but the snapshots of two groups can be as far apart as the duration
//! of the backup.

use std::collections::{HashMap, HashSet};

use futures_util::TryStreamExt as _;
use futures_util::future::LocalBoxFuture;
use pontoon_bucket::{Bucket, DIRECTORY_OWNER};
use pontoon_common::UsageError;
use pontoon_kv::internal::Ownership;
use pontoon_node::internal::DriverStep;
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::logs_client::LogsClient;
use pontoon_proto::v1::{
    DescribeLogRequest, HealthRequest, ListLogsRequest, ListStoresRequest, Log, NewKeyspace,
};
use serde::Serialize;
use tonic::{Code, Response};

use crate::compat::manifest::MANIFEST;
use crate::error::{Error, unusable};
use crate::format::catalogue::{Extras, GroupKind};
use crate::format::{Hex, history, keys, piece};
use crate::operators::read_operators;
use crate::reader::location::BackupLocation;
use crate::reader::selection::check_key;
use crate::reader::survey::check_copy;
use crate::session::{Channel, Retry, Session, Store, is_denied, require_current};
use crate::snapshot::definition;
use crate::{Catalogue, SavedGroup, histories, now_ms};

mod copy;
pub(crate) mod export;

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
    /// The total size of the saved keyspaces and logs, in bytes.
    pub bytes: u64,
    /// The number of groups that an earlier, interrupted run of this backup had already saved.
    pub kept: usize,
}

/// Saves all keyspaces and logs, their definitions and the operators. After an interruption, the same call completes the backup.
///
/// # Errors
/// The destination holds other data or cannot be written, or a store rejects a call.
pub fn backup<'a>(
    session: &'a Session,
    to: &'a BackupLocation,
    options: &'a BackupOptions,
) -> LocalBoxFuture<'a, Result<BackupReport, Error>> {
    Box::pin(async move { Ok(run(session, &to.bucket(), options).await?) })
}

async fn run(session: &Session, root: &Bucket, options: &BackupOptions) -> anyhow::Result<BackupReport> {
    let list_stores =
        session.admin(Retry::Idempotent, async |client| client.list_stores(ListStoresRequest {}).await);
    let cluster = Hex(list_stores.await?.cluster).to_string();
    let groups = select_groups(&options.exclude, session).await?;
    let bucket = open_history(root, &cluster).await?;
    if root.key_id().is_none() && root.is_directory() {
        session.note("warning: the backup is not encrypted, and holds all keys, values and password hashes; see --encryption-key");
    }
    if root.key_id().is_some() && reads_data_keys(session).await? {
        keys::begin(&bucket).await?;
    }
    let earlier = piece::copies(&bucket).map_ok(|(group, piece, bytes)| (group, (piece, bytes)));
    let mut earlier: HashMap<_, _> = earlier.try_collect().await?;

    let directory = root.place().to_string();
    let progress = session.begin("backup", "", &directory);
    let (mut saved, mut copies, mut kept, mut bytes, mut first_ms) = (Vec::new(), Vec::new(), 0, 0, now_ms());
    for (n, group) in groups.iter().enumerate() {
        progress.at(n as u64, groups.len() as u64, "keyspaces");
        let (piece, length) = match earlier.remove(&group.id) {
            Some(copy)
                if is_unchanged(group, &copy.0, session).await
                    && check_copy(&bucket, group, copy).await.is_ok() =>
            {
                kept += 1;
                copy
            }
            _ => {
                session.note(&format!(
                    "{} of {}: {} {}",
                    n + 1,
                    groups.len(),
                    GroupKind::of(group).noun(),
                    group.name
                ));
                let save = async {
                    match copy::save(&bucket, group, options.user.as_deref(), session).await {
                        Ok(copy) => Ok(Some(copy)),
                        Err(error) => skip_or_fail(group, error, session).await.map(|()| None),
                    }
                };
                let Some(copy) = session.failures.around_async(DriverStep::SaveGroup, save).await? else {
                    continue;
                };
                copy
            }
        };
        copies.push((group.id, piece));
        saved.push(group.clone());
        (bytes, first_ms) = (bytes + length, first_ms.min(piece.at_ms));
    }
    if saved.is_empty() {
        return Err(UsageError::new("there is nothing to back up: every keyspace and log is left out").into());
    }

    delete_others(&bucket, &copies).await?;
    let logs = saved.iter().filter(|group| group.is_log).count();
    let report = BackupReport { cluster, directory, keyspaces: saved.len() - logs, logs, bytes, kept };
    // Date the catalogue (the backup's manifest) at the time of the first full copy. `restore --at` refuses
    // times before the catalogue's, and must accept every time that `backup list` shows.
    let (name, catalogue) = (Catalogue::object(first_ms), build_catalogue(saved, session).await?);
    let revoked = session.with_failover(async |store| definition::orphaned_revocations(&store).await).await?;
    let lineages = session.lineages().await?;
    let catalogue = catalogue.to_bytes_with(&Extras { revoked, lineages, ..Extras::default() });
    session.failures.around_async(DriverStep::WriteManifest, bucket.put(&name, catalogue.into())).await?;
    Ok(report)
}

/// Deletes all but these groups' copies and their keys. An earlier run may have left damaged or partial copies, or copies of
/// groups that have since been deleted.
async fn delete_others(history: &Bucket, copies: &[(u64, piece::Piece)]) -> anyhow::Result<()> {
    let owners: HashSet<_> = copies.iter().map(|(group, _)| *group).chain([DIRECTORY_OWNER]).collect();
    let keys = history.data_keys().await?.into_iter().filter(|key| owners.contains(&key.owner));
    let kept: HashSet<_> =
        copies.iter().map(|(group, piece)| piece.copy(*group)).chain(keys.map(|key| key.object())).collect();
    let mut others: Vec<_> = history.list("", None).map_ok(|object| object.name).try_collect().await?;
    others.retain(|name| name != history::IDENTITY && !kept.contains(name));
    history.delete(others).await?;
    Ok(())
}

/// Whether the cluster can no longer be rolled back to release 0.4, which cannot read a backup with data keys.
async fn reads_data_keys(session: &Session) -> anyhow::Result<bool> {
    let request = HealthRequest { alone: true, ..HealthRequest::default() };
    let health =
        session.admin(Retry::Idempotent, async |client| client.health(request.clone()).await).await?;
    let version = health.cluster_version.split('.').map(|number| number.parse().unwrap_or(0));
    Ok(version.ge([0_u32, 5]))
}

/// Returns the history (the directory of one backup's objects) of an interrupted backup of this cluster, or
/// creates one in an empty location.
async fn open_history(root: &Bucket, cluster: &str) -> anyhow::Result<Bucket> {
    let refuse = |why: &str| Err(unusable(root.place(), &format!("{why}; name a new directory or prefix")));
    let complete = "it holds a complete backup, and a backup never replaces another";
    match &histories(root).await?[..] {
        [] if root.get(MANIFEST).await?.is_some() => refuse(complete),
        [] => {
            let mut objects = root.list("", None);
            while let Some(object) = objects.try_next().await? {
                // Tolerate the temporary file of the backup's first object, which a crashed run can leave
                // behind.
                if !object.name.ends_with("/IDENTITY.part") {
                    return refuse("it is not empty, and holds no backup that this release can continue");
                }
            }
            Ok(history::create_one_off(root, cluster).await?)
        }
        [history] if history.is_one_off() => {
            let bucket = root.below(&history.name);
            if !Catalogue::times(&bucket).await?.is_empty() {
                return refuse(complete);
            }
            if history.cluster != cluster {
                return refuse(&format!(
                    "it holds an unfinished backup of the cluster {}, not of {cluster}",
                    history.cluster
                ));
            }
            check_key(root, history).map(|()| bucket)
        }
        _ => refuse("it holds a continuous backup, or several backups"),
    }
}

/// Whether a keyspace has had no write since an interrupted run saved `piece`. A backup must have every write that preceded the
/// run which completes it, so any other group is saved again.
async fn is_unchanged(group: &SavedGroup, piece: &piece::Piece, session: &Session) -> bool {
    let look = async |store: Store| store.look(&group.name).await;
    !group.is_log
        && session
            .with_failover(look)
            .await
            .ok()
            .flatten()
            .is_some_and(|it| (it.id, it.revision) == (group.id, piece.revision))
}

/// Lists the cluster's keyspaces and logs with their definitions.
async fn list_groups(session: &Session) -> anyhow::Result<Vec<SavedGroup>> {
    let describe =
        async |store| definition::describe(&store, &[]).await.map_err(|status| store.refusal(&status));
    let keyspaces = session.with_failover(describe).await?;
    let list = async |channel: Channel| {
        let mut client = LogsClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        match client.list_log_definitions(ListLogsRequest {}).await {
            Err(status) if is_denied(&status) => {}
            listed => {
                return Ok(require_current(listed?)?
                    .map(|it| it.keyspaces.into_iter().map(definition::of).collect()));
            }
        }
        // The logs of release 0.4 have only a replica count.
        let listed = AdminClient::new(channel)
            .max_decoding_message_size(usize::MAX)
            .list_logs(ListLogsRequest {})
            .await;
        let definition = |log: Log| {
            (log.id, NewKeyspace { name: log.name, replicas: log.replicas_wanted, ..Default::default() })
        };
        Ok(require_current(listed?)?.map(|it| Vec::from_iter(it.logs.into_iter().map(definition))))
    };
    let logs = session.call(Retry::Idempotent, list).await?.into_iter();
    let logs =
        logs.map(|(id, definition)| SavedGroup { is_log: true, ..SavedGroup::keyspace(id, definition) });
    Ok(keyspaces
        .into_iter()
        .map(|(id, definition)| SavedGroup::keyspace(id, definition))
        .chain(logs)
        .collect())
}

/// Returns the groups to save.
async fn select_groups(exclude: &[String], session: &Session) -> anyhow::Result<Vec<SavedGroup>> {
    let mut groups = list_groups(session).await?;
    if let Some(name) = exclude.iter().find(|name| groups.iter().all(|group| group.name != **name)) {
        return Err(UsageError::new(format!("--exclude: there is no keyspace or log {name:?}")).into());
    }
    groups.retain(|group| !exclude.contains(&group.name));
    Ok(groups)
}

/// Handles a failure to save a group. Returns `Ok`, so that the backup skips it, if it was
/// deleted or is still being restored or imported. Otherwise returns the error with advice.
async fn skip_or_fail(group: &SavedGroup, error: anyhow::Error, session: &Session) -> anyhow::Result<()> {
    let (noun, name) = (GroupKind::of(group).noun(), &group.name);
    let is_unserved = async {
        if !group.is_log {
            let found = session.connect().await?.look(name).await?;
            return Ok(found.is_none_or(|found| Ownership::of(&found).is_incoming()));
        }
        let request = DescribeLogRequest { name: name.clone() };
        let describe = async |client: &mut AdminClient<_>| match client.describe_log(request.clone()).await {
            Err(status) if status.code() == Code::NotFound => Ok(Response::new(true)),
            found => Ok(found?.map(|found| found.incoming)),
        };
        session.admin(Retry::Idempotent, describe).await
    };
    if is_unserved.await.unwrap_or(false) {
        session.note(&format!(
            "{noun} {name} is left out: it was deleted, or its restore or import is not finished"
        ));
        return Ok(());
    }
    Err(error.context(format!(
        "{noun} {name}: the backup is not complete; run it again to continue, or leave it out with --exclude {name}"
    )))
}

/// Builds the catalogue of the saved groups, with the access rules that apply now, and the operators.
async fn build_catalogue(mut groups: Vec<SavedGroup>, session: &Session) -> anyhow::Result<Catalogue> {
    // Read the access rules again. If a keyspace was made private after the backup began, its snapshot may
    // hold private data, and must not be restored as public.
    let mut latest: HashMap<_, _> =
        list_groups(session).await?.into_iter().map(|group| (group.id, group)).collect();
    for group in &mut groups {
        if let Some(latest) = latest.remove(&group.id) {
            group.tighten_access(latest);
        }
    }
    let operators = session.with_failover(read_operators).await?;
    if operators.is_none() && groups.iter().any(|group| group.is_closed) {
        session.note("the operators are not in the backup: only an admin may read them");
    }
    Ok(Catalogue { groups, gone: Vec::new(), operators })
}
