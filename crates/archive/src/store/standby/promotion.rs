//! Promotes a standby's keyspaces and logs.
//!
//! 1. The standby writes the fence to the bucket (`claim.rs`). The primary stops each keyspace, and uploads a last piece that names the fence.
//! 2. Once that piece is applied, or at once if the request is forced, the registry records the keyspace as promoted. It
//!    refuses that if the request was cancelled, so that the primary and the standby never both get the keyspace.
//! 3. The keyspace is opened. Each step can be repeated by another leader.
//! 4. A forced promotion is complete only once its fence is in the bucket, and the primary has had the time to read it.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, stream};
use pontoon_platform::time::Instant;
use pontoon_proto::v1::DeleteKeyspaceRequest;
use pontoon_registry::{AUDIT_NAME, Promotion, RestoreCommand, Standby};

use super::claim::Claim;
use super::state::{Cluster, Followed, Primary, is_followed};
use super::{logs, operators};
use crate::format::catalogue::{Catalogue, SavedGroup};
use crate::format::incoming;
use crate::loader::KeyspaceCopy;
use crate::reader::selection::Data;
use crate::restore::keyspace::RevisionBump;
use crate::restore::log::LogCopy;
use crate::restore::{RestoreMode, audit_name, restore_group};
use crate::session::Retry;
use crate::{Download, Until};

const CONCURRENT_KEYSPACES: usize = 128;
/// A forced promotion does not wait for pieces that are found later than this after its request. They come from a primary that
/// runs, and does not obey the fence.
const FORCED_DRAIN_TIME: Duration = Duration::from_secs(3);

pub(super) struct Promoter<'a> {
    cluster: &'a Cluster<'a>,
    /// The requests, and the time at which they were first seen.
    requests: (BTreeMap<String, Promotion>, Instant),
    /// The parts that the promotion of all keyspaces has left out, once it waits only for the fence.
    omitted: Option<Vec<String>>,
}

