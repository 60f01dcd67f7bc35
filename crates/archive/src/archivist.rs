//! Ships what this store leads, for as long as it runs.
//!
//! Groups that change are looked at a few times a second. What is new goes out in one piece for each group, the oldest changes first.
//! Whole pieces go out beside them now and then: as long as one is on its way, the others carry leases and users as well, so that they
//! go on from it.

use std::collections::{BTreeSet, HashMap};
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

use crate::catalogue::Catalogue;
use crate::shipping::{Line, ShipError, Shipped, Source, ship};
use crate::{cleaning, history, now_ms};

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
/// How often the leader of the registry looks for groups that are long gone.
const CLEANED_EVERY: Duration = Duration::from_secs(3600);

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
    /// A piece is on its way.
    busy: bool,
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
        let bucket = self.attach(&work).await;
        tracing::info!(place = %bucket.place(), "what this store leads is shipped to object storage");
        let trouble = Trouble::default();
        let shipping = Shipping {
            archivist: &self,
            bucket: bucket.clone(),
            work,
            groups: HashMap::new(),
            jobs: JoinSet::new(),
            wholes: 0,
            changed: self.node.changed_groups(),
            pending: BTreeSet::new(),
            trouble: Arc::clone(&trouble),
        };
        tokio::join!(shipping.run(), self.keep_catalogue(&bucket, &trouble));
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

    /// While this store leads the registry, writes down what changes there.
    async fn keep_catalogue(&self, bucket: &Bucket, trouble: &Trouble) {
        let mut registry = self.registry.clone();
        let mut last: Option<(Arc<Registry>, Catalogue)> = None;
        let (mut cleaned, mut rest) = (None, Duration::ZERO);
        loop {
            // Nothing comes back without a catalogue, so the first one is written at once.
            tokio::time::sleep(std::mem::replace(&mut rest, RETRY)).await;
            if !self.node.leads(META_GROUP) {
                last = None;
                continue;
            }
            let now = Arc::clone(&registry.borrow_and_update());
            let is_new = last.as_ref().is_none_or(|(known, _)| !Arc::ptr_eq(known, &now));
            let is_due = cleaned.is_none_or(|at: Instant| at.elapsed() > CLEANED_EVERY);
            if !is_new && !is_due {
                continue;
            }
            let written = async {
                let before = match last.take() {
                    Some((_, catalogue)) => catalogue,
                    None => Catalogue::load(bucket, u64::MAX).await?.unwrap_or_default(),
                };
                let mut catalogue = Catalogue::new(&now, &before);
                if is_due {
                    cleaning::gone(bucket, &mut catalogue, self.oldest_ms()).await?;
                }
                if catalogue != before {
                    catalogue.save(bucket).await?;
                }
                Ok::<_, BucketError>(catalogue)
            };
            let outcome = written.await;
            let failed = outcome.as_ref().err().map(ToString::to_string);
            if let Ok(catalogue) = outcome {
                last = Some((now, catalogue));
                cleaned = if is_due { Some(Instant::now()) } else { cleaned };
            }
            *trouble.lock().unwrap_or_else(PoisonError::into_inner) = failed;
        }
    }

    /// Nobody goes back further than this, in milliseconds since 1970.
    fn oldest_ms(&self) -> u64 {
        now_ms().saturating_sub(u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX))
    }
}

struct Shipping<'a> {
    archivist: &'a Archivist,
    bucket: Bucket,
    work: Work,
    groups: HashMap<GroupId, Group>,
    jobs: JoinSet<Job>,
    /// Large pieces that are on their way.
    wholes: usize,
    changed: ChangedGroups,
    /// The groups that may have something to ship, or are in trouble.
    pending: BTreeSet<GroupId>,
    trouble: Trouble,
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
        self.pending.extend(self.changed.take().into_keys().filter(|group| *group != META_GROUP));
        for id in self.pending.clone() {
            let Some((term, _)) = node.leadership(id).filter(|(_, leader)| *leader == Some(node.store()))
            else {
                // Of what was led and is gone nothing is known any more.
                if !self.groups.get(&id).is_some_and(|known| known.busy) {
                    self.groups.remove(&id);
                    self.pending.remove(&id);
                }
                continue;
            };
            // Before the state is looked at: nobody tells when the rest is applied.
            let is_applied = node.progress(id).is_some_and(|(commit, applied)| commit == applied);
            let Some(source) = self.source(id) else { continue };
            let group = self.groups.entry(id).or_default();
            if group.term != term && !group.busy {
                *group = Group { term, behind: group.behind, ..Group::default() };
            }
            if group.line.is_some_and(|line| line.seen == source.moment(term)) {
                group.behind = None;
                if is_applied && group.trouble.is_none() {
                    self.pending.remove(&id);
                }
                continue;
            }
            if !source.is_readable() {
                continue;
            }
            let since = *group.behind.get_or_insert(now);
            if !group.busy && group.rests.is_none_or(|until| until <= now) {
                due.push((since, id, source));
            }
        }
        due.sort_unstable_by_key(|(since, id, _)| (*since, *id));
        let free = SHIPPED_AT_ONCE.saturating_sub(self.jobs.len());
        for (_, id, source) in due.into_iter().take(free) {
            self.send(id, source);
        }
        self.tell();
    }

    /// Ships a group, or finds out how far it is shipped.
    fn send(&mut self, id: GroupId, source: Source) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let (bucket, term) = (self.bucket.clone(), group.term);
        group.busy = true;
        let Some(line) = group.line else {
            self.jobs.spawn(async move {
                let done = Done::Found(Line::find(&bucket, &source, term).await);
                Job { group: id, term, is_large: false, done }
            });
            return;
        };
        let is_first = line.last.is_none();
        if !is_first && group.whole == Beside::Nothing && self.wholes < WHOLES_AT_ONCE && line.wants_whole() {
            self.wholes += 1;
            group.whole = Beside::OnItsWay;
            let (bucket, source) = (bucket.clone(), source.clone());
            let before_ms = self.archivist.oldest_ms();
            self.jobs.spawn(async move {
                let shipped = ship(&bucket, &source, term, None).await;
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
            group.busy = false;
            return;
        }
        self.wholes += usize::from(is_large);
        let since = line.last.map(|mark| match group.whole {
            Beside::Nothing => mark,
            _ => KeyspaceMark { others: None, ..mark },
        });
        self.jobs.spawn(async move {
            let began = Instant::now();
            let done = Done::Shipped(began, ship(&bucket, &source, term, since).await);
            Job { group: id, term, is_large, done }
        });
    }

    /// Notes what has ended.
    fn take(&mut self, job: Job) {
        let Job { group: id, term, is_large, done } = job;
        self.wholes -= usize::from(is_large);
        let Some(group) = self.groups.get_mut(&id) else { return };
        self.pending.insert(id);
        if !matches!(done, Done::Whole(_)) {
            group.busy = false;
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
                // What has come since is not older.
                group.behind = Some(began);
                // From here on the others go on from the whole one, too.
                if let Beside::Arrived(moment) = group.whole
                    && shipped.leads_to().is_some_and(|to| to >= moment)
                {
                    group.whole = Beside::Nothing;
                }
            }),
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
        let trouble = own.or_else(|| pending().find_map(|group| group.trouble.clone()));
        self.work.trouble(&trouble.unwrap_or_default());
    }
}
