//! The scenarios in which a keyspace passes between clusters, by a standby's promotion or by a move.
//!
//! Clients write to all clusters throughout, while each cluster has its own random faults. The standby's follower, the commands
//! and the admin API are the production code.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::join_all;
use pontoon_node_sim::machines::{Exit, Machines as _};
use pontoon_node_sim::world::{World, lock};
use pontoon_proto::v1::NewKeyspace;
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::cluster::Cluster;
use crate::nemesis;
use crate::profile::Scenario;
use crate::site::CLUSTER_ID;
use session::{LATE_MS_MAX, session};
use writes::Writes;

mod moves;
mod session;
mod switchover;
mod writes;

const KEYSPACE: &str = "tenant";
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The time for the last hand-over once the faults have ended. A standby checks its fence every 30 seconds.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

/// The clusters of a run. Dropping it ends their processes.
struct Clusters {
    all: Vec<Arc<Cluster>>,
    /// Whether operators add `--force` to their commands, which the checks do not expect.
    forces_secretly: bool,
}

impl Clusters {
    fn world(&self) -> &World {
        self.all[0].world()
    }

    /// Stops a cluster for good.
    fn destroy(&self, at: usize) {
        let cluster = &self.all[at];
        let stores = std::mem::take(&mut *lock(&cluster.site.stores));
        stores.into_iter().for_each(|store| cluster.end(store, Exit::PowerCut));
    }
}

impl Drop for Clusters {
    fn drop(&mut self) {
        (0..self.all.len()).for_each(|at| self.destroy(at));
    }
}

/// Calls `attempt` until it succeeds.
async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut last = anyhow::anyhow!("the first attempt hangs");
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last = error,
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let ended = timeout(SETTLE_TIMEOUT, attempts).await;
    ended.map_err(|_| last).with_context(|| format!("{what} does not succeed"))
}

async fn create_keyspace(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    let mut client = KeyspacesClient::new(session(cluster).connect().await?.channel);
    match client.create_keyspace(NewKeyspace { name: KEYSPACE.to_owned(), ..NewKeyspace::default() }).await {
        Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
        _ => Ok(()),
    }
}

/// Runs a scenario with `first` as the keyspace's first owner. It must run in a `LocalSet`.
pub(crate) async fn run(
    first: Arc<Cluster>,
    scenario: Scenario,
    duration: Duration,
    forces_secretly: bool,
) -> anyhow::Result<()> {
    let is_switchover = scenario == Scenario::Switchover;
    let others = (1..=1 + u64::from(is_switchover))
        .map(|n| Cluster::new(first.site.neighbour(CLUSTER_ID + n, is_switchover)));
    let clusters =
        Rc::new(Clusters { all: [Arc::clone(&first)].into_iter().chain(others).collect(), forces_secretly });
    let (world, mut tasks) = (clusters.world(), JoinSet::new());
    for cluster in &clusters.all {
        cluster.stores().into_iter().for_each(|store| cluster.start(store));
        if cluster.site.is_standby {
            tasks.spawn_local(switchover::follow(Arc::clone(cluster)));
        }
    }
    retry("creating the keyspace", async || create_keyspace(&first).await).await?;
    let writes = Rc::new(Writes::new(clusters.all.clone()));
    for at in 0..clusters.all.len() {
        tasks.spawn_local(Rc::clone(&writes).run(at));
    }

    // In such a run an operator ends with `--force` or `standby unfence`, which may lose writes.
    let (is_forced, stop) = (!forces_secretly && world.chance(350), CancellationToken::new());
    let faults = join_all(clusters.all.iter().map(|cluster| nemesis::run(Arc::clone(cluster), stop.clone())));
    let operate = async {
        let operators = async {
            if is_switchover {
                switchover::operate(&clusters, is_forced).await;
            } else {
                moves::operate(&clusters, is_forced).await;
            }
        };
        let _ = timeout(duration, operators).await;
        stop.cancel();
    };
    tokio::join!(faults, operate);
    world.event("healed", format_args!("handing the keyspace over once more"));
    sleep(Duration::from_millis(LATE_MS_MAX)).await;
    let owner = if is_switchover {
        switchover::finish(&clusters, &writes, is_forced).await?
    } else {
        moves::finish(&clusters, &writes, is_forced).await?
    };
    writes.check_owner(owner).await
}
