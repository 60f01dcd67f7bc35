//! The loop of a standby. It polls the bucket, and applies the new pieces and definitions of each keyspace concurrently, so that
//! a large or failing keyspace delays no other.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::sync::Weak;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt as _;
use pontoon_common::one_line;
use pontoon_measure::works::Work;
use pontoon_platform::time::Instant;
use pontoon_proto::v1::KeyspaceCertificate;
use pontoon_registry::{Registry, RestoreCommand, Standby};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::claim::Claim;
use super::pace::Pace;
use super::promotion::Promoter;
use super::state::{ARRIVAL_TIMEOUT, Cluster, Followed, Pending, Primary};
use super::tail::Tail;
use super::{deletions, erasures, loading, operators, report, successor};
use crate::format::catalogue::{Catalogue, SavedGroup};
use crate::format::heartbeat::{Heartbeat, HeartbeatReader};
use crate::format::piece::Kind;
use crate::loader::Replaced;
use crate::{Download, PlanError, Until, now_ms};

/// The interval at which the bucket is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most keyspaces that are updated concurrently.
const JOBS_MAX: usize = 64;
/// The bucket counts as unreachable if it does not return a small object within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest time for reading new batches, after which those that were read are applied.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a keyspace whose update failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which pieces are kept that no followed keyspace takes. A catalogue can arrive after its keyspaces' pieces.
const UNCLAIMED_KEPT: Duration = Duration::from_secs(60);

struct Follower<'a> {
    cluster: &'a Cluster<'a>,
    /// Never borrowed across an `await`.
    primary: RefCell<Primary>,
}

/// Whether a keyspace that this cluster serves accepts the certificate. The primary revokes the certificate of a promoted keyspace
/// when it deletes the old data, and that must not lock the clients out here.
fn is_served_with(registry: &Registry, certificate: &KeyspaceCertificate) -> bool {
    let is_served = |group| {
        registry.groups.get(&group).is_some_and(|it| it.retired.is_none()) && !registry.is_standby_copy(group)
    };
    let records = certificate.key_sha256[..].try_into().map(|key| registry.credentials.of_key(key));
    // A certificate of a shared CA is not listed. It stays revoked if it could also open a keyspace that is not promoted.
    let is_promoted = |name: &String| registry.standby().is_some_and(|it| it.promoted.contains_key(name));
    let is_own =
        |name: &String| is_promoted(name) || registry.group_named(name).is_some_and(|it| is_served(it.group));
    records.is_ok_and(|records| records.iter().any(|it| !it.certificate.revoked && is_served(it.group)))
        || (!certificate.bound_to.is_empty() && certificate.bound_to.iter().all(is_own))
}

/// Follows the backup until everything is promoted.
pub(super) async fn run(cluster: &Cluster<'_>, work: &Work) {
    let follower = Follower { cluster, primary: RefCell::default() };
    // The channel holds at most one job per keyspace.
    let (sender, receiver) = mpsc::unbounded_channel();
    let jobs =
        UnboundedReceiverStream::new(receiver).for_each_concurrent(JOBS_MAX, |group| follower.update(group));
    pontoon_platform::select! {
        () = jobs => {}
        () = erasures::confirm(cluster, &follower.primary) => {}
        () = successor::watch(cluster, &follower.primary) => {}
        () = follower.poll_until_promoted(&sender, work) => {}
    }
}

