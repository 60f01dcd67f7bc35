//! Copies one tenant from a backup into a one-off backup of its own, under a key that opens nothing else.

use std::io::Read as _;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use pontoon_bucket::Bucket;
use pontoon_kv::archive::{FullCopy, Moment};
use serde::Serialize;

use super::copy::CopyWriter;
use super::{delete_others, open_history};
use crate::error::{Error, unusable};
use crate::format::catalogue::GroupKind;
use crate::format::keys;
use crate::reader::location::BackupLocation;
use crate::reader::selection::{Data, Query, select};
use crate::reader::survey::check_copy;
use crate::snapshot::Scratch;
use crate::{Catalogue, Piece, RestorePoint, SavedGroup, Until, format_time};

const CHUNK_BYTES: u64 = 1 << 20;

/// The options of [`export_backup`].
#[derive(Clone, Debug, Default)]
pub struct BackupExportOptions {
    /// The log, or the keyspace that is exported with its shards.
    pub keyspace: String,
    /// The restore point to export.
    pub at: Until,
    /// The history to read, if the location has several.
    pub history: Option<String>,
}

/// The result of [`export_backup`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct BackupExportReport {
    /// The directory or URL of the new backup.
    pub directory: String,
    /// The id of the key that opens it.
    pub key: String,
    /// Its keyspaces, or its log.
    pub groups: Vec<ExportedGroup>,
}

/// A keyspace or a log in an exported backup.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ExportedGroup {
    /// Keyspace or log.
    pub kind: GroupKind,
    /// The group's name.
    pub name: String,
    /// The exported revision. For a log, the index of its last change.
    pub revision: i64,
    /// A time by which that revision was committed, in RFC 3339.
    pub time: String,
    /// The size of its copy, in bytes.
    pub bytes: u64,
}

/// Writes a one-off backup that has only one tenant, and no operators. It needs no cluster. After an interruption, the same call
/// completes the export.
///
/// # Errors
/// `to` has no key of its own or holds other data, or `from` lacks the restore point.
pub fn export_backup<'a>(
    from: &'a BackupLocation,
    to: &'a BackupLocation,
    options: &'a BackupExportOptions,
) -> LocalBoxFuture<'a, Result<BackupExportReport, Error>> {
    Box::pin(async move { Ok(run(&from.bucket(), &to.bucket(), options).await?) })
}

async fn run(
    from: &Bucket,
    to: &Bucket,
    options: &BackupExportOptions,
) -> anyhow::Result<BackupExportReport> {
    let Some(key) = to.key_id().filter(|key| !from.has_key(Some(key))) else {
        return Err(unusable(
            to.place(),
            "an export needs a key of its own; `openssl rand -hex 32` makes one",
        ));
    };
    let query = Query {
        until: options.at,
        history: options.history.as_deref(),
        keyspace: Some(&options.keyspace),
        may_name_log: true,
        with_shards: true,
        ..Query::default()
    };
    let backup = select(from, query).await?;
    let empty = backup.empty.iter().map(|name| (name, "the backup has nothing of it at that point"));
    if let Some((name, why)) =
        backup.failed.iter().map(|(it, why)| (&it.name, why.as_str())).chain(empty).next()
    {
        return Err(unusable(from.place(), &format!("{name} cannot be exported: {why}")));
    }
    let history = open_history(to, &backup.cluster).await?;
    keys::begin(&history).await?;
    let (mut groups, mut copies) = (Vec::new(), Vec::new());
    for (group, data) in &backup.groups {
        let Data::Pieces(_, point) = data else {
            return Err(unusable(
                from.place(),
                "a backup with a MANIFEST cannot be exported; restore it, and back it up again",
            ));
        };
        let (piece, bytes) = copy(&history, group, data, point).await?;
        check_copy(&history, group, (piece, bytes))
            .await
            .with_context(|| format!("the copy of {}", group.name))?;
        let (kind, name, time) = (GroupKind::of(group), group.name.clone(), format_time(piece.at_ms));
        groups.push(ExportedGroup { kind, name, revision: piece.revision, time, bytes });
        copies.push((group.id, piece));
    }
    delete_others(&history, &copies).await?;
    let first_ms = copies.iter().map(|(_, piece)| piece.at_ms).min().unwrap_or_default();
    let saved = backup.groups.into_iter().map(|(group, _)| group).collect();
    let catalogue = Catalogue { groups: saved, ..Catalogue::default() };
    history.put(&Catalogue::object(first_ms), catalogue.to_bytes().into()).await?;
    Ok(BackupExportReport { directory: to.place().to_string(), key, groups })
}

/// Joins the pieces of a restore point into one full copy. Returns the copy's metadata and the object's size.
async fn copy(
    history: &Bucket,
    group: &SavedGroup,
    data: &Data,
    point: &RestorePoint,
) -> anyhow::Result<(Piece, u64)> {
    let (scratch, revision) = (data.copy_to(group, Scratch::new()?).await?, point.plan.revision);
    let compactions = point.plan.pieces.iter().map(|(piece, _)| piece.compact_revision);
    let compact_revision = match group.is_log {
        true => compactions.filter(|trimmed_at| *trimmed_at <= revision).max(),
        false => compactions.max().map(|compacted| compacted.min(revision)),
    };
    // A Raft position only orders the pieces of a group, and this backup has just one.
    let position =
        (Moment { term: 0, index: revision.unsigned_abs() }, revision, compact_revision.unwrap_or(-1));
    let file = std::fs::File::open(scratch.path())?;
    let (length, fence) = (file.metadata()?.len(), data.owner(group).await.fence);
    let mut writer = CopyWriter::begin(history, group.id, position, point.at_ms, length, fence).await?;
    let payload = async {
        let mut keyspace = (!group.is_log).then(FullCopy::default);
        loop {
            let mut chunk = Vec::new();
            if (&file).take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
                break;
            }
            let bytes = match &mut keyspace {
                Some(keyspace) => keyspace.feed(&chunk)?,
                None => Bytes::from(chunk),
            };
            writer.write(bytes).await?;
        }
        writer.write(keyspace.map(FullCopy::finish).transpose()?.unwrap_or_default()).await
    };
    let payload = payload.await;
    writer.end(payload).await
}
