//! The uploader's background work: it loads the ledger, writes indexes, checks the bucket, prunes, and wakes the dormant
//! groups that the backup needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_bucket::BucketError;
use pontoon_kv::archive::Moment;
use pontoon_node::Need;
use pontoon_node::meta::META_GROUP;
use pontoon_raft_core::types::GroupId;

use super::{Group, RETRY, Uploader};
use crate::continuous::ledger::Ledger;
use crate::continuous::packing::Tenure;
use crate::continuous::pruning;
use crate::continuous::shipping::Progress;
use crate::format::segment::Method;

/// A new leader uploads up to this many revisions a second time, rather than read the newest batches of the other stores.
const OVERLAP_REVISIONS_MAX: i64 = 64;
/// The longest delay of the first check, so that a store that restarts often still prunes. Also the delay after a failure.
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(600);
/// Dormant groups that are woken per tick.
const WOKEN_PER_TICK: usize = 200;

/// The result of a job, with the time at which it began.
pub(super) enum Done {
    Refreshed(Instant, Result<Ledger, BucketError>),
    /// With the positions that were confirmed at its start.
    Checked(Instant, Vec<(Tenure, Moment)>, Result<Ledger, BucketError>),
    Pruned,
    Indexed,
}

#[derive(Debug)]
pub(super) struct Maintenance {
    /// The ledger, and the time before which it has every upload.
    ledger: Option<(Arc<Ledger>, Instant)>,
    /// A group waits for a newer ledger.
    wants_refresh: bool,
    /// The earliest time for the next refresh; `None` while one runs.
    next_refresh: Option<Instant>,
    /// The time of the next check; `None` while one runs or prunes.
    next_check: Option<Instant>,
    is_indexing: bool,
    /// The dormant groups that are still to be woken.
    sleepers: Vec<GroupId>,
    /// The time since which dormant groups may be missing in the bucket.
    unsure_since: Option<Instant>,
    pub(super) trouble: Option<String>,
}

impl Maintenance {
    pub(super) fn new(check_period: Duration) -> Self {
        let now = Instant::now();
        Self {
            ledger: None,
            wants_refresh: true,
            next_refresh: Some(now),
            next_check: Some(now + check_period.min(FIRST_CHECK_AFTER)),
            is_indexing: false,
            sleepers: Vec::new(),
            unsure_since: Some(now),
            trouble: None,
        }
    }

    /// Returns the progress from which a new leader continues, or `None` if it must wait for a newer ledger.
    pub(super) fn progress(&mut self, id: GroupId, group: &Group, revision: i64) -> Option<Progress> {
        let (ledger, as_of) = self.ledger.as_ref()?;
        let progress = Progress::find(ledger, id.0, group.term);
        let overlap = revision - progress.last.as_ref().map_or(0, |last| last.mark.revision);
        let is_usable = overlap <= OVERLAP_REVISIONS_MAX || group.led_since <= *as_of;
        self.wants_refresh |= !is_usable;
        is_usable.then_some(progress)
    }

    pub(super) fn behind(&self) -> Option<Instant> {
        self.unsure_since
    }
}

