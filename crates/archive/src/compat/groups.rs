//! The directories in `groups/`, where earlier releases stored each piece of a continuous backup as an object of its own.
//! Pruning lists and deletes in steps, so its memory use is bounded.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use pontoon_bucket::{Bucket, BucketError, Listed};
use pontoon_kv::archive::Moment;
use pontoon_registry::Registry;

use crate::format::catalogue::GoneGroup;
use crate::format::chain::Chain;
use crate::format::piece::{Kind, Piece};
use crate::now_ms;

/// The number of objects that one step lists and deletes, which bounds memory.
const BATCH: usize = 1000;
/// Before the backups that precede a full copy are deleted, this many incremental backups after it are
/// checked, to make sure that none depends on an older one. Repeated uploads overlap by far fewer backups.
const SUCCESSORS_CHECKED: usize = 16;

impl Piece {
    /// Returns this backup's object name in `groups/`, where earlier releases stored each backup as an object
    /// of its own.
    #[must_use]
    pub fn object(&self, group: u64) -> String {
        format!("{}/{self}", directory(group, self.kind))
    }
}

/// Lists the groups that have backups in the bucket's `groups/` directory, the layout of earlier releases.
pub(crate) async fn ids(bucket: &Bucket) -> Result<BTreeSet<u64>, BucketError> {
    let directories = bucket.directories("groups").await?;
    Ok(directories.iter().filter_map(|name| u64::from_str_radix(name, 16).ok()).collect())
}

/// The directory in which earlier releases stored a group's full copies or incremental backups, depending on
/// `kind`.
fn directory(group: u64, kind: Kind) -> String {
    let kind = if kind == Kind::Whole { "whole" } else { "changes" };
    format!("groups/{group:016x}/{kind}")
}

/// Lists a group's full or incremental pieces in `groups/` that end after a Raft position, with their lengths.
fn list(
    bucket: &Bucket,
    group: u64,
    kind: Kind,
    after: Moment,
) -> BoxStream<'static, Result<(Piece, u64), BucketError>> {
    let directory = directory(group, kind);
    // Start the listing after all objects that end at the position `after`. Their names continue with `-`
    // after the position, and `_` sorts later than `-`.
    let offset = format!("{directory}/{:016x}-{:016x}_", after.term, after.index);
    let after = (after != Moment::default()).then_some(offset.as_str());
    let parse = |listed: Listed| ready(Ok(Piece::parse(&listed.name).map(|piece| (piece, listed.bytes))));
    bucket.list(&directory, after).try_filter_map(parse).boxed()
}

/// Returns the backups that [`list`] finds, with their lengths, sorted by end position and then by time.
pub(crate) async fn pieces(
    bucket: &Bucket,
    group: u64,
    kind: Kind,
    after: Moment,
) -> Result<Vec<(Piece, u64)>, BucketError> {
    let mut pieces: Vec<_> = list(bucket, group, kind, after).try_collect().await?;
    pieces.sort_unstable_by_key(|(piece, _)| (piece.at, piece.at_ms));
    Ok(pieces)
}

/// Deletes the backups in a group's directory in `groups/` that no restore to `before_ms` or later needs.
pub(crate) async fn prune(bucket: &Bucket, group: u64, before_ms: u64) -> Result<(), BucketError> {
    let full_copies = pieces(bucket, group, Kind::Whole, Moment::default()).await?;
    let Some(kept) =
        full_copies.iter().rposition(|(piece, _)| piece.at_ms <= before_ms).filter(|kept| *kept > 0)
    else {
        return Ok(());
    };
    let first = full_copies[kept].0.at;
    let successors = list(bucket, group, Kind::Changes, first).take(SUCCESSORS_CHECKED);
    let mut successors: Vec<_> = successors.try_collect().await?;
    successors.extend_from_slice(&full_copies[kept..]);
    if Chain::new(successors).links.iter().any(|link| !link.is_reachable) {
        // Some later incremental backups cannot be applied to this full copy, and may need an older one. So
        // delete nothing until there is a newer full copy.
        return Ok(());
    }
    loop {
        let old = list(bucket, group, Kind::Changes, Moment::default())
            .try_take_while(|(piece, _)| ready(Ok(piece.at <= first)))
            .map_ok(|(piece, _)| piece.object(group));
        if bucket.delete(old.take(BATCH).try_collect().await?).await? < BATCH {
            break;
        }
    }
    // Delete the full copies last, so that the next pruning pass can finish the work if this pass is
    // interrupted.
    bucket.delete(full_copies[..kept].iter().map(|(piece, _)| piece.object(group)).collect()).await.map(drop)
}

