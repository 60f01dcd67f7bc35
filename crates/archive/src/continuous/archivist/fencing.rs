//! The primary's side of a promotion: it stops the keyspaces that the bucket's fence names.
//!
//! Each leader replicates the fence through its keyspace's log. Its next upload carries the fence's id, which tells the standby
//! that no write follows.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use pontoon_bucket::{Bucket, BucketError};
use pontoon_node::Need;
use pontoon_node::meta::{AUDIT_NAME, META_GROUP};
use pontoon_raft_core::types::GroupId;
use pontoon_transport::FEATURE_RECOVERY;

use super::{Archivist, millis};
use crate::format::catalogue::Catalogue;
use crate::format::fence::{Fence, Heartbeat};
use crate::now_ms;

/// The interval at which the fence is read while the cluster has a standby, and while it has none.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(3);
const PROPOSALS_IN_FLIGHT_MAX: usize = 256;
/// The most dormant (unloaded) keyspaces that are opened per poll.
const WOKEN_MAX: usize = 500;

impl Archivist {
    /// Applies the bucket's fence until the future is dropped. A fence stays in force if its object disappears.
    pub(super) async fn obey_fences(&self, bucket: &Bucket) {
        let (mut known, mut confirmed) = (None::<Fence>, 0);
        loop {
            // Ignore errors of the bucket: the uploads report them.
            if let Ok(read) = Fence::read(bucket).await {
                if read.as_ref().and_then(Fence::newest) > known.as_ref().and_then(Fence::newest) {
                    tracing::warn!(
                        "a standby is being promoted; its keyspaces are fenced here, and reject clients"
                    );
                }
                known = read;
            }
            if let Some(fence) = &known {
                self.apply_fence(fence).await;
                let is_retired = fence.all.is_some() && fence.newest() == Some(confirmed);
                if self.node.leads(META_GROUP) && !is_retired {
                    confirmed = self.write_heartbeat(bucket, fence, confirmed).await.unwrap_or(confirmed);
                }
            }
            tokio::time::sleep(if known.is_some() { POLL_INTERVAL } else { IDLE_POLL_INTERVAL }).await;
        }
    }

    async fn apply_fence(&self, fence: &Fence) {
        let registry = Arc::clone(&self.registry.borrow());
        if let Err(lacking) = self.node.all_know(&registry, FEATURE_RECOVERY) {
            if fence.newest().is_some() {
                tracing::error!("cannot fence the keyspaces of a promoted standby: {lacking}");
            }
            return;
        }
        // The audit log keeps working, because the operators cannot change the cluster without it.
        let wanted = |group: GroupId| {
            let record = registry
                .group(group)
                .filter(|record| record.retired.is_none() && record.name != AUDIT_NAME)?;
            fence.of(&record.name)
        };
        if fence.newest().is_some() {
            let dormant = self.node.dormant_groups(GroupId(0), usize::MAX).into_iter();
            for (group, _) in dormant.filter(|(group, _)| wanted(*group).is_some()).take(WOKEN_MAX) {
                self.node.wake(group, Need::Soon);
            }
        }
        let mut due = Vec::new();
        for keyspace in self.engine.keyspaces() {
            let commands = keyspace.fence_commands(wanted(keyspace.group()));
            if !commands.is_empty()
                && self.node.leads(keyspace.group())
                && keyspace.unfinished_restore().is_none()
            {
                due.push((keyspace.group(), commands));
            }
        }
        let propose = |(group, commands): (GroupId, Vec<bytes::Bytes>)| async move {
            for command in commands {
                // The next poll tries again.
                if self.node.propose(group, command).await.is_err() {
                    return;
                }
            }
        };
        stream::iter(due).for_each_concurrent(PROPOSALS_IN_FLIGHT_MAX, propose).await;
    }

    /// Writes the heartbeat. For a fence newer than `confirmed`, first uploads the current definitions. Returns the fence
    /// that the heartbeat confirms.
    async fn write_heartbeat(
        &self,
        bucket: &Bucket,
        fence: &Fence,
        mut confirmed: u64,
    ) -> Result<u64, BucketError> {
        if let Some(newest) = fence.newest().filter(|newest| *newest != confirmed)
            && self.node.read_barrier(META_GROUP).await.is_ok()
        {
            let at_ms = Catalogue::times(bucket).await?.pop().map_or(0, |last| last + 1).max(now_ms());
            let catalogue = Catalogue::encode_registry(&Arc::clone(&self.registry.borrow()), Vec::new());
            bucket.put(&Catalogue::object(at_ms), catalogue.into()).await?;
            confirmed = newest;
        }
        let works = self.engine.works().list();
        let behind =
            works.iter().filter(|(work, _)| work.kind == "archive").map(|(work, _)| work.behind).max();
        let uploaded_ms = now_ms().saturating_sub(millis(behind.unwrap_or_default()));
        Heartbeat { uploaded_ms, fence: confirmed }.write(bucket).await.map(|()| confirmed)
    }
}
