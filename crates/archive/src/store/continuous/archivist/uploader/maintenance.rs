//! The uploader's background work: it loads the bucket view (a cached summary of each group's backup), writes
//! indexes, checks the bucket, prunes, and opens the dormant (unloaded) groups that need an upload.

use std::sync::Arc;
use std::time::Duration;

use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::archive::Moment;
use pontoon_node::internal::Need;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::META_GROUP;

use super::{Group, RETRY_DELAY, Uploader};
use crate::format::keys;
use crate::store::continuous::bucket_view::BucketView;
use crate::store::continuous::packing::Leadership;
use crate::store::continuous::pruning;
use crate::store::continuous::source::Progress;

/// The most revisions that a group's new leader may upload a second time because its cached summary of the
/// bucket is stale. If the group is further ahead of that summary, the leader refreshes the summary first.
const OVERLAP_REVISIONS_MAX: i64 = 64;
/// The longest delay from the uploader's start to its first check that the uploaded objects are in the
/// bucket, and from a failed check to the next one. It is short because pruning runs only after a check, and
/// a store that restarts often must still prune.
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(600);
/// The check downloads the batches that have no index yet. It spreads the 256 of a segment over this time, or over an eighth of
/// its period if that is less, because all stores check at about the same time and a burst would delay their clients.
const CHECK_DURATION_MAX: Duration = Duration::from_secs(120);
/// The maximum number of dormant (unloaded) groups that the uploader opens for backup in one iteration of its
/// loop.
const WOKEN_PER_TICK: usize = 200;

/// The result of a background job of the uploader, with the time at which the job began.
pub(super) enum Done {
    Refreshed(Instant, Result<BucketView, BucketError>),
    /// The periodic check that the uploaded objects are in the bucket has finished. The fields are its start
    /// time, the Raft position up to which each group had been uploaded at that time, and the summary of the
    /// bucket that it read.
    Checked(Instant, Vec<(Leadership, Moment)>, Result<BucketView, BucketError>),
    Pruned,
    Indexed,
}

#[derive(Debug)]
pub(super) struct Maintenance {
    /// The cached summary of each group's backup in the bucket, and the time at which reading it began. It
    /// includes every upload that had finished by then.
    bucket_view: Option<(Arc<BucketView>, Instant)>,
    /// Whether a group's upload waits for a newer bucket view (the cached summary of the bucket).
    wants_refresh: bool,
    /// The earliest time for the next refresh of the cached summary of the bucket; `None` while one runs.
    next_refresh: Option<Instant>,
    /// The time of the next check that the uploads are in the bucket; `None` while a check, or the pruning
    /// that follows it, runs.
    next_check: Option<Instant>,
    is_indexing: bool,
    /// The dormant (unloaded) groups that are still to be opened, so that their leaders can back them up.
    groups_to_wake: Vec<GroupId>,
    /// The uploader's start time, from which the backup is reported as lagging, because dormant (unloaded)
    /// groups may have changes that the bucket lacks. `None` once each of them is known to be backed up or
    /// has been opened for an upload.
    unverified_since: Option<Instant>,
    pub(super) trouble: Option<String>,
}

impl Maintenance {
    pub(super) fn new(check_period: Duration) -> Self {
        let now = Instant::now();
        Self {
            bucket_view: None,
            wants_refresh: true,
            next_refresh: Some(now),
            next_check: Some(now + check_period.min(FIRST_CHECK_AFTER)),
            is_indexing: false,
            groups_to_wake: Vec::new(),
            unverified_since: Some(now),
            trouble: None,
        }
    }

    /// Returns the backup progress from which a group's new leader continues uploading, or `None` if it must
    /// wait for a newer bucket view (the cached summary of the bucket).
    pub(super) fn progress(&mut self, id: GroupId, group: &Group, revision: i64) -> Option<Progress> {
        let (bucket_view, as_of) = self.bucket_view.as_ref()?;
        let progress = Progress::find(bucket_view, id.0, group.term);
        let overlap = revision - progress.last.as_ref().map_or(0, |last| last.mark.revision);
        let is_usable = overlap <= OVERLAP_REVISIONS_MAX || group.led_since <= *as_of;
        self.wants_refresh |= !is_usable;
        is_usable.then_some(progress)
    }

