//! The server's side of removing deleted groups from the files (`pontoon_node::internal::purge`): the engine, and the quarantines.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pontoon_kv::Engine;
use pontoon_node::Node;
use pontoon_node::internal::purge;
use pontoon_platform::task::spawn_blocking;
use pontoon_proto::v1::StorePurges;
use pontoon_proto::v1::store_purges::State;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::Registry;
use tokio::sync::watch;

use crate::handle::StoreHandle;
use crate::startup::lost_log;

/// The delay before a failed deletion of the quarantined log is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Removes deleted groups from the log and the engine, until the registry stops.
pub(crate) async fn erase_deleted(store: StoreHandle) {
    let engine = &store.engine;
    purge::run(store.node.clone(), store.registry.clone(), |groups, urgent_at| async move {
        Ok(engine.erase(groups, urgent_at).await?)
    })
    .await;
}

/// Deletes the log that an earlier store has left in `dir` as soon as the cluster has purged any group, because that log may
/// hold it. The cluster has replaced that store, so no group needs the log.
pub(crate) async fn delete_lost_log(dir: PathBuf, mut registry: watch::Receiver<Arc<Registry>>) {
    while lost_log::is_quarantined(&dir) && purge::until_deletion(&mut registry, 0).await {
        let dir = dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || lost_log::delete_quarantined(&dir)).await {
            tracing::warn!(%error, "cannot delete the quarantined log, which may hold deleted groups");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns which of `groups` may be in the files of the store in `dir`, or with no `groups`, which deleted ones. The result
/// has no name.
#[must_use]
pub fn local_purges(
    node: &Node,
    engine: &Engine,
    dir: &Path,
    registry: &Registry,
    groups: &[u64],
) -> StorePurges {
    let pending = purge::pending(node.log(), registry);
    // Nothing tells which groups a quarantine holds.
    let has_quarantine =
        purge::deletions(registry) > 0 && (engine.has_quarantined_files() || lost_log::is_quarantined(dir));
    let may_hold = |group: GroupId| {
        has_quarantine || !registry.is_deleted(group) || pending.binary_search(&group).is_ok()
    };
    let pending: Vec<_> = match groups {
        [] => pending.iter().map(|group| group.0).collect(),
        groups => groups.iter().copied().filter(|group| may_hold(GroupId(*group))).collect(),
    };
    let (state, reason) = if has_quarantine {
        (State::Pending, "it keeps quarantined files until all its replicas are rebuilt".to_owned())
    } else if pending.is_empty() {
        (State::Clean, String::new())
    } else {
        (State::Pending, node.purge_obstacle().unwrap_or_default())
    };
    StorePurges { store: node.store().0, name: String::new(), state: state.into(), pending, reason }
}
