//! The event loop that samples the groups this store leads and uploads their changes, one batch per interval.
//!
//! A *piece* is a full or incremental backup of one group, and a *batch* is one object with the pieces of
//! many groups. One shared batch is in flight at a time. It takes the groups with the oldest changes first.
//! Large pieces are streamed concurrently, so that they do not delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::Duration;

use pontoon_bucket::Bucket;
use pontoon_cluster::Components;
use pontoon_measure::works::Work;
use pontoon_node::internal::ChangedGroups;
use pontoon_platform::task::spawn_blocking_in;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::META_GROUP;
use tokio::task::JoinSet;

use super::coverage::Coverage;
use super::segments::Segments;
use super::{Archivist, RETRY_DELAY, SAMPLE_INTERVAL, SharedCatalogued, SharedError};
use crate::format::envelope::Header;
use crate::format::piece::Kind;
use crate::format::segment::{SEGMENT_AGE_MAX, Segment};
use crate::format::timeline::{Sample, Timeline, next_second_ms};
use crate::now_ms;
use crate::store::continuous::packing::{
    Leadership, Packed, PackedBatch, Rebase, Receipt, Skipped, Slots, Task, pack,
};
use crate::store::continuous::source::{Progress, Source, UploadError};
use crate::store::startup::{STALLED_AFTER, stalled};
use data_keys::DataKeys;
use maintenance::Maintenance;

mod data_keys;
mod maintenance;

/// The limits on concurrent uploads of large full copies and of large incremental backups. Each upload takes
/// up to 40 MiB of memory.
const SLOTS: Slots = Slots { full_copies: 2, changes: 2 };
/// The delay of a second sample, if committed entries were not applied yet at a whole second. A restore to that second includes it.
const RESAMPLE_DELAY: Duration = Duration::from_millis(10);

/// A group that this store leads.
#[derive(Debug)]
struct Group {
    term: u64,
    leadership: u64,
    led_since: Instant,
    /// The position up to which the group is backed up; `None` until it has been looked up in the cached
    /// summary of the bucket.
    progress: Option<Progress>,
    timeline: Timeline,
    /// The group's next piece (a full or incremental backup) is being read or uploaded.
    is_busy: bool,
    /// Whether a full copy of the group is being uploaded in addition to its incremental backups.
    is_copying: bool,
    /// Whether the group is due for a new full copy, because restoring its latest state needs batches that
    /// are older than `--backup-keep` or a day, whichever is shorter.
    is_aged: bool,
    /// Set while the group's next backup, which is too large for a shared batch, waits for a free upload
    /// slot. Full copies and incremental backups have separate slots; the value says which it needs.
    needs_slot: Option<Kind>,
    /// The time of the group's oldest change that has not been uploaded to the bucket.
    behind: Option<Instant>,
    /// The end of the back-off after a failure.
    retry_at: Option<Instant>,
    trouble: Option<String>,
}

/// The kind of object that an upload writes: a batch with the backups of many groups, a batch with one large
/// incremental backup, or one large full copy in `copies/`. A batch has a segment and a number in it.
#[derive(Clone, Copy, Debug)]
enum Target {
    Shared(Segment, u8),
    Streamed(Segment, u8),
    Copy,
}

/// The result of one of the uploader's jobs: packing a batch, uploading an object, obtaining keys, or background maintenance.
enum Done {
    Packed(Instant, Box<Packed>),
    /// An upload has finished. The fields are the time at which its groups were read, the kind of object, the
    /// metadata of the backups in it, and the result.
    Uploaded(Instant, Target, Vec<Receipt>, Result<(), UploadError>),
    Keys(data_keys::Fetched),
    Maintained(maintenance::Done),
}

