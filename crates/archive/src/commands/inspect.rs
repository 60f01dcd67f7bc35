//! Lists the restore points of a backup, and verifies its objects. Neither needs a cluster.

use std::collections::{BTreeMap, HashSet};

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use pontoon_bucket::Bucket;
use pontoon_common::one_line;
use serde::Serialize;

use crate::compat::manifest::Manifest;
use crate::error::Error;
use crate::format::catalogue::GroupKind;
use crate::format::{Hex, keys};
use crate::reader::location::BackupLocation;
use crate::reader::selection::{
    CONCURRENT_LISTINGS, Query, check_key, choose_history, no_catalogue, no_histories,
};
use crate::{Catalogue, History, Inventory, SavedGroup, format_time, histories, verify_batches};

/// The result of [`list_backup`] and [`verify_backup`].
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct BackupListing {
    /// The keyspaces and logs, grouped by history (one cluster's continuous backup, or one one-off backup).
    pub groups: Vec<ListedGroup>,
    /// One message for each damaged or missing object. [`list_backup`] finds only the problems that object
    /// names and indexes reveal.
    pub problems: Vec<String>,
    /// The gaps in the restore points that a compaction explains. Each is also one of the `problems`.
    pub compaction_gaps: Vec<CompactionGap>,
}

/// Revisions that cannot be restored, because they were compacted before their upload, or their objects were deleted.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct CompactionGap {
    /// The name of the history that contains the keyspace.
    pub history: String,
    /// The keyspace's name.
    pub name: String,
    /// The keyspace's id, as 16 hex digits.
    pub id: String,
    /// The revision of the last restore point before the gap.
    pub after_revision: i64,
    /// The revision of the first restore point after the gap.
    pub before_revision: i64,
}

/// A keyspace or a log in a backup.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ListedGroup {
    /// The name of the history (one cluster's continuous backup, or one one-off backup) that contains the
    /// group.
    pub history: Option<String>,
    /// Keyspace or log.
    pub kind: GroupKind,
    /// The group's name.
    pub name: String,
    /// The group's id, as 16 hex digits.
    pub id: String,
    /// Whether the keyspace is closed (private).
    pub closed: bool,
    /// The group was deleted, so only a restore to an earlier time finds it.
    pub deleted: bool,
    /// The contiguous ranges of restore points, oldest first.
    pub ranges: Vec<ListedRange>,
    /// The number of the group's full and incremental backups. Despite the name, the bucket may have fewer
    /// objects, because small backups of many groups share one.
    pub objects: usize,
    /// The total size of the group's full and incremental backups, in bytes.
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
pub fn list_backup<'a>(
    from: &'a BackupLocation,
    history: Option<&'a str>,
) -> LocalBoxFuture<'a, Result<BackupListing, Error>> {
    Box::pin(async move { Ok(inspect(&from.bucket(), history, false).await?) })
}

/// Like [`list_backup`], and also reads and checks every object. The backup is intact if the result has no problems.
///
/// # Errors
/// As for [`list_backup`].
pub fn verify_backup<'a>(
    from: &'a BackupLocation,
    history: Option<&'a str>,
) -> LocalBoxFuture<'a, Result<BackupListing, Error>> {
    Box::pin(async move { Ok(inspect(&from.bucket(), history, true).await?) })
}

async fn inspect(root: &Bucket, name: Option<&str>, verifies: bool) -> anyhow::Result<BackupListing> {
    let (mut listing, mut found) = (BackupListing::default(), histories(root).await?);
    if found.is_empty() {
        let manifest = Manifest::read(root).await?;
        if name.is_some() {
            return Err(no_histories(root));
        }
        listing.add_manifest(root, manifest, verifies).await?;
    } else if name.is_some() {
        found = vec![choose_history(root, found, Query { history: name, ..Query::default() })?];
    }
    for history in &found {
        match check_key(root, history) {
            Ok(()) => listing.add_history(&root.below(&history.name), history, verifies).await?,
            Err(error) if found.len() == 1 => return Err(error),
            Err(error) => listing.problems.push(format!("history {}: {error}", history.name)),
        }
    }
    Ok(listing)
}

impl BackupListing {
    async fn add_manifest(
        &mut self,
        root: &Bucket,
        manifest: Manifest,
        verifies: bool,
    ) -> anyhow::Result<()> {
        for (group, entry) in manifest.catalogue()?.groups.iter().zip(&manifest.groups) {
            if verifies && let Err(error) = entry.copy_to(root, std::io::sink()).await {
                self.problems.push(one_line(&error));
            }
            let (revision, time) = (entry.last.cast_signed(), manifest.at.clone());
            let range = ListedRange {
                first_revision: revision,
                first_time: time.clone(),
                last_revision: revision,
                last_time: time,
            };
            self.groups.push(ListedGroup::new(group, vec![range], (1, entry.bytes)));
        }
        Ok(())
    }

