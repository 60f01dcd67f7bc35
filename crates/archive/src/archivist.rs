//! Uploads the groups that this store leads, for as long as it runs.
//!
//! Each tick samples the groups that have changed and uploads one piece for each, those with the oldest changes first. Full
//! copies are uploaded concurrently now and then. Meanwhile, incremental pieces carry all leases and users, so that they
//! follow the full copy too.
//!
//! The store also checks the bucket against what it has uploaded, a few groups at a time, repairs gaps and prunes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_bucket::{Bucket, BucketError};
use pontoon_cluster::KeyspaceDirectory;
use pontoon_kv::Engine;
use pontoon_kv::archive::{KeyspaceMark, Moment};
use pontoon_measure::works::Work;
use pontoon_node::meta::{META_GROUP, Registry};
use pontoon_node::{ChangedGroups, Node};
use pontoon_raft_core::types::GroupId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::chain::Chain;
use crate::envelope::Header;
use crate::shipping::{Line, ShipError, Shipped, Source, ship};
use crate::timeline::{Sample, Timeline};
use crate::{cleaning, history, now_ms};

mod catalogues;

/// How often groups are looked at. With the time that an upload takes, changes are in the bucket within a second.
const TICK: Duration = Duration::from_millis(400);
/// Groups that are shipped at a time.
const SHIPPED_AT_ONCE: usize = 64;
/// Whole pieces of large groups, each of which takes some ten megabytes of memory.
const WHOLES_AT_ONCE: usize = 2;
/// Groups from this size on are large.
const LARGE_BYTES: u64 = 4 << 20;
/// The rest before another attempt.
const RETRY: Duration = Duration::from_secs(1);
/// A request that has been retried for this long is reported as a failure, although its retries go on.
const STALLED_AFTER: Duration = Duration::from_secs(15);
/// The longest interval between checks that the history exists.
const IDENTITY_CHECKED_EVERY: Duration = Duration::from_secs(10);
/// Groups that are checked and pruned at a time.
const CHECKED_AT_ONCE: usize = 2;
/// Some group is checked at least this often, however few there are.
const CHECK_GAP_MAX: Duration = Duration::from_secs(30);

/// What ships the groups that a store leads.
#[derive(Debug)]
pub struct Archivist {
    /// This store.
    pub node: Node,
    /// Its keyspaces.
    pub engine: Engine,
    /// Its logs.
    pub directory: Arc<KeyspaceDirectory>,
    /// Which groups there are.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The cluster's id.
    pub cluster: u64,
    /// Where everything goes.
    pub bucket: Bucket,
    /// For how long every moment can be had.
    pub keep: Duration,
}

/// What is known of a group that this store leads.
#[derive(Debug, Default)]
struct Group {
    /// The term in which it does. In another one somebody else may have shipped in between.
    term: u64,
    line: Option<Line>,
    timeline: Timeline,
    /// Since when a request for the group is in flight.
    busy: Option<Instant>,
    /// A whole one is, beside the others; or was, and no other has followed it yet.
    whole: Beside,
    /// Since when there is something that is not in the bucket.
    behind: Option<Instant>,
    /// It is left alone until then.
    rests: Option<Instant>,
    trouble: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Beside {
    #[default]
    Nothing,
    OnItsWay,
    /// So far does it lead.
    Arrived(Moment),
}

/// What has ended.
enum Done {
    Found(Result<Line, ShipError>),
    Shipped(Instant, Result<Shipped, ShipError>),
    Whole(Result<Shipped, ShipError>),
    /// Whether the bucket still restores what was shipped.
    Checked(Result<bool, BucketError>),
}

struct Job {
    group: GroupId,
    term: u64,
    /// It was one of the few that may take much memory.
    is_large: bool,
    done: Done,
}

/// What the two tasks of an archivist say of themselves.
type Trouble = Arc<Mutex<Option<String>>>;

impl Archivist {
    /// Ships until the future is dropped.
    #[must_use]
    pub fn run(self) -> BoxFuture<'static, ()> {
        self.archive().boxed()
    }

