//! The standby's side of the ownership log: it takes keyspaces from the primary, and gives back those whose promotion was
//! cancelled.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, bail};
use pontoon_common::{one_line, random_id};
use pontoon_platform::time::Instant;
use pontoon_registry::{META_GROUP, RestoreCommand, Standby};

use super::lifting::{self, READ_DELAY};
use super::state::{Cluster, Primary};
use crate::format::fence::{Conditions, Fence, Ownership};

/// The time for which one attempt to write the fence can delay a forced promotion.
const FENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval at which the fence is written again if it is missing, for example because a lifecycle rule has expired it.
const FENCE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the fence in the bucket after the promotion, for a primary that returns late.
pub(super) async fn keep_fence(cluster: &Cluster<'_>) {
    let (mut claim, primary) = (Claim::new(cluster), RefCell::default());
    loop {
        if let Err(error) = claim.update(&primary).await {
            tracing::warn!("the former primary may not be fenced: {}", one_line(&error));
        }
        tokio::time::sleep(FENCE_CHECK_INTERVAL).await;
    }
}

pub(super) struct Claim<'a> {
    cluster: &'a Cluster<'a>,
    ownership: Ownership,
    /// The time of the last successful check of the bucket.
    checked_at: Option<Instant>,
    /// The number of the newest record, and the time at which it was first read.
    seen: (u64, Instant),
    /// `None` until the bucket is probed.
    pub(super) conditions: Option<Conditions>,
}

