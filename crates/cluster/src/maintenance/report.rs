//! The parts of a store's health report that decide whether another store may stop.

use std::path::Path;

use pontoon_kv::Engine;
use pontoon_node::Node;
use pontoon_node::internal::peers_where;
use pontoon_proto::v1::{DiskHealth, Lag, StoreHealth};
use pontoon_registry::{Registry, StoreState};
use pontoon_storage::Space;

use crate::supervision::fatal_errors;

/// Reports this store's links, disk, lagging followers and failed replicas. The caller adds its readiness and its certificates.
pub async fn report(node: &Node, engine: &Engine, registry: &Registry, log_dir: &Path) -> StoreHealth {
    let (own, log) = (node.store().0, node.log());
    // A stop needs the other stores to write, so a hanging disk counts even if all disks hang.
    let reached = peers_where(node, |health| !health.is_disconnected && !health.has_hanging_disk());
    let members = registry.stores.values().filter(|it| it.state() == StoreState::Member && it.store != own);
    let lags = node.lags().await.into_iter().map(|(store, lag)| Lag {
        store: store.0,
        groups: lag.groups,
        entries: lag.entries,
        snapshots: lag.snapshots,
        group: registry.group(lag.most.0).map_or_else(String::new, |group| group.name.clone()),
    });
    let mut failed = node.stopped_replicas().borrow().clone();
    failed.extend(node.lost_states());
    failed.extend(engine.damage().states().into_keys());
    let failed = failed.iter().filter(|group| registry.group(**group).is_some()).count() as u64;
    StoreHealth {
        store: own,
        start: node.identity().start,
        unreached: members.map(|it| it.store).filter(|id| !reached.contains(id)).collect(),
        disk: Some(DiskHealth {
            directory: log_dir.display().to_string(),
            reserve_bytes: log.space_reserve_bytes().max(engine.disk_usage().reserve_bytes),
            space_low: log.space() != Space::Enough,
            sync_pending_ms: log.sync_pending_micros() / 1000,
        }),
        lags: lags.collect(),
        failure: fatal_errors::failure(node, engine).unwrap_or_default(),
        // A replica that may have lost its last record counts for no quorum, and needs the other voters to settle that doubt.
        repairing: failed.max(node.in_doubt().into()),
        ..StoreHealth::default()
    }
}