impl Follower<'_> {
    async fn poll_until_promoted(&self, jobs: &mpsc::UnboundedSender<SavedGroup>, work: &Work) {
        let (cluster, primary) = (self.cluster, &self.primary);
        let (mut tail, mut pace, mut claim, mut promoter) =
            (None, Pace::default(), Claim::new(cluster), Promoter::new(cluster));
        let mut heartbeats = HeartbeatReader::default();
        let (mut ticks, mut polled, mut logged) =
            (tokio::time::interval(POLL_INTERVAL), Instant::now(), None);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Publish that no keyspace is ready, because the first poll can take long.
        report::publish(cluster, &mut primary.borrow_mut(), &claim, work, polled, None);
        loop {
            ticks.tick().await;
            // Take the requests before the poll, so that a promotion includes everything that was uploaded before it.
            let registry = cluster.registry();
            let Some(standby) = registry.standby().filter(|standby| !standby.is_complete) else { return };
            let (fenced, read) = tokio::join!(
                claim.update(primary),
                self.poll(standby, &mut heartbeats, &mut tail, &mut pace)
            );
            if read.is_ok() {
                polled = Instant::now();
            }
            let is_drained = !matches!(read, Ok(false));
            // A closed keyspace needs an admin, so the operators come first.
            self.copy_operators().await;
            let deleted = self.record_moves(standby).await.and(deletions::follow(cluster, primary).await);
            // A forced promotion proceeds if the bucket does not accept its fence, but never against the ownership log.
            let may_promote = is_drained && !claim.has_other_owner() && !claim.is_revoked(standby);
            let promoted =
                if may_promote { promoter.promote(standby, primary, &claim).await } else { Ok(()) };
            self.dispatch(jobs);
            let failed = read.and(fenced).and(deleted).and(promoted).err().map(|error| one_line(&error));
            let trouble = report::publish(cluster, &mut primary.borrow_mut(), &claim, work, polled, failed);
            if trouble != logged {
                trouble
                    .iter()
                    .for_each(|trouble| tracing::warn!("the standby cannot follow its primary: {trouble}"));
                logged = trouble;
            }
        }
    }

    /// Reads what is new in the bucket. Returns `false` if more remains to be read.
    async fn poll(
        &self,
        standby: &Standby,
        heartbeats: &mut HeartbeatReader,
        tail: &mut Option<Tail>,
        pace: &mut Pace,
    ) -> anyhow::Result<bool> {
        let (bucket, may_rest) = (&self.cluster.bucket, !standby.is_promoting());
        if may_rest && pace.is_resting(Instant::now()) {
            return Ok(true);
        }
        // A fence's id is the time of its request. The primary stops its heartbeats once it has confirmed the fence of all.
        let requested_ms = standby.request_for_all().map_or_else(now_ms, |request| request.fence);
        let heartbeat = heartbeats.read(bucket, now_ms(), (!may_rest).then_some(requested_ms));
        let heartbeat = timeout(PROBE_TIMEOUT, heartbeat).await;
        let heartbeat = heartbeat.ok().with_context(|| format!("{} does not respond", bucket.place()))??;
        let is_alive = heartbeat.is_some_and(|heartbeat| !heartbeat.is_stale(now_ms()));
        let is_idle =
            pace.is_idle(heartbeat, Instant::now()) && may_rest && !tail.as_ref().is_some_and(Tail::is_due);
        if !is_idle {
            self.read_catalogue().await?;
        }
        self.primary.borrow_mut().heartbeat = heartbeat;
        self.primary.borrow_mut().is_alive = is_alive;
        let uploaded_ms = heartbeat.map_or(0, |heartbeat| heartbeat.uploaded_ms);
        if !is_idle && !self.read_pieces(tail, uploaded_ms, !may_rest).await? {
            return Ok(false);
        }
        pace.polled(heartbeat, Instant::now());
        let found_until =
            |it: Heartbeat| if is_idle { it.uploaded_ms.min(it.checked_ms) } else { it.uploaded_ms };
        self.primary.borrow_mut().found_until_ms =
            heartbeat.filter(|it| it.uploaded_ms != 0).map(found_until);
        self.locate(ARRIVAL_TIMEOUT).await.map(|()| true)
    }

    async fn read_catalogue(&self) -> anyhow::Result<()> {
        let bucket = &self.cluster.bucket;
        let known_ms = self.primary.borrow().catalogue.as_ref().map(|(at_ms, ..)| *at_ms);
        if let Some(at_ms) = Catalogue::times_after(bucket, known_ms).await?.pop()
            && let Some((catalogue, extras)) = Catalogue::read_with_extras(bucket, at_ms).await?
        {
            let revoked =
                self.primary.borrow().catalogue.as_ref().map(|(.., known)| known.revoked == extras.revoked);
            if revoked != Some(true) && !extras.revoked.is_empty() {
                let registry = self.cluster.registry();
                let is_carried = |it: &&KeyspaceCertificate| !it.is_ca && !is_served_with(&registry, it);
                let certificates = extras.revoked.iter().filter(is_carried).cloned();
                self.cluster.change(&RestoreCommand::revoke(certificates.collect(), Vec::new())).await?;
            }
            let mut primary = self.primary.borrow_mut();
            if known_ms.is_none() {
                let all = catalogue.groups.iter().chain(extras.deleted.iter().map(|deleted| &deleted.group));
                primary.last_initial_id = all.map(|group| group.id).max().unwrap_or(0);
            }
            primary.catalogue = Some((at_ms, catalogue, extras));
        }
        anyhow::ensure!(self.primary.borrow().catalogue.is_some(), "{} has no catalogue", bucket.place());
        Ok(())
    }

    /// Finds the new pieces, as [`Tail::poll`] does. Returns `false` if more remain to be read.
    async fn read_pieces(
        &self,
        tail: &mut Option<Tail>,
        uploaded_ms: u64,
        lists_all: bool,
    ) -> anyhow::Result<bool> {
        let bucket = &self.cluster.bucket;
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
        let Ok(read) = timeout(READ_TIMEOUT, tail.poll(bucket, uploaded_ms, lists_all, found)).await else {
            return Ok(false);
        };
        Ok(read.map(|()| true)?)
    }

    fn each_followed(&self, visit: impl FnMut(&SavedGroup, &mut Followed)) {
        self.primary.borrow_mut().each_followed(&self.cluster.registry(), visit);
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

    async fn copy_operators(&self) {
        let changes = self
            .primary
            .borrow()
            .catalogue
            .as_ref()
            .and_then(|(_, catalogue, _)| operators::changes(self.cluster, catalogue, false));
        let copied = match changes {
            Some(command) => self.cluster.change(&command).await,
            None => Ok(()),
        };
        self.primary.borrow_mut().operators_trouble = copied.err().map(|error| one_line(&error));
    }

    /// Records in the registry which keyspaces have moved away, because the next leader may be unable to read the bucket.
    async fn record_moves(&self, standby: &Standby) -> anyhow::Result<()> {
        let (cluster, registry) = (self.cluster, self.cluster.registry());
        if self.primary.borrow().catalogue.is_none() {
            return Ok(());
        }
        let mut moved = BTreeSet::new();
        self.primary.borrow_mut().each_live(&registry, |group, followed| {
            // A new leader applies older pieces again, so only the last one shows that a move was cancelled.
            let is_current = || followed.applied.is_some() && followed.next_pieces().is_empty();
            let is_recorded =
                !standby.moved.is_empty() && standby.moved.binary_search(&cluster.source(group.id)).is_ok();
            if followed.has_moved() || (is_recorded && !is_current()) {
                moved.insert(cluster.source(group.id));
            }
        });
        if moved.iter().eq(&standby.moved) {
            Ok(())
        } else {
            cluster.change(&RestoreCommand::moved(moved)).await
        }
    }

    /// Starts a job for each keyspace that has work, and forgets the groups that are not followed.
    fn dispatch(&self, jobs: &mpsc::UnboundedSender<SavedGroup>) {
        let (mut ids, blocked) = (HashSet::new(), self.primary.borrow().blocked.clone());
        self.each_followed(|group, followed| {
            ids.insert(group.id);
            let at = followed.applied.map(|(piece, _)| piece.at);
            followed.pending.retain(|pending| Some(pending.piece.at) > at);
            let may_retry = followed.trouble.as_ref().is_none_or(|(_, at)| at.elapsed() >= RETRY_DELAY);
            if !followed.is_busy && may_retry && !blocked.contains(&group.id) && followed.has_work(group) {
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
        let mut copy = loading::claim(self.cluster, group, applied, next).await?;
        if pieces.is_empty() && !copy.is_consistent() {
            return Err(Replaced.into());
        }
        // A definition that cannot be applied does not hold up the data.
        let defined = if is_defined { Ok(()) } else { copy.define(group.definition()).await };
        let applied = |piece, owner| self.with_group(group.id, |it| it.applied = Some((piece, owner)));
        loading::apply(&mut copy, self.cluster, group.id, &pieces, applied).await?;
        self.with_group(group.id, |followed| {
            followed.defined = defined.is_ok().then(|| group.clone());
            if !is_defined {
                followed.compared = Weak::new();
            }
        });
        defined
    }
}