/// Whether a group's directory in `groups/` has a full or incremental backup that ends after the Raft
/// position `moment`.
pub(crate) async fn reaches_beyond(bucket: &Bucket, group: u64, moment: Moment) -> Result<bool, BucketError> {
    for kind in [Kind::Whole, Kind::Changes] {
        if list(bucket, group, kind, moment).try_next().await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a restore must read a group's directory in `groups/`, the layout of earlier releases. `floor` is
/// the Raft position of the oldest full copy that pruning keeps. A directory with nothing newer may be partly
/// deleted, and must be ignored.
pub(crate) async fn is_in_use(
    bucket: &Bucket,
    group: u64,
    floor: Option<Moment>,
) -> Result<bool, BucketError> {
    match floor {
        Some(floor) => reaches_beyond(bucket, group, floor).await,
        None => Ok(true),
    }
}

/// Deletes a group's directory in the bucket's `groups/`, with all its backups.
pub(crate) async fn delete_group(bucket: &Bucket, group: u64) -> Result<(), BucketError> {
    loop {
        let names = bucket.list(&format!("groups/{group:016x}"), None).map_ok(|listed| listed.name);
        if bucket.delete(names.take(BATCH).try_collect().await?).await? < BATCH {
            return Ok(());
        }
    }
}

/// Deletes the directories of the groups that had been deleted by `before_ms`. Updates `gone`, the list of deleted
/// groups that still have a directory.
pub(crate) async fn prune_deleted(
    bucket: &Bucket,
    registry: &Registry,
    gone: &mut Vec<GoneGroup>,
    before_ms: u64,
) -> Result<(), BucketError> {
    // Find the deleted groups by listing the bucket. The catalogues (backup manifests) cannot be relied on to
    // name them all.
    let ids = ids(bucket).await?.into_iter();
    let known: std::collections::HashMap<_, _> = gone.iter().map(|gone| (gone.id, gone.since_ms)).collect();
    let ids = ids.filter(|id| *id < registry.next_group && !registry.groups.contains_key(id));
    *gone =
        ids.map(|id| GoneGroup { id, since_ms: known.get(&id).copied().unwrap_or_else(now_ms) }).collect();
    for gone in gone.iter().filter(|gone| gone.since_ms <= before_ms) {
        delete_group(bucket, gone.id).await?;
    }
    gone.retain(|gone| gone.since_ms > before_ms);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Kind::{Changes, Complete, Whole};
    use super::*;
    use crate::format::envelope::tests::bucket;
    use crate::format::piece::tests::piece;

    async fn left_after_pruning(stored: &[(Kind, u64, u64)], before_ms: u64) -> Vec<u64> {
        let bucket = bucket();
        for &(kind, after, at) in stored {
            bucket.put(&piece(kind, after, at).object(7), "x".into()).await.expect("stored");
        }
        prune(&bucket, 7, before_ms).await.expect("pruned");
        let mut left = Vec::new();
        for kind in [Whole, Changes] {
            let listed = pieces(&bucket, 7, kind, Moment::default()).await.expect("listed");
            left.extend(listed.iter().map(|(piece, _)| piece.at.index));
        }
        left
    }

    #[tokio::test]
    async fn pruning_keeps_what_later_restores_need() {
        let mut stored = vec![(Whole, 0, 1), (Whole, 0, 2500), (Complete, 2499, 2501), (Whole, 0, 2600)];
        stored.extend((1..2499).map(|n| (Changes, n, n + 1)));
        assert_eq!(left_after_pruning(&stored, 2_550_000).await, [2500, 2600, 2501]);
        assert_eq!(left_after_pruning(&stored, 2_499_000).await.len(), stored.len());
        let bypassed = [(Whole, 0, 1), (Changes, 1, 5), (Whole, 0, 7), (Changes, 5, 9)];
        assert_eq!(left_after_pruning(&bypassed, 100_000).await, [1, 7, 5, 9]);
    }

    #[tokio::test]
    async fn a_group_that_no_catalogue_lists_as_gone_is_pruned() {
        let bucket = bucket();
        for id in [7, 9] {
            bucket.put(&piece(Whole, 0, 1).object(id), "x".into()).await.expect("stored");
        }
        // Group 9 is newer than this registry, so it must not count as deleted.
        let (mut registry, mut list) = (Registry::default(), Vec::new());
        registry.next_group = 8;
        prune_deleted(&bucket, &registry, &mut list, 0).await.expect("pruned");
        assert_eq!((list.len(), bucket.directories("groups").await.expect("listed").len()), (1, 2));
        prune_deleted(&bucket, &registry, &mut list, u64::MAX).await.expect("pruned");
        assert_eq!(bucket.directories("groups").await.expect("listed"), ["0000000000000009"]);
        assert!(list.is_empty());
    }
}