impl<'a> Claim<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Self {
        let seen = (0, Instant::now());
        Self { cluster, ownership: Ownership::default(), checked_at: None, seen, conditions: None }
    }

    /// Whether the ownership log is known to have the record that the registry calls for.
    fn is_written(&self, primary: &Primary) -> bool {
        self.checked_at.is_some() && !self.has_other_owner() && self.due(primary).is_none()
    }

    /// Returns why the primary may still serve a group that was promoted without its confirmation, if it may.
    pub(super) fn unfenced(&self, primary: &Primary) -> Option<&'static str> {
        let registry = self.cluster.registry();
        let standby = registry.standby()?;
        // A request for all keyspaces also takes the logs.
        let is_forced = standby.request_for_all().is_some_and(|request| request.force);
        if !is_forced && standby.promoted.values().all(|promoted| promoted.is_lossless) {
            None
        } else if self.is_written(primary) {
            (self.seen.1.elapsed() < READ_DELAY).then_some("the primary may not have read the fence yet")
        } else {
            Some("the fence is not in the bucket yet, so the primary may still acknowledge writes")
        }
    }

    /// Returns why the primary may still reject the clients of a keyspace whose promotion was cancelled, if it may.
    pub(super) fn unlifted(&self, primary: &Primary) -> Option<&'static str> {
        if self.has_other_owner() {
            None
        } else if self.is_written(primary) {
            lifting::is_unconfirmed(&self.ownership, self.seen.1.elapsed(), primary.heartbeat)
                .then_some(lifting::UNCONFIRMED)
        } else {
            Some("the standby has not lifted its fence in the bucket yet")
        }
    }

    /// The record that was last read.
    pub(super) fn record(&self) -> Fence {
        self.ownership.current()
    }

    /// Whether that record has another standby's fences.
    pub(super) fn has_other_owner(&self) -> bool {
        let record = self.record();
        record.standby != self.cluster.standby.id && record.newest().is_some()
    }

    /// Whether that record has revoked a request. The primary may have taken writes since it confirmed that one.
    pub(super) fn is_revoked(&self, standby: &Standby) -> bool {
        let revoked = self.record().revoked;
        !standby.is_complete && standby.requests.values().any(|request| request.fence <= revoked)
    }

    /// Returns the record that the registry calls for, or `None` if the log has it. A planned promotion gets its fence only
    /// once its keyspaces are ready.
    fn due(&self, primary: &Primary) -> Option<Fence> {
        let (registry, stored) = (self.cluster.registry(), self.record());
        let standby = registry.standby()?;
        let fence_of = |name: &str| {
            let request = standby.request(name)?;
            let is_written = stored.keyspaces.get(name).copied().or(stored.all) == Some(request.fence);
            (request.force || is_written || standby.is_complete || primary.is_ready(name))
                .then_some(request.fence)
        };
        let mut wanted = Fence { all: fence_of(""), ..stored.lifted(standby.id) };
        let requested = standby.requests.keys().filter_map(|name| Some((name, fence_of(name)?)));
        let promoted = standby.promoted.iter().map(|(name, promoted)| (name, promoted.fence));
        for (name, fence) in requested.chain(promoted).filter(|(_, fence)| Some(*fence) != wanted.all) {
            wanted.keyspaces.insert(name.clone(), fence);
        }
        for name in wanted.keyspaces.keys().filter(|name| standby.promoted.contains_key(*name)) {
            let group = stored.groups.get(name).copied().or_else(|| {
                let source = registry.restore_source(registry.group_named(name)?.group)?;
                let mut saved =
                    primary.catalogue.as_ref()?.1.groups.iter().filter(|group| group.name == *name);
                saved.find(|group| self.cluster.source(group.id) == source).map(|group| group.id)
            });
            wanted.groups.extend(group.map(|group| (name.clone(), group)));
        }
        ((&wanted.all, &wanted.keyspaces, &wanted.groups) != (&stored.all, &stored.keyspaces, &stored.groups))
            .then_some(wanted)
    }

    /// Brings the ownership log up to date, and announces the standby, which makes the primary send heartbeats.
    pub(super) async fn update(&mut self, primary: &RefCell<Primary>) -> anyhow::Result<()> {
        let is_checked = self.checked_at.is_some_and(|at| at.elapsed() < FENCE_CHECK_INTERVAL);
        // A promotion is decided by a fresh record, which `standby unfence` may have replaced.
        let is_pending = self.cluster.registry().standby().is_some_and(Standby::is_promoting);
        if is_checked && !is_pending && self.due(&primary.borrow()).is_none() {
            return Ok(());
        }
        self.checked_at = None;
        let written = tokio::time::timeout(FENCE_TIMEOUT, self.write(primary)).await;
        written.ok().context("the bucket does not accept the fence")??;
        self.checked_at = Some(Instant::now());
        if self.seen.0 != self.ownership.number() {
            self.seen = (self.ownership.number(), Instant::now());
        }
        // A probe must not delay a promotion. One that fails is repeated with the next check.
        if self.conditions.is_none_or(|it| it == Conditions::Rejected)
            && self.cluster.registry().standby().is_some_and(|it| it.requests.is_empty())
        {
            let probe =
                tokio::time::timeout(FENCE_TIMEOUT, Conditions::probe(&self.cluster.bucket, random_id()?));
            self.conditions = probe.await.ok().and_then(Result::ok).or(self.conditions);
            if self.conditions == Some(Conditions::Ignored) {
                tracing::warn!(
                    "the bucket ignores conditional writes, so two standbys could both be promoted"
                );
            }
        }
        Ok(())
    }

    async fn write(&mut self, primary: &RefCell<Primary>) -> anyhow::Result<()> {
        let Cluster { bucket, node, .. } = self.cluster;
        self.ownership.read(bucket).await?;
        loop {
            if self.has_other_owner() {
                bail!(
                    "another standby has fenced the primary; if that one is gone, run `pontoon standby unfence`"
                );
            }
            // Read the registry after the log. A deposed leader could otherwise lift the fence that its successor has written.
            node.read_barrier(META_GROUP).await?;
            if self.cluster.registry().standby().is_some_and(|standby| self.is_revoked(standby)) {
                self.cluster.change(&RestoreCommand::cancel()).await?;
                bail!("`pontoon standby unfence` has withdrawn the promotion");
            }
            let Some(record) = self.due(&primary.borrow()) else { break };
            // Only a planned promotion depends on the condition: a forced one proceeds even without its fence.
            let registry = self.cluster.registry();
            let is_forced = registry.standby().is_some_and(|it| {
                it.is_complete || it.requests.is_empty() || it.requests.values().any(|request| request.force)
            });
            if self.ownership.append(bucket, record, is_forced).await? {
                break;
            }
        }
        Ok(self.ownership.mirror(bucket).await?)
    }
}