    pub(super) fn behind(&self) -> Option<Instant> {
        self.unverified_since
    }
}

/// Compares the bucket's indexes with its listings, and repairs the data keys if the backup needs any.
async fn check(
    bucket: Bucket,
    window_ms: u64,
    pause: Duration,
    needs_keys: bool,
) -> Result<BucketView, BucketError> {
    let mut bucket_view = BucketView::check(&bucket, window_ms, pause).await?;
    if needs_keys {
        let with_key = keys::repair(&bucket).await?;
        bucket_view.groups.iter_mut().for_each(|(id, tail)| tail.lacks_key = !with_key.contains(id));
    }
    Ok(bucket_view)
}

impl Uploader<'_> {
    fn spawn(&mut self, job: impl Future<Output = Done> + Send + 'static) {
        self.jobs.spawn(async move { super::Done::Maintained(job.await) });
    }

    /// Starts the uploader's background jobs that are due, and opens some of the dormant (unloaded) groups
    /// that need an upload.
    pub(super) fn maintain(&mut self) {
        let (now, window_ms, state) = (Instant::now(), self.archivist.window_ms(), &mut self.maintenance);
        for group in state.groups_to_wake.drain(state.groups_to_wake.len().saturating_sub(WOKEN_PER_TICK)..) {
            self.archivist.store.node.wake(group, Need::Soon);
        }
        let bucket_view = state.bucket_view.as_ref().map(|(bucket_view, _)| Arc::clone(bucket_view));
        state.unverified_since.take_if(|_| bucket_view.is_some() && state.groups_to_wake.is_empty());
        let refreshes =
            std::mem::take(&mut state.wants_refresh) || bucket_view.is_none() || state.trouble.is_some();
        let refreshes = refreshes && state.next_refresh.take_if(|at| *at <= now).is_some();
        let checks = bucket_view.is_some() && state.next_check.take_if(|at| *at <= now).is_some();
        if refreshes {
            let bucket = self.bucket.clone();
            self.spawn(async move {
                let loaded = match bucket_view {
                    Some(bucket_view) => BucketView::clone(&bucket_view).refresh(&bucket, window_ms).await,
                    None => BucketView::load(&bucket, window_ms).await,
                };
                Done::Refreshed(now, loaded)
            });
        }
        if checks {
            self.forget_deleted_keys();
            let (bucket, confirmed) = (self.bucket.clone(), self.confirmed());
            let needs_keys = self.archivist.needs_data_keys(&bucket);
            let pause = (self.archivist.check_period() / 8).min(CHECK_DURATION_MAX) / 256;
            self.spawn(async move {
                Done::Checked(now, confirmed, check(bucket, window_ms, pause, needs_keys).await)
            });
        }
        if !self.maintenance.is_indexing
            && let Some((segment, uploaded)) = self.segments.take_complete()
        {
            self.maintenance.is_indexing = true;
            let bucket = self.bucket.clone();
            self.spawn(async move {
                if let Err(error) = segment.write_index_of(&bucket, uploaded).await {
                    tracing::warn!(
                        "cannot write an index of the backup; the next check tries again: {error}"
                    );
                }
                Done::Indexed
            });
        }
    }

    /// Returns the Raft position up to which each group has been uploaded successfully. If the periodic check
    /// finds that a group's backup in the bucket ends earlier, the group is uploaded again.
    fn confirmed(&self) -> Vec<(Leadership, Moment)> {
        let position = |(id, group): (&GroupId, &Group)| {
            // Skip a group whose backup depends on old batches: the check reads only recent ones, and would
            // report the backup as missing. The group is due for a new full copy anyway.
            let progress =
                group.progress.as_ref().filter(|progress| !self.archivist.is_aged(progress.hot_since_ms))?;
            Some((Leadership { group: *id, number: group.leadership }, progress.moment()?))
        };
        self.groups.iter().filter_map(position).collect()
    }

    pub(super) fn finish_maintenance(&mut self, done: Done) {
        let (now, period) = (Instant::now(), self.archivist.check_period());
        match done {
            Done::Refreshed(began, loaded) => {
                self.maintenance.next_refresh = Some(began + RETRY_DELAY);
                self.maintenance.trouble = loaded.as_ref().err().map(ToString::to_string);
                match loaded {
                    Ok(bucket_view) => {
                        if self.maintenance.bucket_view.is_none() {
                            self.queue_work(&bucket_view);
                        }
                        self.maintenance.bucket_view = Some((Arc::new(bucket_view), began));
                    }
                    Err(_) => self.maintenance.next_refresh = Some(now + RETRY_DELAY),
                }
            }
            Done::Checked(began, confirmed, Ok(bucket_view)) => {
                self.repair(&bucket_view, confirmed);
                self.queue_work(&bucket_view);
                let bucket_view = Arc::new(bucket_view);
                self.maintenance.bucket_view = Some((Arc::clone(&bucket_view), began));
                self.start_pruning(bucket_view);
            }
            Done::Checked(.., Err(error)) => {
                tracing::warn!("cannot check the backup: {error}");
                self.maintenance.next_check = Some(now + period.min(FIRST_CHECK_AFTER));
            }
            Done::Pruned => self.maintenance.next_check = Some(now + period),
            Done::Indexed => self.maintenance.is_indexing = false,
        }
    }

    /// Schedules a full copy of each group whose backup in `bucket_view` does not reach its uploaded position
    /// in `confirmed`, and of each group whose latest state can be restored only with old batches.
    fn repair(&mut self, bucket_view: &BucketView, confirmed: Vec<(Leadership, Moment)>) {
        let mut groups = 0;
        for (leadership, moment) in confirmed {
            if bucket_view.tip(leadership.group.0).is_none_or(|tip| tip.at < moment)
                && let Some(term) = self.group(leadership).map(|group| group.term)
            {
                self.begin_leadership(leadership.group, term, Some(Progress::default()));
                self.coverage.lost(leadership.group);
                groups += 1;
            }
        }
        if groups > 0 {
            tracing::error!(
                groups,
                "objects of the backup are missing in the bucket; uploading these groups again"
            );
        }
        for (id, group) in &mut self.groups {
            if bucket_view.groups.get(&id.0).is_some_and(|tail| tail.lacks_key) {
                group.progress.iter_mut().for_each(Progress::expire);
            }
            group.is_aged =
                self.archivist.is_aged(group.progress.as_ref().and_then(|progress| progress.hot_since_ms));
        }
        // Make the uploader's loop visit every group again. The visit also drops the upload state of deleted
        // groups.
        self.pending.extend(self.groups.keys());
    }

    /// Queues the work that `bucket_view` shows to be needed: writing the missing indexes of this store's
    /// segments (runs of batches), and opening the dormant (unloaded) groups whose backup is behind or due
    /// for a full copy. A dormant group has no leader to upload it.
    fn queue_work(&mut self, bucket_view: &BucketView) {
        bucket_view.unindexed.keys().for_each(|segment| self.segments.add_unindexed(*segment));
        let mut groups_to_wake = self.archivist.store.node.dormant_groups(GroupId(0), usize::MAX);
        groups_to_wake.retain(|(group, applied)| {
            bucket_view.groups.get(&group.0).is_none_or(|tail| {
                tail.tip().is_none_or(|tip| tip.at.index != applied.0)
                    || self.archivist.is_aged(tail.hot_since_ms())
            })
        });
        self.maintenance.groups_to_wake = groups_to_wake.into_iter().map(|(group, _)| group).collect();
    }

    /// Starts pruning expired backup data from the bucket, if this store leads the registry's Raft group.
    fn start_pruning(&mut self, bucket_view: Arc<BucketView>) {
        let Some(registry) =
            self.archivist.store.node.leads(META_GROUP).then(|| self.archivist.store.registry())
        else {
            return self.finish_maintenance(Done::Pruned);
        };
        let (bucket, cutoff_ms) = (self.bucket.clone(), self.archivist.oldest_ms());
        self.spawn(async move {
            if let Err(error) = pruning::prune(&bucket, &registry, &bucket_view, cutoff_ms).await {
                tracing::warn!("cannot prune the backup; the next check tries again: {error}");
            }
            Done::Pruned
        });
    }
}
