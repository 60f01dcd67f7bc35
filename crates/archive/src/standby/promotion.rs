//! Promotes a standby's keyspaces.
//!
//! 1. The standby writes the fence to the bucket. The primary stops each keyspace, and uploads a last piece that names the fence.
//! 2. Once that piece is applied, or at once if the request is forced, the registry records the keyspace as promoted. It
//!    refuses that if the request was cancelled, so that the primary and the standby never both get the keyspace.
//! 3. The keyspace is opened. Each step can be repeated by another leader.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::{StreamExt as _, stream};
use pontoon_cluster::one_line;
use pontoon_node::meta::{Promotion, RestoreCommand, Standby};

use super::copy::StandbyCopy;
use super::state::{Cluster, Primary, is_followed};
use crate::format::catalogue::Catalogue;
use crate::format::fence::Fence;
use crate::reader::selection::Data;
use crate::restore::keyspace::RevisionBump;
use crate::restore::operators::OperatorRestore;
use crate::restore::{RestoreMode, audit_name, restore_group};
use crate::{Download, Until};

const CONCURRENT_KEYSPACES: usize = 128;
/// The time for which one attempt to write the fence can delay a forced promotion.
const FENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval at which the fence is written again if it is missing, for example because a lifecycle rule has expired it.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A forced promotion does not wait for pieces that are found later than this after its request. They come from a primary that
/// runs, and does not obey the fence.
const FORCED_DRAIN_TIME: Duration = Duration::from_secs(3);

/// Returns the fence that the registry's record calls for.
fn fence_of(standby: &Standby) -> Fence {
    let all = standby.request_for_all().map(|request| request.fence);
    let requested = standby.requests.iter().map(|(name, request)| (name, request.fence));
    let promoted = standby.promoted.iter().map(|(name, promoted)| (name, promoted.fence));
    let named = requested.chain(promoted).filter(|(_, fence)| Some(*fence) != all);
    Fence { standby: standby.id, all, keyspaces: named.map(|(name, fence)| (name.clone(), fence)).collect() }
}

/// Keeps the fence in the bucket after the promotion, for a primary that returns late.
pub(super) async fn keep_fence(cluster: &Cluster<'_>) {
    let mut promoter = Promoter::new(cluster);
    while let Some(standby) = cluster.registry().standby() {
        if let Err(error) = promoter.write_fence(standby).await {
            tracing::warn!("the former primary may not be fenced: {}", one_line(&error));
        }
        tokio::time::sleep(FENCE_CHECK_INTERVAL).await;
    }
}

pub(super) struct Promoter<'a> {
    cluster: &'a Cluster<'a>,
    /// The fence that the bucket was last known to have, and the time of that check.
    written: Option<(Fence, Instant)>,
    /// The requests, and the time at which they were first seen.
    requests: (BTreeMap<String, Promotion>, Instant),
}

