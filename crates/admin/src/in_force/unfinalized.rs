//! Awaits a change while the cluster version is below 0.5. No group's log can have a barrier then, so a change that takes access away
//! is in force only once every store has applied it.

use pontoon_registry::{META_GROUP, Registry, StoreRecord};
use tokio::time::Instant;
use tonic::Status;

use super::{LAGGING_WAIT_MAX, WAIT_MAX, patience, pending_error, store_names};
use crate::AdminService;

impl AdminService {
    /// Waits until the other stores have applied as much of the registry's log as this one. Unless that `is_required`, it waits only
    /// briefly, and only for responsive stores.
    pub(super) async fn await_all_stores(&self, is_required: bool) -> Result<(), Status> {
        let registry = self.registry();
        let (Some(meta), Some((index, _))) = (&registry.meta, self.store.node.progress(META_GROUP)) else {
            return Ok(());
        };
        let wait = patience().unwrap_or(WAIT_MAX);
        let deadline = Instant::now() + if is_required { wait } else { wait.min(LAGGING_WAIT_MAX) };
        // A store that has never announced itself has no earlier rights to serve by.
        let is_awaited = |store: &&StoreRecord| {
            store.store != self.store.header.store.0
                && store.lineage != 0
                && meta.on(store.store).is_some()
                && (is_required || self.keeps_up(store.store))
        };
        let awaited = |_: &Registry| registry.stores.values().filter(is_awaited).map(|it| it.store).collect();
        let lagging = self.lagging_stores(index, deadline, awaited).await;
        if lagging.is_empty() || !is_required {
            return Ok(());
        }
        Err(pending_error(format!(
            "a change of access is recorded, but still pending: {} may still serve as before. Until the upgrade to 0.5 is finalized, \
             every store must confirm such a change; start or remove the stores that are down, and retry",
            store_names(&registry, lagging)
        )))
    }
}
