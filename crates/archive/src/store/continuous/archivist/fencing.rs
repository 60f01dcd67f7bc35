//! The primary's side of a promotion: it stops the keyspaces and logs that the bucket's fence names.
//!
//! Each leader replicates the fence through its group's Raft log. Its next upload carries the fence's id, which tells the standby
//! that no write follows.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_kv::Keyspace;
use pontoon_measure::works::Work;
use pontoon_node::internal::Need;
use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{AUDIT_NAME, ClusterVersion, META_GROUP, Registry};

use super::Archivist;
use super::peers::Peers;
use crate::format::catalogue::Catalogue;
use crate::format::fence::{Fence, Ownership};
use crate::format::heartbeat::{Heartbeat, HeartbeatWriter};
use crate::format::incoming::{self, Confirmation};
use crate::now_ms;
use crate::store::continuous::source::Source;

/// The interval at which the fence is read while the cluster has a standby, and while it has none.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The interval at which old heartbeats are deleted.
const CLEAN_INTERVAL: Duration = Duration::from_secs(600);
const PROPOSALS_IN_FLIGHT_MAX: usize = 256;
/// The most dormant (unloaded) keyspaces that are opened per poll.
const WOKEN_MAX: usize = 500;

/// Returns the fence that a record sets for a group. The audit log keeps working, because the operators cannot change the cluster
/// without it.
pub(super) fn wanted_fence(registry: &Registry, fence: &Fence, group: GroupId) -> Option<u64> {
    let record =
        registry.group(group).filter(|record| record.retired.is_none() && record.name != AUDIT_NAME)?;
    fence.of(&record.name, group.0)
}