    async fn archive(self) {
        let work = self.engine.works().begin("archive", 0, &self.bucket.place().to_string());
        loop {
            let bucket = self.attach(&work).await;
            tracing::info!(place = %bucket.place(), "what this store leads is shipped to object storage");
            let trouble = Trouble::default();
            let shipping = Shipping {
                archivist: &self,
                bucket: bucket.clone(),
                work: &work,
                groups: BTreeMap::new(),
                jobs: JoinSet::new(),
                wholes: 0,
                changed: self.node.changed_groups(),
                pending: BTreeSet::new(),
                trouble: Arc::clone(&trouble),
                observed_ms: 0,
                checks: Checks::default(),
            };
            tokio::select! {
                () = shipping.run() => {}
                () = self.keep_catalogues(&bucket, &trouble) => {}
                () = self.until_emptied(&bucket) => {}
            }
            tracing::error!(
                place = %bucket.place(),
                "the backup was deleted from the bucket, and its restore points are lost; uploading everything again"
            );
        }
    }

    /// Finds this cluster's own history. Whoever leads the registry begins it.
    async fn attach(&self, work: &Work) -> Bucket {
        let (mut told, begun) = (String::new(), Instant::now());
        loop {
            let registry = Arc::clone(&self.registry.borrow());
            let (own, leads) = (self.node.identity().lineage, self.node.leads(META_GROUP));
            let trouble = match history::attach(&self.bucket, self.cluster, &registry, own, leads).await {
                Ok(Some(bucket)) => {
                    work.trouble("");
                    work.behind(Duration::ZERO);
                    return bucket;
                }
                Ok(None) => "waits for the leader of the registry to begin".to_owned(),
                Err(error) => error.to_string(),
            };
            work.trouble(&trouble);
            work.behind(begun.elapsed());
            if told != trouble {
                tracing::warn!("nothing is shipped yet: {trouble}");
                told = trouble;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Returns when the history has been deleted from the bucket.
    async fn until_emptied(&self, bucket: &Bucket) {
        loop {
            tokio::time::sleep(self.check_period().min(IDENTITY_CHECKED_EVERY)).await;
            // Uploads report an unreachable bucket.
            if matches!(history::exists(bucket).await, Ok(false)) {
                return;
            }
        }
    }

    /// The time in which every group is checked and pruned once.
    fn check_period(&self) -> Duration {
        (self.keep / 4).clamp(Duration::from_secs(2), Duration::from_secs(6 * 3600))
    }

    /// Nobody goes back further than this, in milliseconds since 1970.
    fn oldest_ms(&self) -> u64 {
        now_ms().saturating_sub(u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The round-robin over the groups to check.
#[derive(Debug, Default)]
struct Checks {
    /// The group that was checked last.
    cursor: GroupId,
    /// The number of checks that are due.
    credit: f64,
    in_flight: usize,
}

struct Shipping<'a> {
    archivist: &'a Archivist,
    bucket: Bucket,
    work: &'a Work,
    groups: BTreeMap<GroupId, Group>,
    jobs: JoinSet<Job>,
    /// Large pieces that are on their way.
    wholes: usize,
    changed: ChangedGroups,
    /// The groups that may have something to ship, or are in trouble.
    pending: BTreeSet<GroupId>,
    trouble: Trouble,
    /// The time of the last tick.
    observed_ms: u64,
    checks: Checks,
}

impl Shipping<'_> {
    async fn run(mut self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.look(),
                Some(done) = self.jobs.join_next() => match done {
                    Ok(job) => self.take(job),
                    // It was not cancelled, as nobody does that.
                    Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
                },
            }
        }
    }

    /// The replica of a group here, if it can be read.
    fn source(&self, group: GroupId) -> Option<Source> {
        let Archivist { engine, directory, .. } = self.archivist;
        engine.keyspace(group).map(Source::Keyspace).or_else(|| directory.log(group).map(Source::Log))
    }

    /// Sends what is new on its way.
    fn look(&mut self) {
        let (archivist, now) = (self.archivist, Instant::now());
        let node = &archivist.node;
        let mut due = Vec::new();
        let from_ms = std::mem::replace(&mut self.observed_ms, now_ms());
        self.pending.extend(self.changed.take().into_keys().filter(|group| *group != META_GROUP));
        for id in self.pending.clone() {
            let Some((term, _)) = node.leadership(id).filter(|(_, leader)| *leader == Some(node.store()))
            else {
                // Of what was led and is gone nothing is known any more.
                if self.groups.get(&id).is_none_or(|known| known.busy.is_none()) {
                    self.groups.remove(&id);
                    self.pending.remove(&id);
                }
                continue;
            };
            // Before the state is looked at: nobody tells when the rest is applied.
            let is_applied = node.progress(id).is_some_and(|(commit, applied)| commit == applied);
            let Some(source) = self.source(id) else { continue };
            let group = self.groups.entry(id).or_default();
            if group.term != term && group.busy.is_none() {
                let timeline = std::mem::take(&mut group.timeline);
                *group = Group { term, timeline, behind: group.behind, ..Group::default() };
            }
            // The index is read first: a revision that is newer than it only causes one more sample.
            let (moment, revision) = (source.moment(term), source.revision());
            let is_readable = source.is_readable();
            if is_readable {
                group.timeline.observe(Sample { from_ms, at_ms: now_ms(), revision, index: moment.index });
            }
            if group.line.is_some_and(|line| line.last.is_some() && line.seen == moment) {
                group.behind = None;
                if is_applied && group.trouble.is_none() {
                    self.pending.remove(&id);
                }
                continue;
            }
            if !is_readable {
                continue;
            }
            let since = *group.behind.get_or_insert(now);
            if group.busy.is_none() && group.rests.is_none_or(|until| until <= now) {
                due.push((since, id, source));
            }
        }
        due.sort_unstable_by_key(|(since, id, _)| (*since, *id));
        let free = SHIPPED_AT_ONCE.saturating_sub(self.jobs.len());
        for (_, id, source) in due.into_iter().take(free) {
            self.send(id, source);
        }
        self.check_some();
        self.tell();
    }

    /// Starts the checks that are due: verifies that the bucket reaches what was shipped, and prunes.
    fn check_some(&mut self) {
        let (checks, groups) = (&mut self.checks, self.groups.len() as f64);
        let per_second =
            (groups / self.archivist.check_period().as_secs_f64()).max(1.0 / CHECK_GAP_MAX.as_secs_f64());
        checks.credit = (checks.credit + per_second * TICK.as_secs_f64()).min(groups);
        while checks.credit >= 1.0 && checks.in_flight < CHECKED_AT_ONCE {
            let next = self.groups.range((Bound::Excluded(checks.cursor), Bound::Unbounded)).next();
            let Some((&id, group)) = next.or_else(|| self.groups.first_key_value()) else { return };
            checks.cursor = id;
            checks.credit -= 1.0;
            let Some(shipped) = group.line.and_then(|line| line.last) else { continue };
            checks.in_flight += 1;
            let (bucket, term, before_ms) = (self.bucket.clone(), group.term, self.archivist.oldest_ms());
            self.jobs.spawn(async move {
                let checked = async {
                    let tip = Chain::latest(&bucket, id.0).await?.tip();
                    if tip.is_none_or(|tip| tip.at < shipped.moment) {
                        return Ok(false);
                    }
                    cleaning::group(&bucket, id.0, before_ms).await.map(|()| true)
                };
                Job { group: id, term, is_large: false, done: Done::Checked(checked.await) }
            });
        }
    }

    /// Repairs the group if the check found pieces missing.
    fn take_check(&mut self, id: GroupId, checked: Result<bool, BucketError>) {
        self.checks.in_flight -= 1;
        match (checked, self.groups.get_mut(&id)) {
            (Ok(false), Some(group)) => {
                tracing::error!(group = %id, "objects of the backup are missing in the bucket; uploading the group again");
                group.line = None;
                self.pending.insert(id);
                // Other groups have probably lost objects too.
                self.checks.credit = self.groups.len() as f64;
            }
            (Err(error), _) => tracing::warn!(group = %id, "cannot check and prune the backup: {error}"),
            _ => {}
        }
    }

    /// Ships a group, or finds out how far it is shipped.
    fn send(&mut self, id: GroupId, source: Source) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let (bucket, term) = (self.bucket.clone(), group.term);
        group.busy = Some(Instant::now());
        let Some(line) = group.line else {
            self.jobs.spawn(async move {
                let done = Done::Found(Line::find(&bucket, &source, term).await);
                Job { group: id, term, is_large: false, done }
            });
            return;
        };
        let is_first = line.last.is_none();
        let header = Header { timeline: group.timeline.samples().to_vec(), is_first: line.is_new };
        let times = (header, self.observed_ms);
        if !is_first && group.whole == Beside::Nothing && self.wholes < WHOLES_AT_ONCE && line.wants_whole() {
            self.wholes += 1;
            group.whole = Beside::OnItsWay;
            let (bucket, source, times) = (bucket.clone(), source.clone(), times.clone());
            let before_ms = self.archivist.oldest_ms();
            self.jobs.spawn(async move {
                let shipped = ship(&bucket, &source, term, None, times).await;
                if shipped.is_ok()
                    && let Err(error) = cleaning::group(&bucket, id.0, before_ms).await
                {
                    tracing::warn!(group = %id, "old objects are left for the next time: {error}");
                }
                Job { group: id, term, is_large: true, done: Done::Whole(shipped) }
            });
        }
        let is_large = is_first && source.size_bytes() > LARGE_BYTES;
        if is_large && self.wholes >= WHOLES_AT_ONCE {
            group.busy = None;
            return;
        }
        self.wholes += usize::from(is_large);
        let since = line.last.map(|mark| match group.whole {
            Beside::Nothing => mark,
            _ => KeyspaceMark { others: None, ..mark },
        });
        self.jobs.spawn(async move {
            let began = Instant::now();
            let done = Done::Shipped(began, ship(&bucket, &source, term, since, times).await);
            Job { group: id, term, is_large, done }
        });
    }

    /// Notes what has ended.
    fn take(&mut self, job: Job) {
        let Job { group: id, term, is_large, done } = job;
        if let Done::Checked(checked) = done {
            return self.take_check(id, checked);
        }
        self.wholes -= usize::from(is_large);
        let Some(group) = self.groups.get_mut(&id) else { return };
        self.pending.insert(id);
        if !matches!(done, Done::Whole(_)) {
            group.busy = None;
        }
        if group.term != term {
            return;
        }
        let outcome = match done {
            Done::Found(found) => found.map(|line| group.line = Some(line)),
            Done::Shipped(began, shipped) => shipped.map(|shipped| {
                if let Some(line) = &mut group.line {
                    line.note(&shipped);
                }
                group.timeline.uploaded(shipped.index());
                // What has come since is not older.
                group.behind = Some(began);
                // From here on the others go on from the whole one, too.
                if let Beside::Arrived(moment) = group.whole
                    && shipped.leads_to().is_some_and(|to| to >= moment)
                {
                    group.whole = Beside::Nothing;
                }
            }),
            Done::Checked(_) => Ok(()),
            Done::Whole(shipped) => {
                group.whole = Beside::Nothing;
                shipped.map(|shipped| {
                    group.whole = shipped.leads_to().map_or(Beside::Nothing, Beside::Arrived);
                    if let Some(line) = &mut group.line {
                        line.note_whole(&shipped);
                    }
                })
            }
        };
        match outcome {
            Ok(()) => (group.rests, group.trouble) = (None, None),
            // That passes in a moment.
            Err(ShipError::Behind) => group.rests = Some(Instant::now() + RETRY),
            Err(error) => {
                if let Some(line) = &mut group.line {
                    line.note_failure();
                }
                let trouble = error.to_string();
                if group.trouble.as_ref() != Some(&trouble) {
                    tracing::warn!(group = %id, "a group is not shipped: {trouble}");
                }
                (group.rests, group.trouble) = (Some(Instant::now() + RETRY), Some(trouble));
            }
        }
    }

    fn tell(&self) {
        let pending = || self.pending.iter().filter_map(|id| self.groups.get(id));
        let behind = pending().filter_map(|group| group.behind).min();
        let done = self.groups.len() - pending().filter(|group| group.behind.is_some()).count();
        self.work.at(done as u64, self.groups.len() as u64, "keyspaces");
        self.work.behind(behind.map_or(Duration::ZERO, |since| since.elapsed()));
        let own = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // A full copy may take long without being stalled.
        let is_stalled = |group: &Group| group.busy.is_some_and(|since| since.elapsed() > STALLED_AFTER);
        let stalled = || {
            (pending().filter(|group| is_stalled(group)).count() > self.wholes).then(|| {
                format!("the bucket has not completed a request for more than {STALLED_AFTER:?}; retrying")
            })
        };
        let trouble = own.or_else(|| pending().find_map(|group| group.trouble.clone())).or_else(stalled);
        self.work.trouble(&trouble.unwrap_or_default());
    }
}
