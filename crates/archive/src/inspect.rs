//! `pontoon backup list` and `backup verify`: what a backup can restore, and whether it is intact. Neither needs a cluster.

use std::collections::{BTreeMap, HashSet};

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::Bucket;
use pontoon_cluster::{UsageError, one_line};
use serde::Serialize;

use crate::backup::manifest::{Kind, Manifest};
use crate::error::Error;
use crate::format::Hex;
use crate::restore::selection::{LISTED_AT_ONCE, check_key, choose};
use crate::restore::shelf::{BackupLocation, read_manifest};
use crate::{Catalogue, History, Inventory, SavedGroup, format_time, histories, verify_batches};

/// The result of [`list_backup`] and [`verify_backup`].
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct BackupListing {
    /// The keyspaces and logs, by history.
    pub groups: Vec<ListedGroup>,
    /// One message for each damaged or missing object. A listing finds only those that names and indexes reveal.
    pub problems: Vec<String>,
}

/// A keyspace or a log in a backup.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ListedGroup {
    /// The history that has the group.
    pub history: Option<String>,
    /// Keyspace or log.
    pub kind: Kind,
    /// The group's name.
    pub name: String,
    /// Its id, as 16 hex digits.
    pub id: String,
    /// Whether the keyspace is closed (private).
    pub closed: bool,
    /// The group was deleted, so only a restore to an earlier time finds it.
    pub deleted: bool,
    /// The contiguous ranges of restore points, oldest first.
    pub ranges: Vec<ListedRange>,
    /// The number of full and incremental pieces. Groups share the objects that hold small ones.
    pub objects: usize,
    /// The total length of the pieces.
    pub bytes: u64,
}

/// A contiguous range of restore points. Times are in RFC 3339.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ListedRange {
    /// The revision of the oldest restore point.
    pub first_revision: i64,
    /// The time of the oldest restore point.
    pub first_time: String,
    /// The revision of the newest restore point.
    pub last_revision: i64,
    /// The time of the newest restore point.
    pub last_time: String,
}

/// Lists the restore points of each keyspace and log, in all histories or in the named one.
///
/// # Errors
/// The location cannot be read, or holds no backup.
pub async fn list_backup(from: &BackupLocation, history: Option<&str>) -> Result<BackupListing, Error> {
    Ok(inspect(from, history, false).await?)
}

/// Like [`list_backup`], and also reads and checks every object. The backup is intact if the result has no problems.
///
/// # Errors
/// As for [`list_backup`].
pub async fn verify_backup(from: &BackupLocation, history: Option<&str>) -> Result<BackupListing, Error> {
    Ok(inspect(from, history, true).await?)
}

async fn inspect(
    shelf: &BackupLocation,
    name: Option<&str>,
    reads_all: bool,
) -> anyhow::Result<BackupListing> {
    let mut report = BackupListing::default();
    let mut found = match shelf {
        BackupLocation::Directory(_) => Vec::new(),
        BackupLocation::Storage(bucket) => histories(bucket).await?,
    };
    match shelf {
        BackupLocation::Storage(bucket) if !found.is_empty() => {
            if name.is_some() {
                found = vec![choose(bucket, found, name)?];
            }
            for history in &found {
                match check_key(bucket, history) {
                    Ok(()) => report.add_history(&bucket.below(&history.name), history, reads_all).await?,
                    Err(error) if found.len() == 1 => return Err(error),
                    Err(error) => report.problems.push(format!("history {}: {error}", history.name)),
                }
            }
        }
        _ if name.is_some() => {
            return Err(UsageError::new(
                "--history is for a continuous backup, and there is none; leave it out",
            )
            .into());
        }
        BackupLocation::Storage(bucket) => {
            report.add_one_off(shelf, read_manifest(bucket).await?, reads_all).await?;
        }
        BackupLocation::Directory(dir) => report.add_one_off(shelf, Manifest::read(dir)?, reads_all).await?,
    }
    Ok(report)
}

impl BackupListing {
    async fn add_one_off(
        &mut self,
        shelf: &BackupLocation,
        manifest: Manifest,
        reads_all: bool,
    ) -> anyhow::Result<()> {
        for (group, entry) in manifest.catalogue()?.groups.iter().zip(&manifest.groups) {
            let checked = match shelf {
                _ if !reads_all => Ok(()),
                BackupLocation::Directory(dir) => entry.check(&dir.join(&entry.file), &dir.display()),
                BackupLocation::Storage(_) => shelf.fetch(entry).await.map(drop),
            };
            self.problems.extend(checked.err().map(|error| one_line(&error)));
            let (revision, time) = (entry.last.cast_signed(), manifest.at.clone());
            let range = ListedRange {
                first_revision: revision,
                first_time: time.clone(),
                last_revision: revision,
                last_time: time,
            };
            let row = ListedGroup::new(group, vec![range], (1, entry.bytes));
            self.groups.push(ListedGroup { id: entry.id.clone(), ..row });
        }
        Ok(())
    }

