//! Checks of the bucket that no group's leader performs: whether the history exists, and the dormant keyspaces.

use std::time::{Duration, Instant};

use pontoon_bucket::{Bucket, BucketError};
use pontoon_node::Need;
use pontoon_raft_core::types::{GroupId, LogIndex};

use super::{Archivist, RETRY};
use crate::chain::Chain;
use crate::{cleaning, history};

/// The longest interval between checks that the history exists.
const IDENTITY_CHECKED_EVERY: Duration = Duration::from_secs(10);
/// The pause between two dormant keyspaces.
const DORMANT_PAUSE: Duration = Duration::from_millis(50);
const DORMANT_PAGE: usize = 512;

impl Archivist {
    /// Returns when the history has been deleted from the bucket.
    pub(super) async fn until_emptied(&self, bucket: &Bucket) {
        loop {
            tokio::time::sleep(self.check_period().min(IDENTITY_CHECKED_EVERY)).await;
            // Uploads report an unreachable bucket.
            if matches!(history::exists(bucket).await, Ok(false)) {
                return;
            }
        }
    }

    /// Prunes dormant keyspaces, and wakes those that the bucket lacks changes of, so that a leader uploads them.
    pub(super) async fn check_dormant(&self, bucket: &Bucket) {
        loop {
            let (begun, mut from) = (Instant::now(), GroupId(0));
            while self.node.dormant_count() > 0
                && self.node.read_barrier(pontoon_node::meta::META_GROUP).await.is_err()
            {
                tokio::time::sleep(RETRY).await;
            }
            loop {
                let page = self.node.dormant_groups(from, DORMANT_PAGE);
                let Some((last, _)) = page.last() else { break };
                from = GroupId(last.0 + 1);
                for (group, applied) in page.into_iter().filter(|(group, _)| self.is_assigned(*group)) {
                    while let Err(error) = self.check_one_dormant(bucket, group, applied).await {
                        tracing::warn!(%group, "cannot check and prune the backup: {error}");
                        tokio::time::sleep(IDENTITY_CHECKED_EVERY).await;
                    }
                    tokio::time::sleep(DORMANT_PAUSE).await;
                }
            }
            tokio::time::sleep(self.check_period().saturating_sub(begun.elapsed()).max(RETRY)).await;
        }
    }

    /// Whether this store checks a dormant group. Its voters share the groups by id.
    fn is_assigned(&self, group: GroupId) -> bool {
        let registry = self.registry.borrow();
        registry.groups.get(&group.0).is_some_and(|record| {
            let turn = group.0 % record.voters().count().max(1) as u64;
            record.voters().nth(turn as usize).is_some_and(|voter| voter.store == self.node.store().0)
        })
    }

    async fn check_one_dormant(
        &self,
        bucket: &Bucket,
        group: GroupId,
        applied: LogIndex,
    ) -> Result<(), BucketError> {
        if Chain::latest(bucket, group.0).await?.tip().is_none_or(|tip| tip.at.index < applied.0) {
            self.node.wake(group, Need::Soon);
        } else if let Err(error) = cleaning::group(bucket, group.0, self.oldest_ms()).await {
            // Credentials that may not delete must not hold up the other checks.
            tracing::warn!(%group, "cannot prune the backup: {error}");
        }
        Ok(())
    }
}
