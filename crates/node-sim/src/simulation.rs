//! [`Simulation`]: the settings of a run, and its phases.

use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pontoon_node::{ReplicaId, StoreId};
use pontoon_platform::simulation::{self, Connecting, Environment, Socket};
use pontoon_sim::raft::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::application::Application;
use crate::checker::Checker;
use crate::cluster::Cluster;
use crate::disk::Drive;
use crate::fault::Fault;
use crate::liveness::{self, RECOVERY_TIMEOUT};
use crate::machines::Machines as _;
use crate::network::Network;
use crate::observed::{Observed, Observer};
use crate::outcome::{Failure, Report};
use crate::process::Site;
use crate::profile::{GroupPlan, Profile, VOTERS, initial_stores};
use crate::supervisor::{print_trace, supervise};
use crate::world::{Violation, World};
use crate::{clients, lifecycle, membership, nemesis, panics, stability};

/// The settings of one run.
#[derive(Clone, Debug)]
#[must_use = "call `run` to run the simulation"]
pub struct Simulation {
    seed: u64,
    stores: u64,
    groups: u64,
    duration: Duration,
    faults: Vec<Fault>,
    trace: bool,
    trusts_initial_voters: bool,
}

impl Simulation {
    /// Creates a run of three stores and ten groups, with 30 simulated seconds of faults.
    pub fn new(seed: u64) -> Self {
        let (duration, faults) = (Duration::from_secs(30), Fault::ALL.to_vec());
        Self {
            seed,
            stores: VOTERS,
            groups: 10,
            duration,
            faults,
            trace: false,
            trusts_initial_voters: false,
        }
    }

    /// Sets the number of stores; at least three are used. Each group has three replicas.
    pub fn stores(self, stores: u64) -> Self {
        Self { stores: stores.max(VOTERS), ..self }
    }

    /// Sets the number of groups.
    pub fn groups(self, groups: u64) -> Self {
        Self { groups, ..self }
    }

    /// Sets the simulated time during which clients run and faults are injected. The liveness checks follow it.
    pub fn duration(self, duration: Duration) -> Self {
        Self { duration, ..self }
    }

    /// Disables a kind of fault.
    pub fn without(mut self, fault: Fault) -> Self {
        self.faults.retain(|other| *other != fault);
        self
    }

    /// Prints the run's events and the stores' log messages to standard output. The run itself does not change.
    pub fn trace(self, trace: bool) -> Self {
        Self { trace, ..self }
    }

    /// Disables the nodes' comparison of initial voters, to show that the simulation then finds a split brain.
    #[doc(hidden)]
    pub fn trust_initial_voters(self) -> Self {
        Self { trusts_initial_voters: true, ..self }
    }

    /// Runs the simulation on the current thread.
    ///
    /// # Errors
    /// A safety property was violated, the cluster did not recover from the faults, or some code panicked.
    ///
    /// # Panics
    /// The caller runs on a tokio runtime.
    pub fn run(&self, application: impl Application) -> Result<Report, Failure> {
        let cluster = self.build(Arc::new(application));
        let world = &cluster.site.world;
        let _panics = panics::watch(Arc::clone(world));
        let _subscriber = self.trace.then(|| print_trace(Arc::clone(world)));
        simulation::run(Rc::new(Host(Arc::clone(&cluster.site))), async {
            world.event("seed", format_args!("{}", self.seed));
            tracing::info!(target: "sim", "{:?} {:?}", cluster.site.profile, cluster.site.plan);
            let phases = run_phases(Arc::clone(&cluster), self.duration);
            let outcome = supervise(&*cluster, cluster.stores().into_iter(), RECOVERY_TIMEOUT, phases).await;
            outcome.map_err(|Violation { property, detail, at }| Failure {
                seed: self.seed,
                property,
                detail,
                at,
            })
        })
    }

    fn build<A: Application>(&self, application: Arc<A>) -> Arc<Cluster> {
        let mut rng = Rng::new(self.seed);
        let mut profile = Profile::new(&mut rng, self.stores, self.groups, &self.faults);
        let plan = GroupPlan::new(&mut Rng::new(!self.seed), &mut profile, self.stores, &self.faults);
        let world = Arc::new(World::new(rng));
        let drive = |store| (StoreId(store), Drive::new(Arc::clone(&world), profile.sync_ms_max));
        let replicas =
            profile.groups.keys().filter(|group| !plan.transient.contains(group)).flat_map(|&group| {
                initial_stores(group, self.stores)
                    .map(move |store| ((group, store), ReplicaId { store, number: 1 }))
            });
        let workload = Arc::clone(&application);
        let site = Site {
            network: Network::new(Arc::clone(&world), profile.latency_ms_max),
            checker: Checker::new(Arc::clone(&world)),
            drives: (1..=plan.all_stores()).map(drive).collect(),
            placement: Mutex::new(replicas.collect()),
            stale_members: Mutex::default(),
            changing: Mutex::default(),
            open_machine: Box::new(move |disk, observer: Observer| {
                let machine = application.open(observer.replica.group, disk)?;
                Ok(Box::new(Observed::new(Arc::clone(&application), machine, observer)))
            }),
            trusts_initial_voters: self.trusts_initial_voters,
            world,
            profile,
            plan,
        };
        Cluster::new(site, Box::new(move |group, rng| workload.command(group, rng)))
    }
}

/// Runs clients under faults, ends the faults, and checks liveness.
async fn run_phases(cluster: Arc<Cluster>, duration: Duration) -> Result<(), String> {
    let world = cluster.world();
    cluster.stores().into_iter().for_each(|store| cluster.start(store));
    let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
    for group in cluster.groups() {
        tasks.spawn(clients::run(Arc::clone(&cluster), group, stop.clone()));
    }
    tasks.spawn(membership::run(Arc::clone(&cluster), stop.clone()));
    tasks.spawn(lifecycle::run(Arc::clone(&cluster), stop.clone()));
    if cluster.site.profile.has_only(Fault::PacketLoss) {
        tasks.spawn(stability::run(Arc::clone(&cluster), stop.clone()));
    }
    tasks.spawn(nemesis::run(Arc::clone(&cluster), stop.clone()));
    sleep(duration).await;
    stop.cancel();
    let ended = timeout(RECOVERY_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
    world.event("healed", format_args!("checking liveness"));
    if ended.is_err() {
        // Try to name a replica that fails. That needs a timeout too, because a forwarded write waits for as long as
        // its leader reports it as in progress.
        let served = timeout(RECOVERY_TIMEOUT, liveness::serve_everywhere(&cluster, Duration::ZERO)).await;
        served.unwrap_or(Ok(()))?;
        return Err("a request, a shutdown or a membership change does not end".to_owned());
    }
    timeout(10 * RECOVERY_TIMEOUT, liveness::check(&cluster)).await.map_err(|_| "a request does not end")?
}

/// Connects the production code to the simulated world.
struct Host(Arc<Site>);

impl Environment for Host {
    fn random(&self) -> u64 {
        self.0.world.random(Rng::next_u64)
    }

    fn scheduling_delay(&self) -> Duration {
        self.0.profile.scheduling_delay(&self.0.world)
    }

    fn connect(&self, address: &str) -> Connecting {
        let connecting = Arc::clone(&self.0.network).connect(address.to_owned());
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Socket>) })
    }
}
