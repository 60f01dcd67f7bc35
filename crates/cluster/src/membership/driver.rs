//! Drives membership changes: runs the node's mover, which makes each group's Raft configuration match the registry, and
//! places and balances leaders.
//!
//! A store that leaves or is kicked is marked first. It then loses its replicas, that of the meta group last, because it learns
//! the desired state through that replica. Finally it gets a tombstone. Its peers drop their connections and refuse its next
//! handshake as that of a removed store; the store records this and exits.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_node::Node;
pub use pontoon_node::internal::mover::is_settled;
use pontoon_node::internal::mover::{Mover, StepThrottle, is_busy};
use pontoon_node::internal::{alive_stores, place_leaders, report_outages};
use pontoon_platform::internal::now_ms;
use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_registry::{Observed, Registry, plan_rebuilding};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::handle::StoreHandle;
use crate::membership::change_detector::ChangeDetector;
use crate::membership::purge::PurgeClock;
use crate::placement::Downtime;

/// The polling interval while the cluster is idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The task that makes each group's membership match the registry.
#[derive(Debug)]
pub struct Members {
    /// This store.
    pub store: StoreHandle,
}

impl Members {
    /// Makes the groups' Raft membership match the registry, until `stop` is cancelled.
    ///
    /// It tracks in `downtime` how long other stores have been down, and rebuilds the replicas of those that are lost.
    pub fn run(self, downtime: Downtime, stop: CancellationToken) -> BoxFuture<'static, ()> {
        let leaders = place_leaders(self.store.node.clone(), self.store.registry.clone());
        let outages = report_outages(self.store.node.clone(), self.store.registry.clone());
        let endless = futures_util::future::join(leaders, outages).boxed();
        futures_util::future::select(self.follow(downtime, stop).boxed(), endless).map(drop).boxed()
    }

    async fn follow(self, downtime: Downtime, stop: CancellationToken) {
        let mut changes = self.store.registry.clone();
        let mut ends = self.store.node.server_changes();
        let mover = Mover { node: self.store.node.clone(), registry: self.store.registry.clone() };
        let mut pace = StepThrottle::default();
        let mut purge_clock = PurgeClock::default();
        let mut detector = ChangeDetector::new(&self.store.node);
        loop {
            let registry = Arc::clone(&changes.borrow_and_update());
            let is_busy = is_busy(&registry);
            detector.refresh(&self.store.node, &registry);
            mover
                .lead(&registry, detector.with_extra_members(), &observed(&self.store.node).alive, &mut pace)
                .await;
            downtime.observe(&registry, &observed(&self.store.node).alive, Instant::now());
            let lost = |registry: &Registry| downtime.lost(registry, Instant::now());
            purge_clock.observe(&registry, Instant::now());
            let steps = |registry: &Registry| {
                let now_ms =
                    purge_clock.now_ms(registry, self.store.node.time_reached_ms(registry), Instant::now());
                plan_rebuilding(registry, &Observed { now_ms, ..observed(&self.store.node) }, &lost(registry))
            };
            mover.plan(steps).await;
            let pause = if is_busy { pace.wait() } else { IDLE_INTERVAL };
            pontoon_platform::select! {
                () = stop.cancelled() => return,
                changed = in_order(changes.changed()) => if changed.is_err() { return },
                end = ends.recv() => if matches!(end, Err(broadcast::error::RecvError::Closed)) { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Returns the stores on which placement can count, including this one.
#[must_use]
pub fn observed(node: &Node) -> Observed {
    Observed { alive: alive_stores(node), now_ms: now_ms() }
}
