//! A store's part in a recovery from quorum loss while the cluster runs: it rejects the lost stores, and writes the new
//! configurations that the registry assigns to its replicas. The reconciler does this because it alone opens and closes replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use pontoon_kv::internal::{RECOVERY_RAISE, log, recovery_raise};
use pontoon_node::Node;
use pontoon_node::internal::reconcile::follow_removed_stores;
use pontoon_node::internal::recovery::checkpoint_registry;
use pontoon_node::internal::recovery::{forcing_write, is_due_in};
use pontoon_node::internal::{DriverStep, Need};
use pontoon_platform::task::spawn_blocking;
use pontoon_raft_core::types::{EntryId, GroupId};
use pontoon_registry::internal::{Decision, OnlineRecovery};
use pontoon_registry::{ClusterVersion, GroupKind, GroupRecord, Registry};
use pontoon_storage::Batch;

use crate::replicas::directory::KeyspaceDirectory;

/// Returns the number of revisions or indexes that a recovery skips in a group.
pub(crate) fn raise_by(registry: &Registry, group: GroupId, may_have_lost: bool) -> u64 {
    let version = match registry.group(group).map(GroupRecord::kind) {
        Some(GroupKind::Kv) => ClusterVersion::V0_4,
        Some(GroupKind::Log) => ClusterVersion::V0_5,
        Some(GroupKind::Meta) | None => return 0,
    };
    if may_have_lost && registry.version() >= version { RECOVERY_RAISE } else { 0 }
}

/// Returns the commands that follow the forced configuration of a keyspace or a log.
pub(crate) fn commands(
    registry: &Registry,
    group: GroupId,
    may_have_lost: bool,
    epoch: u64,
) -> Vec<(EntryId, Bytes)> {
    let command =
        match (raise_by(registry, group, may_have_lost), registry.group(group).map(GroupRecord::kind)) {
            (0, _) => return Vec::new(),
            (by, Some(GroupKind::Log)) => log::recovery_raise(by),
            _ => recovery_raise(),
        };
    vec![(EntryId(epoch.into()), command)]
}

/// The last version of the registry's [`OnlineRecovery`] that this store has carried out. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowedRecovery(Arc<AtomicU64>);

impl FollowedRecovery {
    pub(crate) fn version(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Returns whether [`Self::follow`] has work to do.
    pub(crate) fn is_behind(&self, registry: &Registry) -> bool {
        self.version() < OnlineRecovery::of(registry).version
    }

    /// Carries out this store's part, and returns the groups that must be opened again.
    pub(crate) async fn follow(
        &self,
        node: &Node,
        directory: &KeyspaceDirectory,
        registry: &Arc<Registry>,
    ) -> Vec<GroupId> {
        if !self.is_behind(registry) {
            return Vec::new();
        }
        let recovery = OnlineRecovery::of(registry);
        node.failures().reach(DriverStep::GiveUpStores.before());
        follow_removed_stores(node, registry);
        // After a restart, the store must reject the lost stores before its registry has caught up.
        checkpoint_registry(node).await;
        node.failures().reach(DriverStep::GiveUpStores.after());

        let due = recovery.current_decisions().filter(|(_, decision)| is_due_in(decision, node.log()));
        let groups: Vec<_> = due.map(|(group, _)| group).collect();
        groups.iter().for_each(|group| directory.closing(*group));
        join_all(groups.iter().map(|group| node.reset_group(*group))).await;
        let (node_, registry_, closed) = (node.clone(), Arc::clone(registry), groups.clone());
        // The task fails only while the runtime shuts down.
        if groups.is_empty()
            || spawn_blocking(move || write(&node_, &registry_, &closed)).await.unwrap_or(false)
        {
            self.0.store(recovery.version, Ordering::Release);
        }
        groups.iter().for_each(|group| _ = node.wake(*group, Need::Now));
        groups
    }
}

/// Writes the new configurations of closed replicas with one sync. Returns `false` if one must be retried.
fn write(node: &Node, registry: &Registry, closed: &[GroupId]) -> bool {
    let decisions = &OnlineRecovery::of(registry).decisions;
    let build = |group: &GroupId| {
        let decision @ Decision { outcome, .. } = &decisions[&group.0];
        let write = forcing_write(
            decision,
            node.log(),
            commands(registry, *group, outcome.may_have_lost, outcome.epoch),
        );
        if write.is_none() {
            tracing::error!(%group, name = outcome.name, "cannot read the log of a replica that is to be recovered");
        }
        write
    };
    let groups: Vec<_> = closed.iter().filter_map(build).collect();
    let count = groups.len();
    match node.failures().around(DriverStep::RecoverGroups, || node.log().commit(Batch { groups })) {
        Ok(_) => {
            tracing::warn!(groups = count, "forced new configurations on groups that have lost their quorum");
            count == closed.len()
        }
        Err(error) => {
            tracing::error!(%error, "cannot write the new configurations of a recovery");
            false
        }
    }
}
