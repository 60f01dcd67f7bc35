//! The workload of one keyspace.

pub(crate) mod leases;
pub(crate) mod maintenance;
pub(crate) mod reads;
mod watches;
pub(crate) mod writes;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pontoon_node_sim::world::World;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::history::KeyRange;
use crate::tenant::Tenant;

/// The keys that all clients share are `/keys/DIRECTORY/FILE`.
const DIRECTORIES: u64 = 4;
const FILES: u64 = 8;

fn random_key(world: &World) -> Bytes {
    world.random(|rng| format!("/keys/{}/{}", rng.below(DIRECTORIES), rng.below(FILES))).into()
}

fn random_directory(world: &World) -> KeyRange {
    KeyRange::prefix(&world.random(|rng| format!("/keys/{}/", rng.below(DIRECTORIES))))
}

fn random_range(world: &World) -> KeyRange {
    match world.random(|rng| rng.below(3)) {
        0 => KeyRange::key(random_key(world)),
        1 => random_directory(world),
        _ => KeyRange::all(),
    }
}

/// The running clients of a keyspace. Dropping it cancels them.
pub(crate) struct Clients {
    pub(crate) tenant: Arc<Tenant>,
    /// The clients that end with the faults.
    workload: JoinSet<()>,
    _recorder: JoinSet<()>,
}

impl Clients {
    /// Starts the clients. All but the history's recorder and the availability check end once `stop` is cancelled.
    pub(crate) fn start(tenant: Arc<Tenant>, stop: &CancellationToken) -> Self {
        let world = tenant.world();
        // Some keyspaces are mostly idle, so that they quiesce or stay dormant.
        let pause_ms_max = world.pick([150, 600, 8_000]).unwrap_or_default();
        let mut workload = JoinSet::new();
        let mut repeat = |pause_ms_max, step: for<'a> fn(&'a Tenant) -> BoxFuture<'a, ()>| {
            let (tenant, stop) = (Arc::clone(&tenant), stop.clone());
            workload.spawn(async move {
                while timeout(tenant.world().millis(1, pause_ms_max), stop.cancelled()).await.is_err() {
                    step(&tenant).await;
                }
            });
        };
        for _ in 0..3 {
            repeat(pause_ms_max, |tenant| read_or_write(tenant).boxed());
        }
        for _ in 0..2 {
            repeat(pause_ms_max, |tenant| watches::watch(tenant).boxed());
        }
        repeat(pause_ms_max.max(3_000), |tenant| maintenance::compact_or_hash(tenant).boxed());
        if world.chance(700) {
            repeat(pause_ms_max, |tenant| leases::hold(tenant).boxed());
        }
        repeat(10_000, |tenant| crate::backup::restore_any(tenant).boxed());
        repeat(1_000, |tenant| crate::backup::restore_to_reported_time(tenant).boxed());
        let mut recorder = JoinSet::new();
        recorder.spawn(watches::record(Arc::clone(&tenant)));
        recorder.spawn(crate::availability::monitor(Arc::clone(&tenant)));
        Self { tenant, workload, _recorder: recorder }
    }

    /// Waits until the workload has ended.
    pub(crate) async fn finish(&mut self) {
        while self.workload.join_next().await.is_some() {}
    }
}

/// Sends a burst of requests to one store. The checks ignore errors that a fault can cause.
pub(crate) async fn read_or_write(tenant: &Tenant) {
    let (world, connection) = (tenant.world(), tenant.connect().await);
    for _ in 0..world.pick([1, 1, 2, 6]).unwrap_or_default() {
        let result = if world.chance(600) {
            writes::random(&connection).await
        } else {
            reads::random(&connection).await
        };
        if result.is_err() {
            return sleep(world.millis(0, 100)).await;
        }
    }
}
