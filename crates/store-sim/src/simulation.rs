//! [`Simulation`]: the settings of a run, and its phases.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use pontoon_node_sim::panics;
use pontoon_node_sim::world::{Violation, World};
use pontoon_platform::simulation;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::cluster::{Cluster, Exit};
use crate::host::Host;
use crate::liveness::{self, RECOVERY_TIMEOUT};
use crate::nemesis;
use crate::operator::Operator;
use crate::outcome::{Failure, Report};
use crate::site::Site;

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
        let _subscriber = trace.then(|| {
            let format =
                tracing_subscriber::fmt().with_timer(SimulatedTime(Arc::clone(world))).with_ansi(false);
            let targets = Targets::new().with_target("sim", Level::INFO).with_target("pontoon", Level::DEBUG);
            let subscriber = format.with_max_level(Level::DEBUG).with_test_writer().finish().with(targets);
            tracing::subscriber::set_default(subscriber)
        });
        simulation::run(Rc::new(Host(Arc::clone(&cluster.site))), async {
            world.event("seed", format_args!("{seed}"));
            tracing::info!(target: "sim", "{:?}", cluster.site.profile);
            // A separate task, so that a panic in a check does not unwind the runtime.
            let phases = tokio::spawn(run_phases(Arc::clone(&cluster), Duration::from_secs(seconds)));
            let abort = phases.abort_handle();
            tokio::select! {
                biased;
                () = world.violated() => abort.abort(),
                ended = phases => if let Ok(Err(error)) = ended {
                    world.violate("liveness", format!("{error:#}"));
                },
            }
            let report = Report { digest: world.digest(), simulated: world.now(), events: world.counts() };
            stop_all(&cluster).await;
            let Some(Violation { property, detail, at }) = world.violation() else { return Ok(report) };
            let replay = format!(
                "cargo run -p pontoon-store-sim -- --duration {seconds} --first {seed} --seeds 1 --trace"
            );
            Err(Failure { property, detail, at, replay })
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
    liveness::check(&cluster, &mut operator).await
}

/// Ends all processes and waits for their threads, so that the run frees its memory.
async fn stop_all(cluster: &Cluster) {
    cluster.site.drives.keys().for_each(|store| cluster.end(*store, Exit::Process));
    let ended = timeout(RECOVERY_TIMEOUT, async {
        sleep(Duration::from_secs(1)).await;
        while simulation::threads() > 0 {
            sleep(Duration::from_secs(1)).await;
        }
    });
    if ended.await.is_err() {
        cluster.world().violate("shutdown ends all threads", format!("{} are left", simulation::threads()));
    }
}

struct SimulatedTime(Arc<World>);

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:8.3}", self.0.now().as_secs_f64())
    }
}
