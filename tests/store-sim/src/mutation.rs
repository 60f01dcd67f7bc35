//! Deliberate faults of the stores, with which tests show that the checks work.
//! - A store that finds one damaged page restarts, and discards the states of all its keyspaces.
//! - Stores ignore callers that are not in their registries. That needs no code here: `process.rs` skips
//!   `Runtime::discover_peers`.

use std::sync::Arc;
use std::time::Duration;

use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::world::lock;
use tokio::time::sleep;

use crate::cluster::Cluster;

/// Shorter than the pause before a store begins to repair a page.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Restarts every store that finds a damaged page. Never returns.
pub(crate) async fn discard_engines(cluster: Arc<Cluster>) {
    loop {
        sleep(POLL_INTERVAL).await;
        for (process, _) in
            cluster.serving().iter().filter(|(_, services)| services.store.engine.is_suspect())
        {
            lock(&cluster.site.discarding).insert(process.store);
            cluster.end(process.store, Exit::Process);
            cluster.start(process.store);
        }
    }
}