    async fn add_history(
        &mut self,
        bucket: &Bucket,
        history: &History,
        verifies: bool,
    ) -> anyhow::Result<()> {
        // Read all catalogues (backup manifests), because the newest does not list deleted groups.
        let (mut groups, mut live, mut restored) = (BTreeMap::new(), HashSet::new(), HashSet::new());
        let times = Catalogue::times(bucket).await?;
        if times.is_empty() {
            self.problems.push(no_catalogue(history));
        }
        let mut catalogues =
            stream::iter(times).map(|at_ms| Catalogue::read_with_extras(bucket, at_ms)).buffered(8);
        while let Some(catalogue) = catalogues.next().await {
            match catalogue {
                Ok(Some((catalogue, extras))) => {
                    restored = extras.restored.into_iter().collect();
                    live = catalogue.groups.iter().map(|group| group.id).collect();
                    groups.extend(catalogue.groups.into_iter().map(|group| (group.id, group)));
                }
                // A running store has pruned this catalogue since the listing.
                Ok(None) => {}
                Err(error) => self.problems.push(error.to_string()),
            }
        }
        let erased = keys::erased(bucket).await?;
        groups.retain(|id, _| !erased.contains(id));
        for key in bucket.data_keys().await?.iter().filter(|key| erased.contains(&key.owner)) {
            self.problems
                .push(format!("{} is the data key of an erased group; erase the group again", key.object()));
        }
        let inventory = Inventory::load(bucket).await?;
        self.problems.extend_from_slice(inventory.problems());
        if verifies {
            for (ids, error) in verify_batches(bucket, None).await?.damaged {
                self.problems.push(format!("{}: {error}", names(&ids, &groups)));
            }
        }
        let check =
            async |group| inspect_group(bucket, &inventory, group, live.contains(&group.id), verifies).await;
        let concurrency = if verifies { 4 } else { CONCURRENT_LISTINGS };
        let mut by_name: Vec<_> = groups.values().collect();
        by_name.sort_by_key(|group| (group.is_log, &group.name));
        let mut checked = stream::iter(by_name).map(check).buffered(concurrency);
        while let Some(checked) = checked.next().await {
            let InspectedGroup { row, mut problems, compacted } = checked?;
            self.compaction_gaps.extend(compacted.into_iter().map(|(after_revision, before_revision)| {
                let (history, name, id) = (history.name.clone(), row.name.clone(), row.id.clone());
                CompactionGap { history, name, id, after_revision, before_revision }
            }));
            // A keyspace has no backup while a restore or an import fills it.
            if row.objects == 0 && u64::from_str_radix(&row.id, 16).is_ok_and(|id| restored.contains(&id)) {
                problems.clear();
            }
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
        Some(group) => format!("{} {}", GroupKind::of(group).noun(), group.name),
        None => format!("group {}", Hex(*id)),
    };
    let named = ids.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    if ids.len() > NAMED_MAX { format!("{named} and {} more", ids.len() - NAMED_MAX) } else { named }
}

/// One group's part of a [`BackupListing`].
struct InspectedGroup {
    row: ListedGroup,
    /// Messages about its damaged or missing objects.
    problems: Vec<String>,
    /// The revisions on both sides of each gap that a compaction explains.
    compacted: Vec<(i64, i64)>,
}

async fn inspect_group(
    bucket: &Bucket,
    inventory: &Inventory,
    group: &SavedGroup,
    is_live: bool,
    verifies: bool,
) -> anyhow::Result<InspectedGroup> {
    let found = inventory.survey(group.id).await?;
    let mut problems = if verifies { found.verify_objects(bucket, group).await } else { Vec::new() };
    if found.piece_count == 0 && is_live {
        problems.push("the backup has nothing of it: it is new, or its objects were deleted".into());
    } else if found.piece_count > 0 && !found.is_latest_restorable {
        problems.push("objects are missing, so its newest changes cannot be restored".into());
    }
    let mut compacted = Vec::new();
    for pair in found.ranges.windows(2) {
        let (from, to) = (format_time(pair[0].last.at_ms), format_time(pair[1].first.at_ms));
        let (last, first) = (pair[0].last.revision, pair[1].first.revision);
        problems.push(if pair[1].follows_compaction {
            compacted.push((last, first));
            format!(
                "the revisions between {last} ({from}) and {first} ({to}) cannot be restored: they were compacted before their \
                 upload, or their objects were deleted"
            )
        } else {
            format!("objects are missing between {from} and {to}")
        });
    }
    let range = |range: &crate::Range| ListedRange {
        first_revision: range.first.revision,
        first_time: format_time(range.first.at_ms),
        last_revision: range.last.revision,
        last_time: format_time(range.last.at_ms),
    };
    let size = (usize::try_from(found.piece_count)?, found.bytes);
    let row = ListedGroup {
        deleted: !is_live,
        ..ListedGroup::new(group, found.ranges.iter().map(range).collect(), size)
    };
    Ok(InspectedGroup { row, problems, compacted })
}

impl ListedGroup {
    fn new(group: &SavedGroup, ranges: Vec<ListedRange>, (objects, bytes): (usize, u64)) -> Self {
        let (kind, name, id) = (GroupKind::of(group), group.name.clone(), Hex(group.id).to_string());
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
