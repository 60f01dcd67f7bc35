//! The loop of a standby. It polls the bucket, and applies the new pieces and definitions of each keyspace concurrently, so that
//! a large or failing keyspace delays no other.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::StreamExt as _;
use pontoon_cluster::one_line;
use pontoon_measure::works::Work;
use pontoon_node::meta::{DEFAULT_GROUP, Operators, RestoreCommand, Standby};
use pontoon_proto::v1::{DeleteKeyspaceRequest, PromotionCheck};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::claim::Claim;
use super::copy::{Replaced, StandbyCopy};
use super::promotion::Promoter;
use super::state::{Cluster, Followed, Pending, Primary, is_followed};
use super::successor;
use super::tail::Tail;
use crate::format::catalogue::{Catalogue, SavedGroup};
use crate::format::fence::Heartbeat;
use crate::format::piece::Kind;
use crate::session::Retry;
use crate::{Download, PlanError, Until, now_ms};

/// The interval at which the bucket is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most keyspaces that are updated concurrently.
const JOBS_MAX: usize = 64;
/// The bucket counts as unreachable if it does not return a small object within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The age up to which heartbeats are searched in a bucket that cannot replace objects.
const HEARTBEATS_SEARCHED_MS: u64 = 60_000;
/// The longest time for reading new batches, after which those that were read are applied.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a keyspace whose update failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which a new keyspace's first full copy is awaited, before the indexes are searched for it. A piece that cannot
/// be applied counts as a gap after the same time.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which pieces are kept that no followed keyspace takes. A catalogue can arrive after its keyspaces' pieces.
const UNCLAIMED_KEPT: Duration = Duration::from_secs(60);

struct Follower<'a> {
    cluster: &'a Cluster<'a>,
    /// Never borrowed across an `await`.
    primary: RefCell<Primary>,
}

/// Follows the backup until everything is promoted.
pub(super) async fn run(cluster: &Cluster<'_>, work: &Work) {
    let follower = Follower { cluster, primary: RefCell::default() };
    // The channel holds at most one job per keyspace.
    let (sender, receiver) = mpsc::unbounded_channel();
    let jobs =
        UnboundedReceiverStream::new(receiver).for_each_concurrent(JOBS_MAX, |group| follower.update(group));
    tokio::select! {
        () = jobs => {}
        () = successor::watch(cluster, &follower.primary) => {}
        () = follower.poll_until_promoted(&sender, work) => {}
    }
}

