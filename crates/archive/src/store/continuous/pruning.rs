//! Deletes the segments (runs of batches) and full copies that no restore within `--backup-keep` needs.
//!
//! The *cutoff* is the current time minus `--backup-keep`. A group's *base* is its newest full copy from
//! before the cutoff. A backup is *stale* if it precedes its group's base, or if its group had been deleted
//! by the cutoff. A segment is deleted when all backups in it are stale. The pruner holds one base per group
//! and a few segment summaries in memory.
//!
//! The base of an idle group is needed for ever. So a cold segment (one with only full copies) is rewritten
//! without its stale copies.
//!
//! A deleted group's data keys are deleted once its backups are.
//!
//! Any other segment keeps its stale backups for as long as one group needs the segment. So the object
//! `PRUNED` records the cutoff, and readers ignore whatever precedes each group's base at that cutoff.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, BucketError, DIRECTORY_OWNER};
use pontoon_registry::Registry;
use prost::Message;

use crate::compat;
use crate::format::batch::{BatchReader, Builder};
use crate::format::catalogue::GoneGroup;
use crate::format::envelope::{get_message, put_message};
use crate::format::piece;
use crate::format::segment::{self, Method, Segment, Span};
use crate::now_ms;
use crate::store::continuous::bucket_view::BucketView;

const STATE: &str = "PRUNED";
/// The number of full copies that one step deletes, which bounds memory.
const DELETES_PER_REQUEST: usize = 1000;

#[derive(Clone, PartialEq, Eq, Message)]
struct State {
    /// The latest cutoff time with which pruning has deleted objects. Restore points before it may be
    /// missing.
    #[prost(uint64, tag = "1")]
    cutoff_ms: u64,
    /// The deleted groups that still have data in the bucket.
    #[prost(message, repeated, tag = "2")]
    gone: Vec<GoneGroup>,
}

/// Returns the pruning cutoff. The bucket has every restore point after it.
pub(crate) async fn cutoff_ms(bucket: &Bucket) -> Result<u64, BucketError> {
    Ok(get_message::<State>(bucket, STATE).await?.unwrap_or_default().cutoff_ms)
}

struct Pass<'a> {
    bucket: &'a Bucket,
    cutoff_ms: u64,
    bases: BTreeMap<u64, Span>,
    /// The time at which the deletion of each group was first noticed.
    gone: BTreeMap<u64, u64>,
    /// The pruning state as stored in the bucket; `None` if it is damaged.
    stored: Option<State>,
}

/// Deletes the backup data that no restore to `cutoff_ms` or later needs. It reads only the segments (runs of
/// batches) from before that time; `bucket_view` tells it which groups have data in newer ones.
pub(crate) async fn prune(
    bucket: &Bucket,
    registry: &Registry,
    bucket_view: &BucketView,
    cutoff_ms: u64,
) -> Result<(), BucketError> {
    let stored = match get_message::<State>(bucket, STATE).await {
        Err(error) if error.is_unusable() => None,
        other => Some(other?.unwrap_or_default()),
    };
    let mut pass = Pass { bucket, cutoff_ms, bases: BTreeMap::new(), gone: BTreeMap::new(), stored };
    let segments =
        segment::list(bucket).await?.into_iter().filter(|(segment, _)| segment.start_ms <= cutoff_ms);
    // Check each index against a listing of the bucket, because older data may be deleted only if a newer
    // full copy really exists.
    let old: Vec<_> =
        segments.map(|(segment, has_index)| (segment, Method::CheckedIndex.if_indexed(has_index))).collect();

    let mut present: BTreeSet<u64> = bucket_view.groups.keys().copied().collect();
    let mut copies = piece::copies(bucket);
    while let Some((group, piece, bytes)) = copies.try_next().await? {
        present.insert(group);
        pass.offer_base(group, Span::new(piece, bytes, None));
    }
    let mut summaries = segment::summaries(bucket, old.clone());
    while let Some((_, summary)) = summaries.try_next().await? {
        present.extend(summary.groups.keys());
        summary.spans().for_each(|(group, span)| pass.offer_base(group, span));
    }
    let keys = if bucket.uses_data_keys() { bucket.data_keys().await? } else { BTreeSet::new() };
    let with_key: BTreeSet<_> =
        keys.into_iter().map(|key| key.owner).filter(|id| *id != DIRECTORY_OWNER).collect();
    pass.find_gone(registry, &(&present | &with_key));
    pass.save(false).await?;

    let mut summaries = segment::summaries(bucket, old);
    while let Some((segment, summary)) = summaries.try_next().await? {
        let stale = summary.spans().filter(|(group, span)| pass.is_stale(*group, span)).count();
        if !summary.damaged_batches.is_empty() {
            continue;
        }
        if stale == summary.spans().count() {
            pass.save(true).await?;
            // Delete the index first, so that an interrupted pass leaves no index that lists missing batches.
            bucket.delete(vec![segment.index()]).await?;
            bucket.delete(summary.batches.iter().map(|number| segment.batch(number)).collect()).await?;
        } else if stale > 0 && segment.is_cold {
            match pass.rewrite(segment).await {
                Err(error) if error.is_unusable() => tracing::warn!("cannot prune a batch: {error}"),
                other => other?,
            }
        }
    }
    pass.prune_copies().await?;
    for &group in with_key.difference(&present).filter(|group| pass.has_expired(**group)) {
        bucket.destroy_data_keys(group).await?;
    }
    for &group in &bucket_view.legacy {
        match pass.bases.get(&group) {
            Some(base) if !compat::groups::reaches_beyond(bucket, group, base.last.at).await? => {
                pass.save(true).await?;
                compat::groups::delete_group(bucket, group).await?;
            }
            _ => compat::groups::prune(bucket, group, cutoff_ms).await?,
        }
    }
    Ok(())
}

