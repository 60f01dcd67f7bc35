//! [`Simulation`]: the settings of a run, and its phases.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use futures_util::{FutureExt as _, TryFutureExt as _};
use pontoon_node_sim::machines::Machines as _;
use pontoon_node_sim::supervisor::{print_trace, supervise};
use pontoon_node_sim::world::Violation;
use pontoon_node_sim::{Report, panics};
use pontoon_platform::simulation;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::Cluster;
use crate::host::Host;
use crate::liveness::{self, RECOVERY_TIMEOUT};
use crate::operator::Operator;
use crate::outcome::Failure;
use crate::profile::Scenario;
use crate::quorum_loss;
use crate::site::Site;
use crate::{damage, growth, mutation, nemesis, overload, ownership, permits, procedures, scale, steadiness};

/// The number of procedures, or of rounds of damage, in a scenario that has nothing else.
const ROUNDS: usize = 3;

/// The settings of one run.
#[derive(Clone, Copy, Debug)]
#[must_use = "call `run` to run the simulation"]
pub struct Simulation {
    seed: u64,
    seconds: u64,
    trace: bool,
    scenario: Scenario,
    stores: u64,
    keyspaces: usize,
    discards_engines: bool,
    trusts_readiness: bool,
    ignores_callers: bool,
    forces_secretly: bool,
    skips_fair_queue: bool,
}

impl Simulation {
    /// Creates a run with 30 simulated seconds of faults. The seed chooses three to five stores, and their settings.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            seconds: 30,
            trace: false,
            scenario: Scenario::All,
            stores: 15,
            keyspaces: 300,
            discards_engines: false,
            trusts_readiness: false,
            ignores_callers: false,
            forces_secretly: false,
            skips_fair_queue: false,
        }
    }

    /// Sets the simulated time during which clients run and faults are injected. The liveness checks follow it.
    pub fn seconds(self, seconds: u64) -> Self {
        Self { seconds, ..self }
    }

    /// Selects the phases of the run. In a scenario without random faults, the clients first run undisturbed.
    pub fn scenario(self, scenario: Scenario) -> Self {
        Self { scenario, ..self }
    }

    /// Sets the size of the cluster in [`Scenario::Scale`]. The default is 15 stores and 300 keyspaces.
    pub fn size(self, stores: u64, keyspaces: usize) -> Self {
        Self { stores, keyspaces, ..self }
    }

    /// Makes a store discard its whole engine when it finds one damaged page. The availability check must find that
    /// fault in [`Scenario::DamagedValues`].
    pub fn discard_engines(self, discards_engines: bool) -> Self {
        Self { discards_engines, ..self }
    }

    /// Makes the operator stop a store whenever all stores are ready, without a permit. [`Scenario::Permits`] must find the
    /// outages that this causes.
    pub fn trust_readiness(self, trusts_readiness: bool) -> Self {
        Self { trusts_readiness, ..self }
    }

    /// Makes the stores ignore stores that are not in their registries. [`Scenario::Wipes`] must then find a second
    /// history, and [`Scenario::MissedChanges`] an outage.
    pub fn ignore_callers(self, ignores_callers: bool) -> Self {
        Self { ignores_callers, ..self }
    }

    /// Makes the operators add `--force` to their commands. [`Scenario::Switchover`] and [`Scenario::Moves`] must then find two
    /// owners, or a lost write.
    pub fn force_secretly(self, forces_secretly: bool) -> Self {
        Self { forces_secretly, ..self }
    }

    /// Runs the stores with `--fair-queueing off`. [`Scenario::Overload`] must then find a tenant that is not served.
    pub fn skip_fair_queue(self, skips_fair_queue: bool) -> Self {
        Self { skips_fair_queue, ..self }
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
        let Self {
            seed,
            seconds,
            trace,
            scenario,
            stores,
            keyspaces,
            discards_engines,
            trusts_readiness,
            ignores_callers,
            forces_secretly,
            skips_fair_queue,
        } = self;
        let founders = (scenario == Scenario::Scale).then_some(stores);
        let mut site = Site::new(seed, scenario, founders);
        let profile = Arc::get_mut(&mut site.profile).expect("no other cluster exists yet");
        profile.discovers_peers = !ignores_callers;
        if let Some(gateway) = &mut profile.gateway {
            gateway.has_fair_queue = !skips_fair_queue;
        }
        let cluster = Cluster::new(site);
        let world = &cluster.site.world;
        let _panics = panics::watch(Arc::clone(world));
        let _subscriber = trace.then(|| print_trace(Arc::clone(world)));
        let run = async {
            world.event("seed", format_args!("{seed}"));
            tracing::info!(target: "sim", "{:?}", cluster.site.profile);
            let phases = if scenario.has_several_clusters() {
                // The commands' futures are not `Send`.
                let duration = Duration::from_secs(seconds);
                let task =
                    spawn_local(ownership::run(Arc::clone(&cluster), scenario, duration, forces_secretly));
                AbortOnDropHandle::new(task).map(|ended| ended?).boxed()
            } else {
                run_phases(Arc::clone(&cluster), self).boxed()
            };
            let phases = phases.map_err(|error| format!("{error:#}"));
            let stores = cluster.site.drives.keys().copied();
            let outcome = supervise(&*cluster, stores, RECOVERY_TIMEOUT, phases).await;
            let scenario = scenario.to_possible_value().expect("no scenario is hidden");
            let replay = format!(
                "cargo run -p pontoon-store-sim -- --scenario {}{}{}{}{}{}{} --duration {seconds} --first {seed} --seeds 1 --trace",
                scenario.get_name(),
                founders
                    .map_or(String::new(), |stores| format!(" --stores {stores} --keyspaces {keyspaces}")),
                if discards_engines { " --discard-engines" } else { "" },
                if trusts_readiness { " --trust-readiness" } else { "" },
                if ignores_callers { " --ignore-callers" } else { "" },
                if forces_secretly { " --force-secretly" } else { "" },
                if skips_fair_queue { " --skip-fair-queue" } else { "" },
            );
            outcome.map_err(|Violation { property, detail, at }| Failure { property, detail, at, replay })
        };
        simulation::run(Rc::new(Host(Arc::clone(&cluster.site))), async {
            LocalSet::new().run_until(run).await
        })
    }
}