impl Archivist {
    /// Applies the bucket's fence and sends heartbeats, until the future is dropped. A fence stays in force if its objects disappear.
    pub(super) async fn obey_fences(
        &self,
        bucket: &Bucket,
        mut ownership: Ownership,
        work: &Work,
        peers: &Peers,
    ) {
        let (mut confirmed, mut cleaned) = (0, Instant::now());
        let mut stopped = BTreeSet::new();
        let mut writer = HeartbeatWriter::default();
        loop {
            let (known, fenced) = (ownership.current(), self.fenced_groups());
            let read = self.store.engine.fence_gate().awaited_read();
            // Ignore errors of the bucket: the uploads report them.
            let is_fresh = ownership.read(bucket).await.is_ok();
            if is_fresh {
                self.update_gate(&ownership, read, work);
            }
            let fence = ownership.current();
            self.store.engine.set_taken_over(fence.all.is_some());
            if fence.newest() > known.newest() {
                tracing::warn!(
                    "a standby is being promoted; its keyspaces are fenced here, and reject clients"
                );
            }
            if ownership.exists() {
                self.apply_fence(&fence, if is_fresh { fenced } else { HashMap::new() }).await;
            }
            if fence.all.is_some() {
                self.confirm_incoming(bucket, &mut stopped).await;
            }
            let is_retired = fence.all.is_some() && fence.newest() == Some(confirmed);
            if ownership.has_standby() && self.store.node.leads(META_GROUP) && !is_retired {
                let written = self.write_heartbeat(bucket, &fence, work, peers, &mut writer, confirmed);
                confirmed = written.await.unwrap_or(confirmed);
                if cleaned.elapsed() >= CLEAN_INTERVAL {
                    cleaned = Instant::now();
                    // The next attempt deletes what this one has left.
                    let _ = Heartbeat::clean(bucket, self.oldest_ms()).await;
                }
            } else {
                writer = HeartbeatWriter::default();
            }
            let is_idle = is_fresh && !self.store.engine.fence_gate().has_standby();
            tokio::time::sleep(if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// Tells the standby which incoming groups its fence has stopped. `written` has the confirmations that the bucket has.
    async fn confirm_incoming(&self, bucket: &Bucket, written: &mut BTreeSet<Confirmation>) {
        let registry = self.store.registry();
        for replica in self.replicas() {
            let group = replica.group();
            // The fence is read first. A group that is incoming after that has not been opened before it.
            if let Some(confirmation) = replica.standby_fence().map(|fence| (fence, group.0))
                && self.store.node.leads(group)
                && replica.ownership(&registry).is_incoming()
                && !written.contains(&confirmation)
                && incoming::write(bucket, confirmation).await.is_ok()
            {
                written.insert(confirmation);
            }
        }
    }

    /// Returns the local replicas that can be fenced. Logs can be from the cluster version 0.5.
    pub(super) fn replicas(&self) -> Vec<Source> {
        let has_0_5 = self.store.registry.borrow().version() >= ClusterVersion::V0_5;
        let logs = if has_0_5 { self.store.directory.logs() } else { Vec::new() };
        self.store
            .engine
            .keyspaces()
            .into_iter()
            .map(Source::Keyspace)
            .chain(logs.into_iter().map(Source::Log))
            .collect()
    }

    fn fenced_groups(&self) -> HashMap<GroupId, u64> {
        self.replicas().into_iter().filter_map(|it| Some((it.group(), it.standby_fence()?))).collect()
    }

    /// Applies a record to the groups that this store leads. `outdated` has the fences that were applied before the record
    /// was read. Only those are lifted, because another store may have applied any other one from a newer record.
    async fn apply_fence(&self, fence: &Fence, outdated: HashMap<GroupId, u64>) {
        let registry = self.store.registry();
        let wanted = |group| wanted_fence(&registry, fence, group);
        if fence.newest().is_some() {
            let dormant = self.store.node.dormant_groups(GroupId(0), usize::MAX).into_iter();
            for (group, _) in dormant.filter(|(group, _)| wanted(*group).is_some()).take(WOKEN_MAX) {
                self.store.node.wake(group, Need::Soon);
            }
        }
        let mut due = Vec::new();
        for replica in self.replicas() {
            let (group, is_loading) = (replica.group(), replica.is_loading());
            let raises_term = matches!(replica, Source::Keyspace(_));
            if !self.store.node.leads(group) {
                continue;
            }
            let (mut wanted, mut commands) = (wanted(group), Vec::new());
            if let Some(raise) = fence.raises.get(&group.0).filter(|_| !is_loading)
                && let Some(command) = replica.raise_command(raise.id, raise.by)
            {
                // The group stays fenced until its revision or index is raised.
                wanted = wanted.or_else(|| replica.standby_fence()).or(Some(raise.id));
                commands.extend(raises_term.then(Keyspace::raise_term_command).into_iter().chain([command]));
            }
            let applied = replica.standby_fence();
            if applied.is_none() && wanted.is_some()
                || applied.is_some() && applied == outdated.get(&group).copied()
            {
                commands.extend(replica.fence_commands(wanted));
            }
            if !commands.is_empty() {
                due.push((group, commands));
            }
        }
        let propose = |(group, commands): (GroupId, Vec<bytes::Bytes>)| async move {
            for command in commands {
                // The next poll tries again.
                if self.store.node.propose(group, command).await.is_err() {
                    return;
                }
            }
        };
        stream::iter(due).for_each_concurrent(PROPOSALS_IN_FLIGHT_MAX, propose).await;
    }

    /// Writes a heartbeat if one is due. For a fence newer than `confirmed`, first uploads the current definitions. Returns the fence
    /// that the heartbeat confirms.
    async fn write_heartbeat(
        &self,
        bucket: &Bucket,
        fence: &Fence,
        work: &Work,
        peers: &Peers,
        writer: &mut HeartbeatWriter,
        mut confirmed: u64,
    ) -> Result<u64, BucketError> {
        if let Some(newest) = fence.newest().filter(|newest| *newest != confirmed)
            && self.store.node.read_barrier(META_GROUP).await.is_ok()
        {
            let at_ms = Catalogue::times(bucket).await?.pop().map_or(0, |last| last + 1).max(now_ms());
            let catalogue = Catalogue::encode_registry(&self.store.registry(), Vec::new());
            bucket.put(&Catalogue::object(at_ms), catalogue.into()).await?;
            self.count_upload(work);
            confirmed = newest;
        }
        let heartbeat = peers.heartbeat(self.store.works().details());
        writer.write(bucket, Heartbeat { fence: confirmed, ..heartbeat }, now_ms()).await.map(|()| confirmed)
    }
}