impl Uploader<'_> {
    fn spawn(&mut self, job: impl Future<Output = Done> + Send + 'static) {
        self.jobs.spawn(async move { super::Done::Maintained(job.await) });
    }

    /// Starts the jobs that are due.
    pub(super) fn maintain(&mut self) {
        let (now, window_ms, state) = (Instant::now(), self.archivist.window_ms(), &mut self.maintenance);
        for group in state.sleepers.drain(state.sleepers.len().saturating_sub(WOKEN_PER_TICK)..) {
            self.archivist.node.wake(group, Need::Soon);
        }
        let ledger = state.ledger.as_ref().map(|(ledger, _)| Arc::clone(ledger));
        state.unsure_since.take_if(|_| ledger.is_some() && state.sleepers.is_empty());
        let refreshes =
            std::mem::take(&mut state.wants_refresh) || ledger.is_none() || state.trouble.is_some();
        let refreshes = refreshes && state.next_refresh.take_if(|at| *at <= now).is_some();
        let checks = ledger.is_some() && state.next_check.take_if(|at| *at <= now).is_some();
        if refreshes {
            let bucket = self.bucket.clone();
            self.spawn(async move {
                let loaded = match ledger {
                    Some(ledger) => Ledger::clone(&ledger).refresh(&bucket, window_ms, Method::Index).await,
                    None => Ledger::load(&bucket, window_ms, Method::Index).await,
                };
                Done::Refreshed(now, loaded)
            });
        }
        if checks {
            let (bucket, confirmed) = (self.bucket.clone(), self.confirmed());
            self.spawn(async move {
                Done::Checked(now, confirmed, Ledger::load(&bucket, window_ms, Method::CheckedIndex).await)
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

    /// The positions that the bucket must reach.
    fn confirmed(&self) -> Vec<(Tenure, Moment)> {
        let position = |(id, group): (&GroupId, &Group)| {
            // An aged chain may begin before the ledger's window. It gets a full copy anyway.
            let progress =
                group.progress.as_ref().filter(|progress| !self.archivist.is_aged(progress.hot_since_ms))?;
            Some((Tenure { group: *id, number: group.tenure }, progress.moment()?))
        };
        self.groups.iter().filter_map(position).collect()
    }

    pub(super) fn finish_maintenance(&mut self, done: Done) {
        let (now, period) = (Instant::now(), self.archivist.check_period());
        match done {
            Done::Refreshed(began, loaded) => {
                self.maintenance.next_refresh = Some(began + RETRY);
                self.maintenance.trouble = loaded.as_ref().err().map(ToString::to_string);
                match loaded {
                    Ok(ledger) => {
                        if self.maintenance.ledger.is_none() {
                            self.queue_work(&ledger);
                        }
                        self.maintenance.ledger = Some((Arc::new(ledger), began));
                    }
                    Err(_) => self.maintenance.next_refresh = Some(now + RETRY),
                }
            }
            Done::Checked(began, confirmed, Ok(ledger)) => {
                self.repair(&ledger, confirmed);
                self.queue_work(&ledger);
                let ledger = Arc::new(ledger);
                self.maintenance.ledger = Some((Arc::clone(&ledger), began));
                self.start_pruning(ledger);
            }
            Done::Checked(.., Err(error)) => {
                tracing::warn!("cannot check the backup: {error}");
                self.maintenance.next_check = Some(now + period.min(FIRST_CHECK_AFTER));
            }
            Done::Pruned => self.maintenance.next_check = Some(now + period),
            Done::Indexed => self.maintenance.is_indexing = false,
        }
    }

    /// Schedules a full copy of each group whose objects are missing, or whose chain is aged.
    fn repair(&mut self, ledger: &Ledger, confirmed: Vec<(Tenure, Moment)>) {
        let mut groups = 0;
        for (tenure, moment) in confirmed {
            if ledger.tip(tenure.group.0).is_none_or(|tip| tip.at < moment)
                && let Some(term) = self.group(tenure).map(|group| group.term)
            {
                self.begin_tenure(tenure.group, term, Some(Progress::default()));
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
        // Sampling also drops the groups that were deleted.
        self.pending.extend(self.groups.keys());
    }

    /// Queues this store's segments without an index, and the dormant groups that are missing in the bucket or aged. Only
    /// a leader uploads, so these groups have to be opened.
    fn queue_work(&mut self, ledger: &Ledger) {
        ledger.unindexed.keys().for_each(|segment| self.segments.add_unindexed(*segment));
        let mut sleepers = self.archivist.node.dormant_groups(GroupId(0), usize::MAX);
        sleepers.retain(|(group, applied)| {
            ledger.groups.get(&group.0).is_none_or(|tail| {
                tail.tip().is_none_or(|tip| tip.at.index != applied.0)
                    || self.archivist.is_aged(tail.hot_since_ms())
            })
        });
        self.maintenance.sleepers = sleepers.into_iter().map(|(group, _)| group).collect();
    }

    /// Prunes, if this store leads the registry.
    fn start_pruning(&mut self, ledger: Arc<Ledger>) {
        let Some(registry) =
            self.archivist.node.leads(META_GROUP).then(|| Arc::clone(&self.archivist.registry.borrow()))
        else {
            return self.finish_maintenance(Done::Pruned);
        };
        let (bucket, cutoff_ms) = (self.bucket.clone(), self.archivist.oldest_ms());
        self.spawn(async move {
            if let Err(error) = pruning::prune(&bucket, &registry, &ledger, cutoff_ms).await {
                tracing::warn!("cannot prune the backup; the next check tries again: {error}");
            }
            Done::Pruned
        });
    }
}