pub(super) struct Uploader<'a> {
    archivist: &'a Archivist,
    bucket: Bucket,
    work: &'a Work,
    trouble: SharedError,
    interval: Duration,
    groups: BTreeMap<GroupId, Group>,
    leaderships: u64,
    changed: ChangedGroups,
    /// The groups that the uploader's loop must visit again: they may have changes to upload, or their last
    /// upload failed.
    pending: BTreeSet<GroupId>,
    /// The time at which the positions of the changed groups were last sampled, in milliseconds since 1970.
    observed_ms: u64,
    /// The time of the next sample.
    next_tick: Instant,
    coverage: Coverage,
    catalogued: SharedCatalogued,
    jobs: JoinSet<Done>,
    slots: Slots,
    segments: Segments,
    /// The start time of the shared batch (one object with the backups of many groups) that is in flight.
    batch_since: Option<Instant>,
    is_cold_in_flight: bool,
    /// The earliest time at which to start the next shared batch (one object with the backups of many
    /// groups).
    next_batch: Instant,
    keys: DataKeys,
    maintenance: Maintenance,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(
        archivist: &'a Archivist,
        bucket: Bucket,
        work: &'a Work,
        (trouble, catalogued): (SharedError, SharedCatalogued),
        coverage: Coverage,
        interval: Duration,
    ) -> Self {
        let (node, period) = (&archivist.store.node, archivist.check_period());
        Self {
            archivist,
            bucket,
            work,
            trouble,
            interval,
            groups: BTreeMap::new(),
            leaderships: 0,
            changed: node.changed_groups(),
            pending: BTreeSet::new(),
            observed_ms: 0,
            next_tick: Instant::now(),
            coverage,
            catalogued,
            jobs: JoinSet::new(),
            slots: SLOTS,
            segments: Segments::new(node.identity().lineage, period.min(SEGMENT_AGE_MAX)),
            batch_since: None,
            is_cold_in_flight: false,
            next_batch: Instant::now(),
            keys: DataKeys::default(),
            maintenance: Maintenance::new(period),
        }
    }

    pub(super) async fn run(mut self) {
        // Whether the next batch is already due, but no group had anything to upload at the last check. The
        // loop then waits for the timer tick only: `next_batch` has passed, so waiting for it would spin.
        let mut has_polled = true;
        loop {
            let is_waiting = !has_polled && self.batch_since.is_none();
            pontoon_platform::select! {
                () = tokio::time::sleep_until(self.next_tick.into()) => {}
                () = tokio::time::sleep_until(self.next_batch.into()), if is_waiting => {}
                Some(done) = self.jobs.join_next() => {
                    match done {
                        Ok(done) => self.finish(done),
                        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                        // The runtime is shutting down.
                        Err(_) => std::future::pending().await,
                    }
                    continue;
                }
            }
            let mut due = self.sample();
            self.await_keys(&mut due);
            has_polled =
                self.batch_since.is_none() && self.next_batch <= Instant::now() && !self.start_batch(due);
            self.maintain();
            self.report();
        }
    }

    /// The local replica of a group, if it is open.
    fn source(&self, group: GroupId) -> Option<Source> {
        let Components { engine, directory, .. } = &*self.archivist.store;
        engine.keyspace(group).map(Source::Keyspace).or_else(|| directory.open_log(group).map(Source::Log))
    }

    /// Resets a group's upload state, and makes the uploader ignore the results of its uploads in flight.
    /// Keeps the commit times that are not uploaded yet, and the time since which its backup has lagged.
    fn begin_leadership(&mut self, id: GroupId, term: u64, progress: Option<Progress>) {
        let (timeline, behind) =
            self.groups.remove(&id).map(|old| (old.timeline, old.behind)).unwrap_or_default();
        self.leaderships += 1;
        let group = Group {
            term,
            leadership: self.leaderships,
            led_since: Instant::now(),
            progress,
            timeline,
            is_busy: false,
            is_copying: false,
            is_aged: false,
            needs_slot: None,
            behind,
            retry_at: None,
            trouble: None,
        };
        self.groups.insert(id, group);
    }

    /// Records the current position and time of each group that has changed. Returns the groups that can be
    /// uploaded now, each with the time since which its backup has lagged.
    fn sample(&mut self) -> Vec<(Instant, GroupId, Source)> {
        let (archivist, now, mut due) = (self.archivist, Instant::now(), Vec::new());
        crate::clock::synchronize(&archivist.store.node, &archivist.store.registry.borrow());
        let (node, previous_ms) = (&archivist.store.node, std::mem::replace(&mut self.observed_ms, now_ms()));
        let is_new_second = next_second_ms(previous_ms) <= self.observed_ms;
        let to_next_second = Duration::from_millis(next_second_ms(self.observed_ms) - self.observed_ms);
        self.next_tick = Instant::now() + SAMPLE_INTERVAL.min(self.interval).min(to_next_second);
        self.coverage.tick(self.observed_ms);
        self.pending.extend(self.changed.take().into_keys());
        for id in self.pending.clone() {
            let Some(term) = self.coverage.observe(id).filter(|_| id != META_GROUP) else {
                self.groups.remove(&id);
                self.pending.remove(&id);
                continue;
            };
            // If some committed entries are not applied yet, the group must stay in `pending`, because
            // nothing notifies the uploader when they are applied. Check that before reading the group's
            // state.
            let Some(progress) = node.progress(id) else { continue };
            let is_applied = progress.0 == progress.1;
            if is_new_second && !is_applied {
                self.next_tick = self.next_tick.min(now + RESAMPLE_DELAY);
            }
            let Some(source) = self.source(id) else { continue };
            if self.groups.get(&id).is_none_or(|group| group.term != term) {
                self.begin_leadership(id, term, None);
            }
            let Some(group) = self.groups.get_mut(&id) else { continue };
            if source.is_left_out(&archivist.store.registry.borrow()) {
                // Such a keyspace has no writes to lose. A standby's copy stays in this state for good.
                (group.behind, group.trouble) = (None, None);
                self.coverage.left_out(id);
                continue;
            }
            if !source.is_readable() {
                continue;
            }
            // Read the applied index before the revision. If a write lands in between, the index is stale, so
            // the group merely counts as changed again in the next iteration.
            let (index, revision) = (source.moment(term).index, source.revision());
            let at_ms = now_ms();
            if group.timeline.is_full() {
                self.coverage.imprecise(at_ms);
            }
            let from_ms = self.coverage.sampled(id, progress, at_ms);
            group.timeline.observe(Sample { from_ms, at_ms, revision, index });
            if group.progress.is_none() {
                group.progress = self.maintenance.progress(id, group, revision);
                group.is_aged = archivist.is_aged(group.progress.as_ref().and_then(|it| it.hot_since_ms));
                if let Some(last) = group.progress.as_mut().and_then(|progress| progress.last.as_mut()) {
                    last.may_be_incoming = archivist.store.registry.borrow().restore_source(id.0).is_some();
                }
            }
            if group.progress.as_ref().and_then(Progress::moment).is_none_or(|last| source.has_moved(last)) {
                group.behind.get_or_insert(now);
            } else {
                group.behind = None;
                self.coverage.unchanged(id);
                if !group.is_aged || group.is_copying {
                    if is_applied && group.trouble.is_none() {
                        self.pending.remove(&id);
                    }
                    continue;
                }
            }
            if group.progress.is_some()
                && !group.is_busy
                && group.retry_at.is_none_or(|at| at <= now)
                && group.needs_slot.is_none_or(|kind| *self.slots.of(kind) > 0)
            {
                due.push((group.behind.unwrap_or(now), id, source));
            }
        }
        due
    }

    /// Starts a job that reads the `due` groups and packs them into a batch. Returns `false` if there are
    /// none.
    fn start_batch(&mut self, mut due: Vec<(Instant, GroupId, Source)>) -> bool {
        due.sort_unstable_by_key(|(since, id, _)| (*since, *id));
        let task = |(_, id, source): (Instant, GroupId, Source)| {
            let group = self.groups.get_mut(&id)?;
            let progress = group.progress.as_ref()?;
            let rebase = match group.is_aged {
                _ if group.is_copying => None,
                true => (!self.is_cold_in_flight).then_some(Rebase::Age),
                false => progress.wants_full_copy(id.0, || source.size_bytes()).then_some(Rebase::Cost),
            };
            let timeline = group.timeline.samples().to_vec();
            let header = Header { timeline, is_first: progress.is_new, ..Header::default() };
            (group.is_busy, group.needs_slot) = (true, None);
            let leadership = Leadership { group: id, number: group.leadership };
            let (since, observed_ms) = (progress.last.clone(), self.coverage.reading(id));
            let key = self.keys.by_group.get(&id).cloned();
            Some(Task { leadership, term: group.term, source, since, rebase, header, key, observed_ms })
        };
        let tasks: Vec<_> = due.into_iter().filter_map(task).collect();
        if tasks.is_empty() {
            return false;
        }
        let (began, slots, bucket) = (Instant::now(), self.slots, self.bucket.clone());
        (self.batch_since, self.next_batch) = (Some(began), began + self.interval);
        spawn_blocking_in(&mut self.jobs, move || Done::Packed(began, Box::new(pack(&bucket, tasks, slots))));
        true
    }

    /// Returns the group's upload state, and makes the uploader's loop visit the group again. Returns `None`
    /// if the period of leadership in which the upload began (`leadership`) has ended.
    fn group(&mut self, leadership: Leadership) -> Option<&mut Group> {
        let group =
            self.groups.get_mut(&leadership.group).filter(|group| group.leadership == leadership.number)?;
        self.pending.insert(leadership.group);
        Some(group)
    }

    fn finish(&mut self, done: Done) {
        match done {
            Done::Packed(began, packed) => self.start_uploads(began, *packed),
            Done::Uploaded(began, target, receipts, result) => {
                self.archivist.count_upload(self.work);
                self.finish_upload(began, target, receipts, &result);
            }
            Done::Keys(fetched) => self.finish_keys(fetched),
            Done::Maintained(done) => self.finish_maintenance(done),
        }
    }

    fn start_uploads(&mut self, began: Instant, packed: Packed) {
        let Packed { hot, cold, large, skipped, is_full, .. } = packed;
        if is_full {
            self.next_batch = began;
        }
        for (leadership, why) in skipped {
            let Some(group) = self.group(leadership) else { continue };
            group.is_busy = false;
            match why {
                Skipped::Nothing | Skipped::Failed(UploadError::Behind) => {}
                Skipped::NoSlot(kind) => group.needs_slot = Some(kind),
                Skipped::Failed(error) => {
                    if group.fail(&error) {
                        tracing::warn!(group = %leadership.group, "cannot back up a group: {error}");
                    }
                }
            }
        }
        let receipts =
            hot.receipts.iter().chain(&cold.receipts).chain(large.iter().map(|large| &large.receipt));
        for copy in receipts.filter(|receipt| receipt.position.is_none()) {
            if let Some(group) = self.group(copy.leadership) {
                group.is_copying = true;
            }
        }
        if hot.receipts.is_empty() {
            self.batch_since = None;
        }
        self.is_cold_in_flight |= !cold.receipts.is_empty();
        for (PackedBatch { batch, receipts }, is_cold) in [(hot, false), (cold, true)] {
            if receipts.is_empty() {
                continue;
            }
            let (bucket, (segment, number)) = (self.bucket.clone(), self.segments.start_upload(is_cold));
            self.jobs.spawn(async move {
                let name = segment.batch(number);
                let stored = bucket.put(&name, batch.finish(&name)).await;
                Done::Uploaded(
                    began,
                    Target::Shared(segment, number),
                    receipts,
                    stored.map_err(UploadError::from),
                )
            });
        }
        for large in large {
            let (bucket, Receipt { leadership, piece, .. }) = (self.bucket.clone(), &large.receipt);
            *self.slots.of(piece.kind) -= 1;
            let (target, name) = if piece.kind == Kind::Whole {
                (Target::Copy, piece.copy(leadership.group.0))
            } else {
                let (segment, number) = self.segments.start_upload(false);
                (Target::Streamed(segment, number), segment.batch(number))
            };
            self.jobs.spawn(async move {
                let (receipt, result) = large.upload(&bucket, &name).await;
                Done::Uploaded(began, target, vec![receipt], result)
            });
        }
    }

    fn finish_upload(
        &mut self,
        began: Instant,
        target: Target,
        receipts: Vec<Receipt>,
        result: &Result<(), UploadError>,
    ) {
        match target {
            Target::Shared(segment, _) if segment.is_cold => self.is_cold_in_flight = false,
            Target::Shared(..) => self.batch_since = None,
            Target::Streamed(..) => self.slots.changes += 1,
            Target::Copy => self.slots.full_copies += 1,
        }
        let mut is_hot = false;
        if let Target::Shared(segment, number) | Target::Streamed(segment, number) = target {
            for receipt in receipts.iter().filter(|_| result.is_ok()) {
                self.segments.record((segment, number), receipt);
            }
            self.segments.end_upload(segment);
            is_hot = !segment.is_cold;
        }
        let (archivist, groups, mut is_new_error) = (self.archivist, receipts.len(), false);
        for Receipt { leadership, piece, bytes, position, .. } in receipts {
            let Some(group) = self.group(leadership) else { continue };
            *(if position.is_some() { &mut group.is_busy } else { &mut group.is_copying }) = false;
            if let Err(error) = result {
                is_new_error |= group.fail(error);
                continue;
            }
            let Some(progress) = &mut group.progress else { continue };
            let ends_gap = piece.kind == Kind::Whole && !progress.is_new;
            progress.record(&piece, bytes, is_hot);
            group.is_aged &= piece.kind != Kind::Whole;
            (group.retry_at, group.trouble) = (None, None);
            if let Some(position) = position {
                if let Some(keyspace) = archivist.store.engine.keyspace(leadership.group) {
                    keyspace.set_backed_up(piece.revision, position.may_be_incoming);
                }
                progress.last = Some(position);
                group.timeline.uploaded(piece.at.index);
                // The upload has all changes up to `began`, when the group was read. So the group's backup
                // now lags only since that time.
                group.behind = Some(began);
                self.coverage.uploaded(leadership.group, piece.at_ms);
                if ends_gap {
                    self.coverage.imprecise(piece.at_ms);
                }
            }
        }
        if let (true, Err(error)) = (is_new_error, result) {
            tracing::warn!(groups, "an upload of the backup failed: {error}");
        }
    }

    /// Publishes the status of the continuous backup: the number of groups that are up to date, the lag, the
    /// confirmed times, and one of the current errors, if any.
    fn report(&mut self) {
        let catalogued = *self.catalogued.lock().unwrap_or_else(PoisonError::into_inner);
        let (registry, knows_dormant) =
            (self.archivist.store.registry(), self.maintenance.behind().is_none());
        self.work.details(self.coverage.report(&registry, catalogued, knows_dormant));
        let pending = || self.pending.iter().filter_map(|id| self.groups.get(id));
        let behind = pending().filter_map(|group| group.behind).chain(self.maintenance.behind()).min();
        let done = self.groups.len() - pending().filter(|group| group.behind.is_some()).count();
        self.work.at(done as u64, self.groups.len() as u64, "keyspaces");
        self.work.behind(behind.map_or(Duration::ZERO, |since| since.elapsed()));
        let is_stalled = [self.batch_since, self.keys.fetching_since]
            .iter()
            .flatten()
            .any(|since| since.elapsed() > STALLED_AFTER);
        let trouble = (self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone())
            .or_else(|| self.maintenance.trouble.clone())
            .or_else(|| pending().find_map(|group| group.trouble.clone()))
            .or_else(|| is_stalled.then(stalled));
        self.work.trouble(&trouble.unwrap_or_default());
    }
}

impl Group {
    /// Records that an upload of this group failed, and starts the back-off. Returns `false` if the previous
    /// upload had failed too.
    fn fail(&mut self, error: &UploadError) -> bool {
        if let Some(progress) = &mut self.progress {
            progress.record_failure();
        }
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
        self.trouble.replace(error.to_string()).is_none()
    }
}
