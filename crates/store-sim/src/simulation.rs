//! [`Simulation`]: the settings of a run, and its phases.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use futures_util::TryFutureExt as _;
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::supervisor::{print_trace, supervise};
use pontoon_node_sim::world::Violation;
use pontoon_node_sim::{Report, panics};
use pontoon_platform::simulation;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::host::Host;
use crate::liveness::{self, RECOVERY_TIMEOUT};
use crate::operator::Operator;
use crate::outcome::Failure;
use crate::site::Site;
use crate::{damage, nemesis};

/// The settings of one run.
#[derive(Clone, Copy, Debug)]
#[must_use = "call `run` to run the simulation"]
pub struct Simulation {
    seed: u64,
    seconds: u64,
    trace: bool,
}

impl Simulation {
    /// Creates a run with 30 simulated seconds of faults. The seed chooses three to five stores, and their settings.
    pub fn new(seed: u64) -> Self {
        Self { seed, seconds: 30, trace: false }
    }

    /// Sets the simulated time during which clients run and faults are injected. The liveness checks follow it.
    pub fn seconds(self, seconds: u64) -> Self {
        Self { seconds, ..self }
    }

    /// Prints the run's events and the stores' log messages to standard output. The run itself does not change.
    pub fn trace(self, trace: bool) -> Self {
        Self { trace, ..self }
    }

    /// Runs the simulation on the current thread.
    ///
    /// # Errors
    /// A safety property was violated, the cluster did not recover from the faults, or some code panicked.
    ///
    /// # Panics
    /// The caller runs on a tokio runtime.
    pub fn run(self) -> Result<Report, Failure> {
        let Self { seed, seconds, trace } = self;
        let cluster = Cluster::new(Site::new(seed));
        let world = &cluster.site.world;
        let _panics = panics::watch(Arc::clone(world));
        let _subscriber = trace.then(|| print_trace(Arc::clone(world)));
        simulation::run(Rc::new(Host(Arc::clone(&cluster.site))), async {
            world.event("seed", format_args!("{seed}"));
            tracing::info!(target: "sim", "{:?}", cluster.site.profile);
            let phases = run_phases(Arc::clone(&cluster), Duration::from_secs(seconds))
                .map_err(|error| format!("{error:#}"));
            let stores = cluster.site.drives.keys().copied();
            let outcome = supervise(&*cluster, stores, RECOVERY_TIMEOUT, phases).await;
            let replay = format!(
                "cargo run -p pontoon-store-sim -- --duration {seconds} --first {seed} --seeds 1 --trace"
            );
            outcome.map_err(|Violation { property, detail, at }| Failure { property, detail, at, replay })
        })
    }
}

/// Runs clients and the operator under faults, ends the faults, and checks liveness.
async fn run_phases(cluster: Arc<Cluster>, duration: Duration) -> anyhow::Result<()> {
    cluster.stores().into_iter().for_each(|store| cluster.start(store));
    let stop = CancellationToken::new();
    let mut operator = Operator::new(Arc::clone(&cluster), stop.clone());
    let end = async {
        sleep(duration).await;
        stop.cancel();
    };
    let work = async { tokio::join!(end, nemesis::run(Arc::clone(&cluster), stop.clone()), operator.run()) };
    let has_ended = timeout(duration + RECOVERY_TIMEOUT, work).await.is_ok();
    cluster.world().event("healed", format_args!("checking liveness"));
    if !has_ended {
        liveness::check_recovery(&cluster, &operator).await?;
        bail!("a request, a shutdown or a change of the registry does not end");
    }
    damage::until_repaired(&cluster).await?;
    liveness::check_recovery(&cluster, &operator).await?;
    damage::check(&cluster, &operator).await?;
    liveness::check_lost_store(&cluster, &mut operator).await
}
