//! Backs up to object storage. The files are those of a directory backup, and are streamed without touching the local disk.
//!
//! Each upload is atomic. Objects cannot be appended to, so `PROGRESS` is rewritten every few seconds. A resumed backup saves
//! any file that it does not list yet again.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, Upload};
use pontoon_node::DriverStep;
use ring::digest::{Context, SHA256};

use super::manifest::{GroupEntry, Kind, MANIFEST, Manifest, PROGRESS, hex, parse_progress, progress_text};
use super::{complete, skip_or_fail};
use crate::SavedGroup;
use crate::error::unusable;
use crate::format::Hex;
use crate::session::Session;
use crate::snapshot::download::SnapshotStream;
use crate::snapshot::log_file;

/// The interval between rewrites of `PROGRESS`.
const NOTED_EVERY: Duration = Duration::from_secs(5);

/// Saves the groups. Returns the manifest, and the number of files reused from an earlier run.
pub(crate) async fn backup(
    bucket: &Bucket,
    cluster: u64,
    groups: &[SavedGroup],
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<(Manifest, usize)> {
    let place = bucket.place();
    if bucket.get(MANIFEST).await?.is_some() {
        return Err(unusable(
            place,
            "there is a backup that is complete; a backup never replaces another; name a new prefix",
        ));
    }
    let earlier = match bucket.get(PROGRESS).await? {
        Some(text) => parse_progress(&String::from_utf8_lossy(&text), cluster, place)?,
        None if bucket.list("", None).try_next().await?.is_some() => {
            return Err(unusable(place, "it is not empty and holds no backup; name a new prefix"));
        }
        None => Vec::new(),
    };
    bucket.put(PROGRESS, progress_text(cluster, &earlier)?.into()).await?;
    let failures = &session.failures;
    let task = session.begin("backup", "", &place.to_string());
    let (mut entries, mut kept, mut noted) = (Vec::new(), 0, Instant::now());
    for (n, group) in groups.iter().enumerate() {
        task.at(n as u64, groups.len() as u64, "keyspaces");
        let (id, kind) = (Hex(group.id).to_string(), Kind::of(group));
        let is_this = |e: &&GroupEntry| e.kind == kind && e.name == group.name && e.id == id;
        if let Some(entry) = earlier.iter().rev().find(is_this) {
            entries.push(entry.clone());
            kept += 1;
            continue;
        }
        session.note(&format!("{} of {}: {} {}", n + 1, groups.len(), kind.noun(), group.name));
        let saved = async {
            match save(bucket, group, user, session).await {
                Ok(entry) => entries.push(entry),
                Err(error) => skip_or_fail(group, error, session).await?,
            }
            if noted.elapsed() >= NOTED_EVERY {
                noted = Instant::now();
                bucket.put(PROGRESS, progress_text(cluster, &entries)?.into()).await?;
            }
            anyhow::Ok(())
        };
        let saved = failures.around_async(DriverStep::SaveGroup, saved).await;
        if saved.is_err() {
            // Best effort, so that the next run can resume. If this write fails too, the original error is still reported.
            let _ = bucket.put(PROGRESS, progress_text(cluster, &entries)?.into()).await;
        }
        saved?;
    }
    // Remove an earlier run's files of groups that have since been deleted.
    let gone = earlier.iter().filter(|e| entries.iter().all(|entry| entry.file != e.file));
    bucket.delete(gone.map(|entry| entry.file.clone()).collect()).await?;
    let manifest = complete(cluster, groups, entries, session).await?;
    let written = async { anyhow::Ok(bucket.put(MANIFEST, manifest.text()?.into()).await?) };
    failures.around_async(DriverStep::WriteManifest, written).await?;
    bucket.delete(vec![PROGRESS.to_owned()]).await?;
    Ok((manifest, kept))
}

async fn save(
    bucket: &Bucket,
    group: &SavedGroup,
    user: Option<&str>,
    session: &Session,
) -> anyhow::Result<GroupEntry> {
    let file = Kind::of(group).file(&group.name);
    let (mut upload, mut sum, mut length) = (None::<Upload>, Context::new(&SHA256), 0);
    let mut put = async |bytes: Bytes, estimate: u64| {
        sum.update(&bytes);
        length += bytes.len() as u64;
        anyhow::Ok(upload.get_or_insert_with(|| bucket.upload(&file, estimate)).write(bytes).await?)
    };
    let last = if group.is_log {
        log_file::read(&group.name, session, async |bytes| put(bytes.into(), 0).await).await
    } else {
        SnapshotStream::as_cluster(&group.name, user, session).await?.write(put).await.map(i64::unsigned_abs)
    };
    match upload {
        Some(upload) if last.is_ok() => _ = upload.finish().await?,
        Some(upload) => upload.abort().await,
        None => {}
    }
    Ok(GroupEntry::new(group, last?, (length, hex(sum.finish().as_ref()))))
}