impl Follower<'_> {
    async fn poll_until_promoted(&self, jobs: &mpsc::UnboundedSender<SavedGroup>, work: &Work) {
        let (mut tail, mut claim, mut promoter) =
            (None, Claim::new(self.cluster), Promoter::new(self.cluster));
        let (mut ticks, mut polled, mut logged) =
            (tokio::time::interval(POLL_INTERVAL), Instant::now(), None);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Publish that no keyspace is ready, because the first poll can take long.
        self.report(work, &claim, polled, None);
        loop {
            ticks.tick().await;
            // Take the requests before the poll, so that a promotion includes everything that was uploaded before it.
            let registry = self.cluster.registry();
            let Some(standby) = registry.standby().filter(|standby| !standby.is_complete) else { return };
            let (fenced, read) = tokio::join!(claim.update(&self.primary), self.poll(standby, &mut tail));
            if read.is_ok() {
                polled = Instant::now();
            }
            let is_drained = !matches!(read, Ok(false));
            let deleted = self.delete_gone().await;
            // A forced promotion proceeds if the bucket does not accept its fence, but never against the ownership log.
            let may_promote = is_drained && !claim.has_other_owner() && !claim.is_revoked(standby);
            let promoted = if may_promote { promoter.promote(standby, &self.primary).await } else { Ok(()) };
            self.dispatch(jobs);
            let failed = read.and(fenced).and(deleted).and(promoted).err().map(|error| one_line(&error));
            let trouble = self.report(work, &claim, polled, failed);
            if trouble != logged {
                trouble
                    .iter()
                    .for_each(|trouble| tracing::warn!("the standby cannot follow its primary: {trouble}"));
                logged = trouble;
            }
        }
    }

    /// Reads what is new in the bucket. Returns `false` if more remains to be read.
    async fn poll(&self, standby: &Standby, tail: &mut Option<Tail>) -> anyhow::Result<bool> {
        let bucket = &self.cluster.bucket;
        // A fence's id is the time of its request. The primary stops its heartbeats once it has confirmed the fence of all.
        let since_ms = standby.request_for_all().map_or_else(now_ms, |request| request.fence);
        let heartbeat = Heartbeat::read(bucket, since_ms.saturating_sub(HEARTBEATS_SEARCHED_MS));
        let heartbeat = timeout(PROBE_TIMEOUT, heartbeat).await;
        let heartbeat = heartbeat.ok().with_context(|| format!("{} does not respond", bucket.place()))??;
        let known_ms = self.primary.borrow().catalogue.as_ref().map(|(at_ms, ..)| *at_ms);
        if let Some(at_ms) = Catalogue::times_after(bucket, known_ms).await?.pop()
            && let Some((catalogue, extras)) = Catalogue::read_with_extras(bucket, at_ms).await?
        {
            let revoked =
                self.primary.borrow().catalogue.as_ref().map(|(.., known)| known.revoked == extras.revoked);
            if revoked != Some(true) && !extras.revoked.is_empty() {
                let certificates = extras.revoked.iter().filter(|certificate| !certificate.is_ca).cloned();
                self.cluster.change(&RestoreCommand::revoke(certificates.collect())).await?;
            }
            self.primary.borrow_mut().catalogue = Some((at_ms, catalogue, extras));
        }
        anyhow::ensure!(self.primary.borrow().catalogue.is_some(), "{} has no catalogue", bucket.place());
        self.primary.borrow_mut().heartbeat = heartbeat;

        let Some(tail) = tail else {
            // Mark the end first: an object that arrives during the lookup is then seen twice, instead of never.
            let end = Tail::at_end(bucket).await?;
            self.locate(Duration::ZERO).await?;
            *tail = Some(end);
            return Ok(true);
        };
        let found = |id, piece, locations| {
            let pending = Pending { piece, locations, found: Instant::now() };
            self.primary.borrow_mut().groups.entry(id).or_default().pending.push(pending);
        };
        let Ok(read) = timeout(READ_TIMEOUT, tail.poll(bucket, found)).await else { return Ok(false) };
        read?;
        self.locate(ARRIVAL_TIMEOUT).await.map(|()| true)
    }

    /// Calls `visit` for each keyspace of the catalogue that is not promoted.
    fn each_followed(&self, mut visit: impl FnMut(&SavedGroup, &mut Followed)) {
        let (registry, mut primary) = (self.cluster.registry(), self.primary.borrow_mut());
        let Primary { catalogue: Some((_, catalogue, _)), groups, .. } = &mut *primary else { return };
        let is_promoted =
            |group: &SavedGroup| registry.standby().is_some_and(|it| it.promoted.contains_key(&group.name));
        for group in catalogue.groups.iter().filter(|group| is_followed(group) && !is_promoted(group)) {
            visit(group, groups.entry(group.id).or_default());
        }
    }

    /// Looks up the latest restore point of each keyspace that has had no full copy to start from for `patience`.
    async fn locate(&self, patience: Duration) -> anyhow::Result<()> {
        let mut ids = Vec::new();
        self.each_followed(|group, followed| {
            followed.is_located |= followed.pending.iter().any(|pending| pending.piece.kind == Kind::Whole);
            if !followed.is_located && followed.known_since.elapsed() >= patience {
                ids.push(group.id);
            }
        });
        if ids.is_empty() {
            return Ok(());
        }
        let download = Download::new(&self.cluster.bucket, &ids, Until::Now).await?;
        for id in ids {
            let point = match download.locate(id).await {
                Err(PlanError::Bucket(error)) if !error.is_unusable() => return Err(error.into()),
                point => point,
            };
            let mut primary = self.primary.borrow_mut();
            let followed = primary.groups.entry(id).or_default();
            followed.is_located = true;
            match point {
                Ok(None) => {}
                Ok(Some(point)) => followed.pending.extend(point.plan.pieces.iter().map(|(piece, _)| {
                    Pending { piece: *piece, locations: point.locations.clone(), found: Instant::now() }
                })),
                // The primary repairs a gap with a new full copy.
                Err(error) => followed.trouble = Some((error.to_string(), Instant::now())),
            }
        }
        Ok(())
    }

    /// Deletes the copies of keyspaces that the primary has deleted or renamed. The backup still has their data.
    async fn delete_gone(&self) -> anyhow::Result<()> {
        let (cluster, registry, mut names) = (self.cluster, self.cluster.registry(), HashMap::new());
        let (Some(standby), true) = (registry.standby(), self.primary.borrow().catalogue.is_some()) else {
            return Ok(());
        };
        self.each_followed(|group, _| _ = names.insert(cluster.source(group.id), group.name.clone()));
        for record in registry.groups.values().filter(|record| registry.is_standby_copy(record.group)) {
            let name = registry.restore_source(record.group).and_then(|source| names.get(&source));
            if name != Some(&record.name)
                && record.id() != DEFAULT_GROUP
                && !standby.promoted.contains_key(&record.name)
            {
                let request = DeleteKeyspaceRequest { name: record.name.clone(), id: record.group };
                cluster
                    .session
                    .admin(Retry::Never, async |client| client.delete_keyspace(request.clone()).await)
                    .await?;
            }
        }
        Ok(())
    }

    /// Starts a job for each keyspace that has work, and forgets the groups that are not followed.
    fn dispatch(&self, jobs: &mpsc::UnboundedSender<SavedGroup>) {
        let mut ids = std::collections::HashSet::new();
        self.each_followed(|group, followed| {
            ids.insert(group.id);
            let may_retry = followed.trouble.as_ref().is_none_or(|(_, at)| at.elapsed() >= RETRY_DELAY);
            if !followed.is_busy && may_retry && followed.has_work(group) {
                followed.is_busy = jobs.send(group.clone()).is_ok();
            }
        });
        let is_kept = |id: &u64, followed: &mut Followed| {
            ids.contains(id) || followed.is_busy || followed.known_since.elapsed() < UNCLAIMED_KEPT
        };
        self.primary.borrow_mut().groups.retain(is_kept);
    }

    fn with_group<T>(&self, id: u64, change: impl FnOnce(&mut Followed) -> T) -> T {
        change(self.primary.borrow_mut().groups.entry(id).or_default())
    }

    /// The job of one keyspace.
    async fn update(&self, group: SavedGroup) {
        let updated = self.apply_pending(&group).await;
        self.with_group(group.id, |followed| {
            if updated.as_ref().is_err_and(anyhow::Error::is::<Replaced>) {
                *followed = Followed { known_since: followed.known_since, ..Followed::default() };
            }
            followed.is_busy = false;
            followed.trouble = updated.err().map(|error| (one_line(&error), Instant::now()));
        });
    }

    async fn apply_pending(&self, group: &SavedGroup) -> anyhow::Result<()> {
        let (applied, pieces, is_defined) = self.with_group(group.id, |followed| {
            let applied = followed.applied.map(|(piece, _)| piece);
            (applied, followed.next_pieces(), followed.defined.as_ref() == Some(group))
        });
        let Some(next) = pieces.first().map(|pending| pending.piece).or(applied) else { return Ok(()) };
        let mut copy = StandbyCopy::claim(self.cluster, group, applied, next).await?;
        if pieces.is_empty() && !copy.is_consistent() {
            return Err(Replaced.into());
        }
        // A definition that cannot be applied does not hold up the data.
        let defined = if is_defined { Ok(()) } else { copy.define(group).await };
        let applied = |piece, fence| self.with_group(group.id, |it| it.applied = Some((piece, fence)));
        copy.apply(self.cluster, group.id, &pieces, applied).await?;
        self.with_group(group.id, |followed| followed.defined = defined.is_ok().then(|| group.clone()));
        defined
    }

    /// Returns the reason why no keyspace is ready for a planned promotion, if there is one.
    fn cluster_obstacle(&self) -> Option<String> {
        let primary = self.primary.borrow();
        let operators = primary.catalogue.as_ref().and_then(|(_, catalogue, _)| catalogue.operators.as_ref());
        if let Some(history) = &primary.successor {
            Some(format!(
                "the history {history} has replaced the followed one, because the primary was restored; bootstrap this standby \
                 again with --standby-history {history}"
            ))
        } else if operators.is_some_and(Operators::ask_for_login)
            && !self.cluster.registry().operators.ask_for_login()
        {
            Some("the primary has an admin, and this cluster has none; run `pontoon operator add NAME --role admin`".to_owned())
        } else {
            None
        }
    }

    /// Checks the copies, and publishes the result, the lag and the progress. Returns the error that it has published: `failed`,
    /// or that of a keyspace.
    fn report(
        &self,
        work: &Work,
        claim: &Claim<'_>,
        polled: Instant,
        failed: Option<String>,
    ) -> Option<String> {
        let mut not_ready: BTreeMap<_, _> =
            self.cluster_obstacle().map(|why| (String::new(), why)).into_iter().collect();
        let age = |ms: u64| Duration::from_millis(now_ms().saturating_sub(ms));
        let mut behind = polled.elapsed();
        if let Primary { catalogue: Some((at_ms, catalogue, _)), heartbeat, .. } = &*self.primary.borrow() {
            // Without a heartbeat, the catalogue is the last sign of the primary.
            behind = behind.max(age(heartbeat.map_or(*at_ms, |heartbeat| heartbeat.uploaded_ms)));
            let promoted = claim.record().groups;
            for group in
                catalogue.groups.iter().filter(|it| promoted.get(&it.name).is_some_and(|id| *id != it.id))
            {
                let why = "the primary has a new keyspace with the name of a promoted one, which this standby cannot follow";
                not_ready.insert(group.name.clone(), why.to_owned());
            }
        }
        let (mut loading, mut loaded, mut total) = (Vec::new(), 0, 0);
        self.each_followed(|group, followed| {
            let at = followed.applied.map(|(piece, _)| piece.at);
            followed.pending.retain(|pending| Some(pending.piece.at) > at);
            let oldest = followed.pending.iter().map(|pending| age(pending.piece.at_ms)).max();
            let unloaded =
                (at.is_none() && followed.trouble.is_some()).then(|| followed.known_since.elapsed());
            behind = behind.max(oldest.or(unloaded).unwrap_or_default());
            (loaded, total) = (loaded + u64::from(at.is_some()), total + 1);
            let has_gap = followed.pending.iter().any(|pending| pending.found.elapsed() > ARRIVAL_TIMEOUT)
                && followed.next_pieces().is_empty();
            let gap = has_gap.then_some("the backup has a gap; waiting for the primary's next full copy");
            if let Some(why) = followed.trouble.as_ref().map(|(why, _)| why.as_str()).or(gap) {
                not_ready.insert(group.name.clone(), why.to_owned());
            } else if at.is_none() || followed.defined.as_ref() != Some(group) {
                loading.push((group.name.clone(), "its data or its definition is not loaded yet".to_owned()));
            }
        });
        if self.primary.borrow().catalogue.is_none() {
            loading.push((String::new(), "the primary's backup has not been read yet".to_owned()));
        }
        let first = not_ready.first_key_value();
        let trouble = failed.clone().or_else(|| {
            first.map(
                |(name, why)| if name.is_empty() { why.clone() } else { format!("keyspace {name}: {why}") },
            )
        });
        not_ready.extend(loading);
        let mut primary = self.primary.borrow_mut();
        primary.not_ready = Some(not_ready.clone());
        not_ready.extend(failed.map(|why| (String::new(), why)));
        let successor = primary.successor.clone().unwrap_or_default();
        work.details(PromotionCheck { not_ready, other_owner: claim.has_other_owner(), successor });
        work.at(loaded, total, "keyspaces");
        work.behind(behind);
        work.trouble(trouble.as_deref().unwrap_or_default());
        trouble
    }
}