impl Pass<'_> {
    fn offer_base(&mut self, group: u64, span: Span) {
        if span.is_full_copy()
            && span.last.at_ms <= self.cutoff_ms
            && self.bases.get(&group).is_none_or(|base| base.last.order() < span.last.order())
        {
            self.bases.insert(group, span);
        }
    }

    fn find_gone(&mut self, registry: &Registry, present: &BTreeSet<u64>) {
        let known = self.stored.iter().flat_map(|state| &state.gone);
        // Remember a deleted group while it has data in the bucket. Also remember a recently deleted one,
        // because it may have data in recent batches, which this pass has not read.
        let known = known.filter(|gone| gone.since_ms > self.cutoff_ms || present.contains(&gone.id));
        self.gone = known.map(|gone| (gone.id, gone.since_ms)).collect();
        for &id in present.range(..registry.next_group) {
            self.gone.entry(id).or_insert_with(now_ms);
        }
        self.gone.retain(|id, _| !registry.groups.contains_key(id));
    }

    /// Whether the group had been deleted by the cutoff.
    fn has_expired(&self, group: u64) -> bool {
        self.gone.get(&group).is_some_and(|since_ms| *since_ms <= self.cutoff_ms)
    }

    fn is_stale(&self, group: u64, span: &Span) -> bool {
        let precedes = |base: &Span| {
            if span.is_full_copy() {
                span.last.order() < base.last.order()
            } else {
                span.last.at <= base.last.at
            }
        };
        self.has_expired(group) || self.bases.get(&group).is_some_and(precedes)
    }

    /// Writes the pruning state to the bucket if it has changed. The stored cutoff time advances only if
    /// objects are about to be deleted (`will_delete`).
    async fn save(&mut self, will_delete: bool) -> Result<(), BucketError> {
        let before_ms = self.stored.as_ref().map_or(self.cutoff_ms, |state| state.cutoff_ms);
        let state = State {
            cutoff_ms: if will_delete { before_ms.max(self.cutoff_ms) } else { before_ms },
            gone: self.gone.iter().map(|(&id, &since_ms)| GoneGroup { id, since_ms }).collect(),
        };
        if self.stored.as_ref() != Some(&state) {
            put_message(self.bucket, STATE, &state).await?;
            self.stored = Some(state);
        }
        Ok(())
    }

    /// Rewrites the single batch of a cold segment (one with only full copies), dropping the copies that no
    /// restore needs. The index is rewritten last, so the next pruning pass repeats an interrupted call.
    async fn rewrite(&mut self, segment: Segment) -> Result<(), BucketError> {
        let (name, mut batch) = (segment.batch(0), Builder::default());
        let mut reader = BatchReader::open(self.bucket, &name).await?;
        while let Some(entry) = reader.next_entry().await? {
            if !self.is_stale(entry.group, &Span::new(entry.piece, 0, Some(segment))) {
                let mut payload = Vec::new();
                while let Some(bytes) = reader.next_bytes().await? {
                    payload.extend_from_slice(&bytes);
                }
                batch.add_encoded(entry.group, entry.piece, entry.header, &payload);
            }
        }
        self.save(true).await?;
        self.bucket.put(&name, batch.finish(&name)).await?;
        segment.write_index(self.bucket).await
    }

    async fn prune_copies(&mut self) -> Result<(), BucketError> {
        let (mut copies, mut stale) = (piece::copies(self.bucket), Vec::new());
        loop {
            let next = copies.try_next().await?;
            let is_stale =
                |(group, piece, bytes): &_| self.is_stale(*group, &Span::new(*piece, *bytes, None));
            stale.extend(next.filter(is_stale).map(|(group, piece, _)| piece.copy(group)));
            if stale.len() >= DELETES_PER_REQUEST || (next.is_none() && !stale.is_empty()) {
                self.save(true).await?;
                self.bucket.delete(std::mem::take(&mut stale)).await?;
            }
            if next.is_none() {
                return Ok(());
            }
        }
    }
}