    async fn add_history(
        &mut self,
        bucket: &Bucket,
        history: &History,
        reads_all: bool,
    ) -> anyhow::Result<()> {
        // Deleted groups are only in older catalogues.
        let (mut groups, mut live) = (BTreeMap::new(), HashSet::new());
        let times = Catalogue::times(bucket).await?;
        if times.is_empty() {
            self.problems.push(format!("history {} has no catalogue", history.name));
        }
        let mut catalogues = stream::iter(times).map(|at_ms| Catalogue::read(bucket, at_ms)).buffered(8);
        while let Some(catalogue) = catalogues.next().await {
            match catalogue {
                Ok(Some(catalogue)) => {
                    live = catalogue.groups.iter().map(|group| group.id).collect();
                    groups.extend(catalogue.groups.into_iter().map(|group| (group.id, group)));
                }
                // A running store has pruned it.
                Ok(None) => {}
                Err(error) => self.problems.push(error.to_string()),
            }
        }
        let inventory = Inventory::load(bucket).await?;
        self.problems.extend_from_slice(inventory.problems());
        if reads_all {
            for (ids, error) in verify_batches(bucket, None).await?.damaged {
                self.problems.push(format!("{}: {error}", names(&ids, &groups)));
            }
        }
        let check =
            async |group| inspect_group(bucket, &inventory, group, live.contains(&group.id), reads_all).await;
        let concurrency = if reads_all { 4 } else { LISTED_AT_ONCE };
        let mut checked = stream::iter(groups.values()).map(check).buffered(concurrency);
        while let Some(checked) = checked.next().await {
            let (row, problems) = checked?;
            self.problems.extend(
                problems.iter().map(|problem| format!("{} {}: {problem}", row.kind.noun(), row.name)),
            );
            if !row.deleted || row.objects > 0 {
                self.groups.push(ListedGroup { history: Some(history.name.clone()), ..row });
            }
        }
        Ok(())
    }
}

/// Names the first few of the groups in a batch.
fn names(ids: &[u64], groups: &BTreeMap<u64, SavedGroup>) -> String {
    const NAMED_MAX: usize = 5;
    let name = |id: &u64| match groups.get(id) {
        Some(group) => format!("{} {}", Kind::of(group).noun(), group.name),
        None => format!("group {}", Hex(*id)),
    };
    let named = ids.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    if ids.len() > NAMED_MAX { format!("{named} and {} more", ids.len() - NAMED_MAX) } else { named }
}

/// Returns a group's row and its problems.
async fn inspect_group(
    bucket: &Bucket,
    inventory: &Inventory,
    group: &SavedGroup,
    is_live: bool,
    reads_all: bool,
) -> anyhow::Result<(ListedGroup, Vec<String>)> {
    let found = inventory.survey(group.id).await?;
    let mut problems = if reads_all { found.verify_objects(bucket, group).await } else { Vec::new() };
    if found.piece_count == 0 && is_live {
        problems.push(
            "the backup has nothing of it: it is new, or being imported, or its objects were deleted".into(),
        );
    } else if found.piece_count > 0 && !found.is_latest_restorable {
        problems.push("objects are missing, so its newest changes cannot be restored".into());
    }
    for pair in found.ranges.windows(2) {
        let (from, to) = (format_time(pair[0].last.at_ms), format_time(pair[1].first.at_ms));
        problems.push(format!("objects are missing between {from} and {to}"));
    }
    let range = |range: &crate::Range| ListedRange {
        first_revision: range.first.revision,
        first_time: format_time(range.first.at_ms),
        last_revision: range.last.revision,
        last_time: format_time(range.last.at_ms),
    };
    let size = (usize::try_from(found.piece_count)?, found.bytes);
    Ok((
        ListedGroup {
            deleted: !is_live,
            ..ListedGroup::new(group, found.ranges.iter().map(range).collect(), size)
        },
        problems,
    ))
}

impl ListedGroup {
    fn new(group: &SavedGroup, ranges: Vec<ListedRange>, (objects, bytes): (usize, u64)) -> Self {
        let (kind, name, id) = (Kind::of(group), group.name.clone(), Hex(group.id).to_string());
        Self {
            history: None,
            kind,
            name,
            id,
            closed: group.is_closed,
            deleted: false,
            ranges,
            objects,
            bytes,
        }
    }
}
