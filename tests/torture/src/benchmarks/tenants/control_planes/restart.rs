//! Restarts stores under the control planes, and measures the storm of their reconnects.

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use tokio::time::{Instant, sleep};

use super::fleet::{Command, Fleet, Tenant};
use super::hosting::Hosting;
use crate::load::Figures;
use crate::profile::{ApiServer, Stats};
use crate::verdict::Verdict;

const BACK_SECONDS_MAX: f64 = 30.0;
/// The bound on the handshakes begun for each connection that had to be made again.
const HANDSHAKES_MAX: f64 = 1.05;
const P99_MS_MAX: f64 = 250.0;
/// The time after which clients that are not back end the run.
const PATIENCE: Duration = Duration::from_secs(180);
/// Calls that a restart has broken may fail this much later.
const AFTERMATH: Duration = Duration::from_secs(2);
/// The most tenants that get a client which stays connected.
const BYSTANDERS_MAX: usize = 30;

pub(super) const HEADER: &str = "| restart | connections | all back after | dials | handshakes | p99 of connected clients | p99 of all | failed calls |\n|---|--:|--:|--:|--:|--:|--:|--:|";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Restart {
    /// One store is killed, and starts again at once.
    Kill,
    /// One store gets SIGTERM, and starts again once it has exited.
    Graceful,
    /// Each store in turn, as soon as the previous one is ready.
    Rolling,
}

/// Starts clients that use all stores but the first, so they stay connected while it restarts. They run in this process, because
/// the calls of a worker process also wait for the reconnects of its other API servers.
async fn start_bystanders(tenants: &[Tenant], stats: &Arc<Stats>) -> anyhow::Result<Vec<ApiServer>> {
    let mut bystanders = Vec::new();
    for mut tenant in tenants.iter().take(BYSTANDERS_MAX).cloned() {
        tenant.servers.remove(0);
        tenant.profile.endpoints = tenant.servers.len();
        let bystander = ApiServer::bystander(tenant.servers.len(), &tenant.resolver()?, stats);
        tokio::time::timeout(PATIENCE, bystander.until_connected()).await?;
        bystanders.push(bystander);
    }
    sleep(AFTERMATH).await;
    *stats.figures() = Figures::default();
    Ok(bystanders)
}

impl Restart {
    /// Restarts, and waits for all clients. Returns a row of the table. The time counts from the start of the last process.
    pub(super) async fn measure(
        self,
        hosting: &mut Hosting,
        fleet: &mut Fleet,
        tenants: &[Tenant],
        verdict: &mut Verdict,
    ) -> anyhow::Result<String> {
        let stores = hosting.clusters[0].stores.len();
        let restarts = if self == Self::Rolling { stores } else { 1 };
        let stats = Arc::<Stats>::default();
        let bystanders = start_bystanders(if self == Self::Rolling { &[] } else { tenants }, &stats).await?;
        let (before, mut started) = (fleet.tell(Command::Continue).await?, Instant::now());
        fleet.take().await?;
        for store in 0..restarts {
            let cluster = &mut hosting.clusters[0];
            if self == Self::Kill {
                cluster.kill(store).await?;
            } else {
                cluster.terminate(store).await?;
            }
            started = Instant::now();
            hosting.restart(store).await?;
        }
        let after = fleet.until_complete(PATIENCE).await?;
        let back = started.elapsed().as_secs_f64();
        sleep(AFTERMATH).await;
        let calls = fleet.take().await?;
        let (connections, handshakes) =
            (fleet.connections / stores * restarts, after.handshakes - before.handshakes);
        println!("{self:?} restart: {calls}");
        verdict.at_most("seconds until all clients are back", back, BACK_SECONDS_MAX);
        verdict.at_most("p99 of the renewals meanwhile, ms", calls.p99_ms(), P99_MS_MAX);
        let mut connected_p99 = String::new();
        if !bystanders.is_empty() {
            let connected = Figures::of(vec![Figures { seconds: calls.seconds, ..stats.figures().clone() }]);
            println!("    clients that stayed connected: {connected}");
            verdict.at_most("p99 of the clients that stayed connected, ms", connected.p99_ms(), P99_MS_MAX);
            verdict.at_most("their failed calls", connected.failed as f64, 0.0);
            connected_p99 = format!("{:.0} ms", connected.p99_ms());
        }
        if self != Self::Rolling {
            verdict.at_most(
                "handshakes for each connection",
                handshakes as f64 / connections as f64,
                HANDSHAKES_MAX,
            );
        }
        if self != Self::Kill {
            verdict.at_most("failed calls", calls.failed as f64, 0.0);
        }
        let (name, dials) = (format!("{self:?}").to_lowercase(), after.dials - before.dials);
        Ok(format!(
            "| {name} | {connections} | {back:.0} s | {dials} | {handshakes} | {connected_p99} | {:.0} ms | {} |",
            calls.p99_ms(),
            calls.failed
        ))
    }
}