async fn run_phases(cluster: Arc<Cluster>, settings: Simulation) -> anyhow::Result<()> {
    let Simulation { seconds, scenario, discards_engines, .. } = settings;
    let _mutation = discards_engines
        .then(|| AbortOnDropHandle::new(tokio::spawn(mutation::discard_engines(Arc::clone(&cluster)))));
    cluster.stores().into_iter().for_each(|store| cluster.start(store));
    let (stop, duration) = (CancellationToken::new(), Duration::from_secs(seconds));
    let mut operator = Operator::new(Arc::clone(&cluster), stop.clone());
    if scenario == Scenario::Scale {
        stop.cancel();
        return scale::check(&cluster, &mut operator, settings.keyspaces).await;
    }
    if scenario == Scenario::All {
        run_faults(&cluster, &mut operator, &stop, duration).await?;
    } else {
        let work = async {
            operator.create_initial_keyspaces().await;
            sleep(duration).await;
            stop.cancel();
            operator.finish().await;
        };
        timeout(duration + RECOVERY_TIMEOUT, work).await.context("a request does not end")?;
    }
    liveness::check_recovery(&cluster, &operator).await?;
    match scenario {
        Scenario::All => {
            procedures::check(&cluster, &mut operator).await?;
            damage::check(&cluster, &mut operator).await?;
            liveness::check_lost_store(&cluster, &mut operator).await?;
        }
        Scenario::Procedures => {
            for _ in 0..ROUNDS {
                procedures::check(&cluster, &mut operator).await?;
            }
        }
        Scenario::Damage => {
            for _ in 0..ROUNDS {
                damage::check(&cluster, &mut operator).await?;
            }
        }
        Scenario::QuorumLoss => quorum_loss::check(&cluster, &mut operator).await?,
        Scenario::Permits => permits::check(&cluster, &operator, settings.trusts_readiness).await?,
        Scenario::DamagedValues => damage::check_values(&cluster, &operator).await?,
        Scenario::Overload => overload::check(&cluster, &operator).await?,
        Scenario::Steadiness => steadiness::check(&cluster, &mut operator).await?,
        Scenario::Wipes => growth::check_wipes(&cluster, &mut operator).await?,
        Scenario::MissedChanges => growth::check_missed_changes(&cluster, &mut operator).await?,
        Scenario::Switchover | Scenario::Moves | Scenario::Scale => {
            unreachable!("these scenarios have their own phases")
        }
    }
    Ok(())
}

/// Runs clients and the operator under random faults, and ends the faults.
async fn run_faults(
    cluster: &Arc<Cluster>,
    operator: &mut Operator,
    stop: &CancellationToken,
    duration: Duration,
) -> anyhow::Result<()> {
    let end = async {
        sleep(duration).await;
        stop.cancel();
    };
    let work = async { tokio::join!(end, nemesis::run(Arc::clone(cluster), stop.clone()), operator.run()) };
    let has_ended = timeout(duration + RECOVERY_TIMEOUT, work).await.is_ok();
    cluster.world().event("healed", format_args!("checking liveness"));
    if !has_ended {
        liveness::check_recovery(cluster, operator).await?;
        bail!("a request, a shutdown or a change of the registry does not end");
    }
    damage::until_repaired(cluster).await
}
