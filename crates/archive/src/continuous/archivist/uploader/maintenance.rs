//! The uploader's background work: it loads the bucket view (a cached summary of each group's backup), writes
//! indexes, checks the bucket, prunes, and opens the dormant (unloaded) groups that need an upload.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_bucket::BucketError;
use pontoon_kv::archive::Moment;
use pontoon_node::Need;
use pontoon_node::meta::META_GROUP;
use pontoon_raft_core::types::GroupId;

use super::{Group, RETRY_DELAY, Uploader};
use crate::continuous::bucket_view::BucketView;
use crate::continuous::packing::Leadership;
use crate::continuous::pruning;
use crate::continuous::source::Progress;
use crate::format::segment::Method;

/// A new leader whose cached view of the bucket may be stale uploads up to this many revisions a second time,
/// instead of reading the newest batches of the other stores.
const OVERLAP_REVISIONS_MAX: i64 = 64;
/// The longest delay of the first check that the uploads are in the bucket. Pruning follows that check, so a
/// store that restarts often still prunes. Also the delay after a failure.
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(600);
/// The rate limit for loading dormant groups, per sampling tick.
const WOKEN_PER_TICK: usize = 200;

/// The result of a background job of the uploader, with the time at which the job began.
pub(super) enum Done {
    Refreshed(Instant, Result<BucketView, BucketError>),
    /// A check of the bucket has finished. Includes the Raft positions whose uploads had been confirmed when
    /// the check started.
    Checked(Instant, Vec<(Leadership, Moment)>, Result<BucketView, BucketError>),
    Pruned,
    Indexed,
}

#[derive(Debug)]
pub(super) struct Maintenance {
    /// The cached summary of the bucket, and the time up to which it reflects every upload.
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
    /// The time at which the uploader started. It is cleared once every dormant (unloaded) group is known to
    /// be in the bucket or has been opened. Until then, the elapsed time counts as backup lag.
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

impl Uploader<'_> {
    fn spawn(&mut self, job: impl Future<Output = Done> + Send + 'static) {
        self.jobs.spawn(async move { super::Done::Maintained(job.await) });
    }

    /// Starts the uploader's background jobs that are due, and opens some of the dormant (unloaded) groups
    /// that need an upload.
    pub(super) fn maintain(&mut self) {
        let (now, window_ms, state) = (Instant::now(), self.archivist.window_ms(), &mut self.maintenance);
        for group in state.groups_to_wake.drain(state.groups_to_wake.len().saturating_sub(WOKEN_PER_TICK)..) {
            self.archivist.node.wake(group, Need::Soon);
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
                    Some(bucket_view) => {
                        BucketView::clone(&bucket_view).refresh(&bucket, window_ms, Method::Index).await
                    }
                    None => BucketView::load(&bucket, window_ms, Method::Index).await,
                };
                Done::Refreshed(now, loaded)
            });
        }
        if checks {
            let (bucket, confirmed) = (self.bucket.clone(), self.confirmed());
            self.spawn(async move {
                Done::Checked(
                    now,
                    confirmed,
                    BucketView::load(&bucket, window_ms, Method::CheckedIndex).await,
                )
            });
        }
        if !self.maintenance.is_indexing
            && let Some(segment) = self.segments.take_complete()
        {
            self.maintenance.is_indexing = true;
            let bucket = self.bucket.clone();
            self.spawn(async move {
                if let Err(error) = segment.write_index(&bucket).await {
                    tracing::warn!(
                        "cannot write an index of the backup; the next check tries again: {error}"
                    );
                }
                Done::Indexed
            });
        }
    }

    /// Returns the Raft position at which each group's confirmed uploads end. If the periodic check of the
    /// bucket does not find a position, the group is uploaded again.
    fn confirmed(&self) -> Vec<(Leadership, Moment)> {
        let position = |(id, group): (&GroupId, &Group)| {
            // Skip a group that is due for a full copy. Its backup may begin in segments (runs of uploaded
            // batches) that are too old for the check of the bucket to read.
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

    /// Schedules a full copy of each group whose objects are missing, or that depends on old batches.
    fn repair(&mut self, bucket_view: &BucketView, confirmed: Vec<(Leadership, Moment)>) {
        let mut groups = 0;
        for (leadership, moment) in confirmed {
            if bucket_view.tip(leadership.group.0).is_none_or(|tip| tip.at < moment)
                && let Some(term) = self.group(leadership).map(|group| group.term)
            {
                self.begin_leadership(leadership.group, term, Some(Progress::default()));
                groups += 1;
            }
        }
        if groups > 0 {
            tracing::error!(
                groups,
                "objects of the backup are missing in the bucket; uploading these groups again"
            );
        }
        for group in self.groups.values_mut() {
            group.is_aged =
                self.archivist.is_aged(group.progress.as_ref().and_then(|progress| progress.hot_since_ms));
        }
        // Queue all groups for sampling, which also drops the upload state of the groups that were deleted.
        self.pending.extend(self.groups.keys());
    }

    /// Queues this store's segments (runs of batches) that lack an index. Also queues the dormant (unloaded)
    /// groups that are missing in the bucket or due for a full copy: only a leader uploads, so these groups
    /// have to be opened.
    fn queue_work(&mut self, bucket_view: &BucketView) {
        bucket_view.unindexed.keys().for_each(|segment| self.segments.add_unindexed(*segment));
        let mut groups_to_wake = self.archivist.node.dormant_groups(GroupId(0), usize::MAX);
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
            self.archivist.node.leads(META_GROUP).then(|| Arc::clone(&self.archivist.registry.borrow()))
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
