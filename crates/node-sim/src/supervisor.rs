//! Runs the phases of a simulation until they end or a property is violated, prints the trace, and shuts the stores down.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::StoreId;
use pontoon_platform::simulation;
use tokio::time::{sleep, timeout};
use tracing::Level;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::machines::{Exit, Machines};
use crate::outcome::Report;
use crate::world::{Violation, World};

/// Prints this thread's events and log messages, with the simulated time, until the guard is dropped.
pub fn print_trace(world: Arc<World>) -> DefaultGuard {
    let format = tracing_subscriber::fmt().with_timer(SimulatedTime(world)).with_ansi(false);
    let targets = Targets::new().with_target("sim", Level::INFO).with_target("pontoon", Level::DEBUG);
    tracing::subscriber::set_default(
        format.with_max_level(Level::DEBUG).with_test_writer().finish().with(targets),
    )
}

struct SimulatedTime(Arc<World>);

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:8.3}", self.0.now().as_secs_f64())
    }
}

/// Runs `phases`, whose error is a violation of liveness. Then ends the processes of `stores`, and waits up to
/// `shutdown_timeout` for their threads, so that the run frees its memory.
pub async fn supervise(
    machines: &impl Machines,
    stores: impl Iterator<Item = StoreId>,
    shutdown_timeout: Duration,
    phases: impl Future<Output = Result<(), String>> + Send + 'static,
) -> Result<Report, Violation> {
    let world = machines.world();
    // A separate task, so that a panic in a workload or a check does not unwind the runtime.
    let phases = tokio::spawn(phases);
    let abort = phases.abort_handle();
    tokio::select! {
        biased;
        () = world.violated() => abort.abort(),
        ended = phases => if let Ok(Err(detail)) = ended {
            world.violate("liveness", detail);
        },
    }
    let report = Report { digest: world.digest(), simulated: world.now(), events: world.counts() };
    stores.for_each(|store| machines.end(store, Exit::Process));
    let ended = timeout(shutdown_timeout, async {
        sleep(Duration::from_secs(1)).await;
        while simulation::threads() > 0 {
            sleep(Duration::from_secs(1)).await;
        }
    });
    if ended.await.is_err() {
        world.violate("shutdown ends all threads", format!("{} are left", simulation::threads()));
    }
    world.violation().map_or(Ok(report), Err)
}