impl<'a> Promoter<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Self {
        Self { cluster, written: None, requests: (BTreeMap::new(), Instant::now()) }
    }

    /// Brings the bucket's fence up to date. An empty fence announces the standby, and makes the primary send heartbeats.
    pub(super) async fn write_fence(&mut self, standby: &Standby) -> anyhow::Result<()> {
        let (bucket, wanted) = (&self.cluster.bucket, fence_of(standby));
        if self
            .written
            .take_if(|(fence, at)| *fence != wanted || at.elapsed() >= FENCE_CHECK_INTERVAL)
            .is_none()
            && self.written.is_some()
        {
            return Ok(());
        }
        let write = async {
            match Fence::read(bucket).await? {
                Some(other) if other.standby != wanted.standby && other.newest().is_some() => {
                    bail!(
                        "another standby has fenced the primary; if that one is gone, run `pontoon standby unfence`"
                    )
                }
                Some(stored)
                    if stored == wanted || (stored.newest().is_none() && wanted.newest().is_none()) =>
                {
                    Ok(())
                }
                _ => Ok(wanted.write(bucket).await?),
            }
        };
        tokio::time::timeout(FENCE_TIMEOUT, write)
            .await
            .ok()
            .context("the bucket does not accept the fence")??;
        self.written = Some((wanted, Instant::now()));
        Ok(())
    }

    /// Promotes the keyspaces that are ready. `standby` must have been read before the last poll of the bucket.
    pub(super) async fn promote(
        &mut self,
        standby: &Standby,
        primary: &RefCell<Primary>,
    ) -> anyhow::Result<()> {
        if self.requests.0 != standby.requests {
            self.requests = (standby.requests.clone(), Instant::now());
        }
        if standby.requests.is_empty() && standby.promoted.values().all(|promoted| promoted.is_open) {
            return Ok(());
        }
        let (cluster, ready) = (self.cluster, self.ready(standby, &primary.borrow()));
        let check = async |(name, fence, is_lossless): (String, u64, bool)| {
            let is_consistent = is_lossless
                || StandbyCopy::find(cluster, &name)
                    .await
                    .is_ok_and(|(_, copy)| copy.is_some_and(|it| it.is_consistent()));
            is_consistent.then_some((name, fence, is_lossless))
        };
        let ready: Vec<_> =
            stream::iter(ready).map(check).buffer_unordered(CONCURRENT_KEYSPACES).collect().await;
        if ready.iter().any(Option::is_some) {
            cluster.change(&RestoreCommand::detach(ready.into_iter().flatten())).await?;
        }
        self.open_promoted().await?;
        let catalogue = self.finished_catalogue(standby, &primary.borrow());
        if let Some(catalogue) = catalogue {
            self.restore_rest(catalogue).await.context("the logs and operators")?;
            cluster.change(&RestoreCommand::complete()).await?;
            tracing::info!("the standby is promoted");
        }
        Ok(())
    }

    /// Returns the copies that can be promoted, each with its fence, and with whether the primary has confirmed that.
    fn ready(&self, standby: &Standby, primary: &Primary) -> Vec<(String, u64, bool)> {
        let registry = self.cluster.registry();
        let saved = primary.catalogue.iter().flat_map(|(_, catalogue, _)| &catalogue.groups);
        let saved: HashMap<_, _> = saved.map(|group| (self.cluster.source(group.id), group)).collect();
        let drained_at = self.requests.1 + FORCED_DRAIN_TIME;
        let copies = registry.groups.values().filter(|record| registry.is_standby_copy(record.group));
        let ready =
            copies.filter(|record| !standby.promoted.contains_key(&record.name)).filter_map(|record| {
                let request = standby.request(&record.name)?;
                let group = registry.restore_source(record.group).and_then(|source| saved.get(&source));
                // Without a catalogue the bucket has been unreachable since this store took over.
                let Some((group, followed)) =
                    group.and_then(|group| Some((*group, primary.groups.get(&group.id)?)))
                else {
                    return request.force.then(|| (record.name.clone(), request.fence, false));
                };
                let is_lossless = !followed.has_work(group)
                    && followed.applied.is_some_and(|(_, fence)| fence == Some(request.fence))
                    && primary.heartbeat.is_some_and(|heartbeat| heartbeat.fence >= request.fence);
                let is_drained = followed.next_pieces().iter().all(|pending| pending.found > drained_at)
                    && (followed.applied.is_none() || followed.defined.as_ref() == Some(group));
                // A failure of this cluster passes, so it delays a forced promotion for a while.
                let is_stuck = followed.trouble.is_some() && Instant::now() > drained_at;
                let is_ready =
                    !followed.is_busy && (is_lossless || (request.force && (is_drained || is_stuck)));
                is_ready.then(|| (record.name.clone(), request.fence, is_lossless))
            });
        ready.collect()
    }

    async fn open_promoted(&self) -> anyhow::Result<()> {
        let (cluster, registry) = (self.cluster, self.cluster.registry());
        let closed = registry
            .standby()
            .into_iter()
            .flat_map(|standby| &standby.promoted)
            .filter(|(_, it)| !it.is_open);
        let open = async |(name, promoted): (&String, &pontoon_node::meta::Promoted)| {
            let bump = if promoted.is_lossless { 0 } else { RevisionBump::SAFE.bump_revision };
            if let (_, Some(copy)) = StandbyCopy::find(cluster, name).await? {
                copy.open(bump).await.with_context(|| format!("keyspace {name}"))?;
            }
            anyhow::Ok(name.clone())
        };
        let results: Vec<_> =
            stream::iter(closed).map(open).buffer_unordered(CONCURRENT_KEYSPACES).collect().await;
        let opened: Vec<_> = results.iter().flatten().cloned().collect();
        if !opened.is_empty() {
            cluster.change(&RestoreCommand::opened(opened)).await?;
        }
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Returns the catalogue if all keyspaces were to be promoted, and are. A forced promotion skips those of which the backup
    /// has nothing.
    fn finished_catalogue(&self, standby: &Standby, primary: &Primary) -> Option<Catalogue> {
        let (request, (_, catalogue, _)) = (standby.request_for_all()?, primary.catalogue.as_ref()?);
        let registry = self.cluster.registry();
        let promoted = &registry.standby()?.promoted;
        let has_nothing = |id| {
            let followed = primary.groups.get(&id);
            followed.is_some_and(|it| {
                it.is_located && it.applied.is_none() && it.pending.is_empty() && it.trouble.is_none()
            })
        };
        let is_finished = catalogue.groups.iter().filter(|group| is_followed(group)).all(|group| {
            promoted.get(&group.name).is_some_and(|it| it.is_open) || (request.force && has_nothing(group.id))
        });
        let is_current =
            request.force || primary.heartbeat.is_some_and(|heartbeat| heartbeat.fence >= request.fence);
        (is_finished && is_current).then(|| catalogue.clone())
    }

    /// Restores the logs, the audit log and the operators. One that conflicts with this cluster's is left out with a warning.
    async fn restore_rest(&self, catalogue: Catalogue) -> anyhow::Result<()> {
        let Cluster { session, bucket, .. } = self.cluster;
        let skip_conflict = |what: &str, result: anyhow::Result<()>| match result.map_err(crate::Error::from)
        {
            Err(error @ crate::Error::Unavailable(_)) => Err(error),
            Err(error) => {
                tracing::warn!("the promotion leaves out {what}: {error}");
                Ok(())
            }
            Ok(()) => Ok(()),
        };
        let rest: Vec<_> = catalogue.groups.iter().filter(|group| !is_followed(group)).collect();
        let ids: Vec<_> = rest.iter().map(|group| group.id).collect();
        let download =
            if ids.is_empty() { None } else { Some(Download::new(bucket, &ids, Until::Now).await?) };
        for (group, download) in rest.into_iter().zip(download.iter().cycle()) {
            let restored = async {
                let Some(point) = download.locate(group.id).await? else { return Ok(()) };
                let name =
                    if group.is_log { group.name.clone() } else { audit_name(catalogue.groups.iter()) };
                let data = Data::Pieces(bucket.clone(), point);
                restore_group(session, (group, &data), &name, None, RestoreMode::default()).await.map(drop)
            };
            skip_conflict(&group.name, restored.await)?;
        }
        let restored = async {
            let registry = self.cluster.registry();
            let restored =
                catalogue.groups.iter().filter(|group| registry.group_named(&group.name).is_some());
            let names = restored.map(|group| (group.id, group.name.clone())).collect();
            let operators =
                OperatorRestore::new(catalogue.operators.clone().unwrap_or_default(), session).await?;
            operators.add_all_but_owners(session).await?;
            operators.add_owners(&names, session).await
        };
        Ok(skip_conflict("operators", restored.await)?)
    }
}