impl<'a> Promoter<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Self {
        Self { cluster, requests: (BTreeMap::new(), Instant::now()), omitted: None }
    }

    /// Promotes the keyspaces that are ready. `standby` must have been read before the last poll of the bucket.
    pub(super) async fn promote(
        &mut self,
        standby: &Standby,
        primary: &RefCell<Primary>,
        claim: &Claim<'_>,
    ) -> anyhow::Result<()> {
        if self.requests.0 != standby.requests {
            self.omitted = None;
            self.requests = (standby.requests.clone(), Instant::now());
        }
        if standby.requests.is_empty() && standby.promoted.values().all(|promoted| promoted.is_open) {
            return Ok(());
        }
        let (cluster, ready) = (self.cluster, self.ready(standby, &primary.borrow()));
        let check = async |(name, fence, is_lossless): (String, u64, bool)| {
            let is_consistent = is_lossless
                || KeyspaceCopy::find(cluster.session, &name)
                    .await
                    .is_ok_and(|(_, copy)| copy.is_some_and(|it| it.is_consistent()));
            is_consistent.then_some((name, fence, is_lossless))
        };
        let ready: Vec<_> =
            stream::iter(ready).map(check).buffer_unordered(CONCURRENT_KEYSPACES).collect().await;
        if ready.iter().any(Option::is_some) {
            cluster.change(&RestoreCommand::detach(ready.into_iter().flatten())).await?;
        }
        Box::pin(self.open_promoted(primary)).await?;
        let stopped = self.stopped_incoming(standby, primary).await?;
        let catalogue = self.finished_catalogue(standby, &primary.borrow(), &stopped);
        if let Some(catalogue) = catalogue.filter(|_| self.omitted.is_none()) {
            let mut omitted = Box::pin(self.promote_logs(standby, &catalogue, primary)).await?;
            omitted.extend(
                Box::pin(self.restore_rest(catalogue)).await.context("the audit log and the operators")?,
            );
            for group in &stopped {
                self.discard(group).await?;
            }
            self.omitted = Some(omitted);
        }
        let is_fenced = claim.unfenced(&primary.borrow()).is_none();
        if let Some(omitted) = self.omitted.take_if(|_| is_fenced) {
            cluster.change(&RestoreCommand::complete_without(omitted)).await?;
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
                if primary.draining.iter().any(|deleted| deleted.name == record.name) {
                    return None;
                }
                let source = registry.restore_source(record.group)?;
                let known =
                    saved.get(&source).and_then(|group| Some((*group, primary.groups.get(&group.id)?)));
                // Another cluster may serve a moved keyspace, so only a request that names it promotes it.
                let has_moved = standby.moved.binary_search(&source).is_ok()
                    || known.is_some_and(|(_, followed)| followed.has_moved());
                // The same holds for a copy that is stuck, because the operator must know what it lacks.
                let is_stuck = request.force && known.is_some_and(|(_, followed)| followed.loss().is_some());
                if (has_moved || is_stuck) && !standby.requests.get(&record.name).is_some_and(|own| own.force)
                {
                    return None;
                }
                // Without a catalogue the bucket has been unreachable since this store took over.
                let Some((group, followed)) = known else {
                    return request.force.then(|| (record.name.clone(), request.fence, false));
                };
                if record.name != group.name {
                    return None;
                }
                let is_lossless = !followed.has_work(group)
                    && followed.applied.is_some_and(|(_, owner)| owner.fence == Some(request.fence))
                    && primary.heartbeat.is_some_and(|heartbeat| heartbeat.fence >= request.fence);
                let is_drained = followed.next_pieces().iter().all(|pending| pending.found > drained_at)
                    && (followed.applied.is_none() || followed.defined.as_ref() == Some(group));
                // A failure of this cluster passes, so it delays a forced promotion for a while.
                let has_failed = followed.trouble.is_some() && Instant::now() > drained_at;
                let is_ready =
                    !followed.is_busy && (is_lossless || (request.force && (is_drained || has_failed)));
                is_ready.then(|| (record.name.clone(), request.fence, is_lossless))
            });
        ready.collect()
    }

    /// Returns the greatest revision of the pieces that the copy of a keyspace has not applied.
    fn unapplied_revision(primary: &Primary, name: &str) -> i64 {
        let mut groups = primary.catalogue.iter().flat_map(|(_, catalogue, _)| &catalogue.groups);
        let followed =
            groups.find(|group| group.name == name).and_then(|group| primary.groups.get(&group.id));
        followed
            .into_iter()
            .flat_map(|it| &it.pending)
            .map(|pending| pending.piece.revision)
            .max()
            .unwrap_or(0)
    }

    async fn open_promoted(&self, primary: &RefCell<Primary>) -> anyhow::Result<()> {
        let (cluster, registry) = (self.cluster, self.cluster.registry());
        let closed = registry
            .standby()
            .into_iter()
            .flat_map(|standby| &standby.promoted)
            .filter(|(_, it)| !it.is_open);
        let open = async |(name, promoted): (&String, &pontoon_registry::Promoted)| {
            if logs::is_promoted(&registry, name) {
                if let Some(copy) = LogCopy::find(cluster.session, name).await? {
                    let skip = if promoted.is_lossless { 0 } else { RevisionBump::SAFE.bump_revision };
                    copy.open(skip).await.with_context(|| format!("log {name}"))?;
                }
            } else if let (_, Some(mut copy)) = KeyspaceCopy::find(cluster.session, name).await? {
                let bump = if promoted.is_lossless {
                    0
                } else {
                    // A stuck copy may lack a raise of the primary's revision.
                    RevisionBump::SAFE
                        .passing(Self::unapplied_revision(&primary.borrow(), name) - copy.revision())
                        .bump_revision
                };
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

    /// Returns the catalogue if all keyspaces were to be promoted, and are, except for those in `stopped`. A forced promotion
    /// also skips those of which the backup has nothing, and those that are moving.
    fn finished_catalogue(
        &self,
        standby: &Standby,
        primary: &Primary,
        stopped: &[SavedGroup],
    ) -> Option<Catalogue> {
        let (request, (_, catalogue, _)) = (standby.request_for_all()?, primary.catalogue.as_ref()?);
        let registry = self.cluster.registry();
        let promoted = &registry.standby()?.promoted;
        let is =
            |group: &SavedGroup, test: fn(&Followed) -> bool| primary.groups.get(&group.id).is_some_and(test);
        let is_finished = catalogue.groups.iter().filter(|group| is_followed(group)).all(|group| {
            promoted.get(&group.name).is_some_and(|it| it.is_open)
                || stopped.contains(group)
                || (request.force && is(group, |it| it.has_nothing() || it.has_moved()))
        });
        // The copy of a deleted keyspace is deleted in turn, unless it could not be created.
        let is_finished = is_finished
            && primary.draining.iter().all(|group| {
                registry.group_named(&group.name).is_none()
                    && is(group, |it| it.has_nothing() || it.trouble.is_some())
            });
        let is_current =
            request.force || primary.heartbeat.is_some_and(|heartbeat| heartbeat.fence >= request.fence);
        (is_finished && is_current).then(|| catalogue.clone())
    }

    /// Returns the primary's incoming keyspaces that it has confirmed it will never open.
    async fn stopped_incoming(
        &self,
        standby: &Standby,
        primary: &RefCell<Primary>,
    ) -> anyhow::Result<Vec<SavedGroup>> {
        if standby.request_for_all().is_none_or(|request| request.force)
            || primary.borrow().incoming.is_empty()
        {
            return Ok(Vec::new());
        }
        let confirmed = incoming::list(&self.cluster.bucket).await?;
        let is_stopped = |group: &&SavedGroup| {
            standby.request(&group.name).is_some_and(|request| confirmed.contains(&(request.fence, group.id)))
        };
        let primary = primary.borrow();
        Ok(primary
            .catalogue
            .iter()
            .flat_map(|(_, catalogue, _)| &catalogue.groups)
            .filter(is_stopped)
            .cloned()
            .collect())
    }

    /// Deletes the copy of a keyspace that the primary has never served, so that its move can be repeated to this cluster.
    async fn discard(&self, group: &SavedGroup) -> anyhow::Result<()> {
        let (cluster, name) = (self.cluster, &group.name);
        let (Some(found), Some(_)) = KeyspaceCopy::find(cluster.session, name).await? else { return Ok(()) };
        if found.source == cluster.source(group.id) {
            let request = DeleteKeyspaceRequest { name: name.clone(), id: found.id };
            cluster
                .session
                .admin(Retry::Never, async |client| client.delete_keyspace(request.clone()).await)
                .await?;
        }
        Ok(())
    }

    /// Promotes the logs. Returns those that it had to leave out, with the reasons. A log that must wait delays no other.
    async fn promote_logs(
        &self,
        standby: &Standby,
        catalogue: &Catalogue,
        primary: &RefCell<Primary>,
    ) -> anyhow::Result<Vec<String>> {
        let (cluster, registry) = (self.cluster, self.cluster.registry());
        let due = catalogue.groups.iter().filter(|it| it.is_log && !logs::is_promoted(&registry, &it.name));
        let due: Vec<_> = due.filter_map(|log| Some((log, standby.request(&log.name)?))).collect();
        if due.is_empty() {
            return Ok(Vec::new());
        }
        let ids: Vec<_> = due.iter().map(|(log, _)| log.id).collect();
        let (download, mut results) = (Download::new(&cluster.bucket, &ids, Until::Now).await?, Vec::new());
        for (log, request) in due {
            results.push(omission(&log.name, logs::detach(cluster, &download, log, request).await));
        }
        Box::pin(self.open_promoted(primary)).await?;
        Ok(results.into_iter().filter_map(Result::transpose).collect::<Result<_, _>>()?)
    }

    /// Restores the audit log and the owners of logs. Returns what it had to leave out, with the reasons.
    async fn restore_rest(&self, catalogue: Catalogue) -> anyhow::Result<Vec<String>> {
        let Cluster { session, bucket, .. } = self.cluster;
        let mut omitted = Vec::new();
        if let Some(group) = catalogue.groups.iter().find(|group| group.name == AUDIT_NAME && !group.is_log) {
            let download = Download::new(bucket, &[group.id], Until::Now).await?;
            let restored = async {
                let Some(point) = download.locate(group.id).await? else { return Ok(()) };
                let name = audit_name(catalogue.groups.iter());
                let data = Data::Pieces(bucket.clone(), point);
                Box::pin(restore_group(session, (group, &data), &name, None, RestoreMode::default()))
                    .await
                    .map(drop)
            };
            omitted.extend(omission(&group.name, restored.await)?);
        }
        let owners_of_logs = match operators::changes(self.cluster, &catalogue, true) {
            Some(command) => self.cluster.change(&command).await,
            None => Ok(()),
        };
        omitted.extend(omission("the owners of logs", owners_of_logs)?);
        Ok(omitted)
    }
}

/// Describes a failure that a retry would meet again, such as a conflict with this cluster's own logs or operators.
fn omission(what: &str, result: anyhow::Result<()>) -> Result<Option<String>, crate::Error> {
    match result.map_err(crate::Error::from) {
        Err(error @ crate::Error::Unavailable(_)) => Err(error),
        Err(error) => {
            tracing::warn!("the promotion leaves out {what}: {error}");
            Ok(Some(format!("{what}: {error}")))
        }
        Ok(()) => Ok(None),
    }
}
