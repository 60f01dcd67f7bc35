//! The stores of a run: their machines, and the processes that run the application's builds on them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pontoon_node::internal::Observer;
use pontoon_node::transport::server_builder;
use pontoon_node::{Store, StoreBuilder, StoreError, StoreId};
use pontoon_platform::simulation::{Connecting, Environment, FileSystem, Socket};
use pontoon_platform::task::spawn_blocking;
use pontoon_sim::raft::Rng;
use tokio::sync::RwLock;
use tokio::time::sleep;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tower::util::MapResponseLayer;

use super::history::History;
use crate::disk::{Drive, LOG};
use crate::fault::Fault;
use crate::files::Files;
use crate::machines::{self, Exit, Machines, crash};
use crate::network::{Network, with_fixed_date};
use crate::profile::Profile;
use crate::world::{Life, World, lock};

pub(super) const FOUNDERS: u64 = 4;
/// The store that may replace one of the founders.
pub(super) const SPARE: StoreId = StoreId(FOUNDERS + 1);

/// An application on managed stores, and its workload.
///
/// A run is reproducible only if the application's state starts no threads, reads neither the real clock nor the system's
/// randomness, and uses [`fs`](crate::fs) for its files.
pub trait Service: Send + Sync + 'static {
    /// Returns the number of the application's builds. The stores start with build 0, and are upgraded to each later one.
    fn builds(&self) -> usize {
        1
    }

    /// Configures a store as this build does in production, with `StoreBuilder::manage` or `manage_groups`. The simulation has
    /// already set the addresses, the disk, and small limits that make snapshots frequent. It ignores TLS.
    fn configure(&self, build: usize, builder: StoreBuilder) -> StoreBuilder;

    /// Returns the names of the groups to create.
    fn groups(&self) -> Vec<String> {
        vec!["first".to_owned(), "second".to_owned()]
    }

    /// Generates a command that a store of this build proposes to `group`.
    fn command(&self, build: usize, group: &str, rng: &mut Rng) -> Bytes;

    /// Generates a query that a store of this build sends to `group`. With the default, `None`, the simulation makes one up:
    /// a value of a `TypedState`'s query type with small numbers and short strings, or else an empty query.
    fn generate_query(&self, build: usize, group: &str, rng: &mut Rng) -> Option<Bytes> {
        let _ = (build, group, rng);
        None
    }

    /// Returns the correct reply to `query` after `group` has executed `commands`, from a model of the last build. With the
    /// default, `None`, the simulation checks only that the replicas agree with each other.
    fn expected_reply(&self, group: &str, commands: &[Bytes], query: &[u8]) -> Option<Bytes> {
        let _ = (group, commands, query);
        None
    }
}

pub(super) fn all_stores() -> impl Iterator<Item = StoreId> {
    (1..=SPARE.0).map(StoreId)
}

pub(super) fn address(store: StoreId) -> String {
    format!("store-{}.invalid:2380", store.0)
}

pub(super) struct Cluster {
    pub(super) world: Arc<World>,
    pub(super) service: Box<dyn Service>,
    /// The kinds of faults in this run.
    pub(super) faults: Vec<Fault>,
    pub(super) history: History,
    /// The stores that should be running, each with the build of its next start.
    pub(super) builds: Mutex<BTreeMap<StoreId, usize>>,
    /// The stores whose removal was requested, so that the cluster may fence them.
    pub(super) leaving: Mutex<BTreeSet<StoreId>>,
    profile: Profile,
    network: Arc<Network>,
    drives: BTreeMap<StoreId, Arc<Drive>>,
    files: Files,
    processes: Mutex<BTreeMap<StoreId, Arc<Process>>>,
    /// The store and the life of every process so far, by the name under which it dials.
    dialers: Mutex<BTreeMap<String, (StoreId, Life)>>,
    last_error: Mutex<String>,
}

/// One run of a store's process.
pub(super) struct Process {
    pub(super) build: usize,
    life: Life,
    /// The store, from its start to its shutdown.
    store: RwLock<Option<Store>>,
    stop: CancellationToken,
    stopped: CancellationToken,
}

impl Process {
    /// Makes a call to the store. Returns `None` if the store is not running, or stops during the call.
    pub(super) async fn call<T>(&self, call: impl AsyncFnOnce(&Store) -> T) -> Option<T> {
        let store = self.store.try_read().ok()?;
        self.stop.run_until_cancelled(call(store.as_ref()?)).await.filter(|_| self.life.is_alive())
    }
}

impl Cluster {
    pub(super) fn new(seed: u64, enabled: &[Fault], service: Box<dyn Service>) -> Arc<Self> {
        let mut rng = Rng::new(seed);
        let profile = Profile::new(&mut rng, FOUNDERS, 0, &[]);
        let faults = enabled.iter().copied().filter(|_| rng.chance(500)).collect();
        let world = Arc::new(World::new(rng));
        Arc::new(Self {
            history: History::new(Arc::clone(&world)),
            network: Network::new(Arc::clone(&world), profile.latency_ms_max),
            drives: all_stores()
                .map(|store| (store, Drive::new(Arc::clone(&world), profile.sync_ms_max)))
                .collect(),
            builds: Mutex::new((1..=FOUNDERS).map(|store| (StoreId(store), 0)).collect()),
            leaving: Mutex::default(),
            files: Files::default(),
            processes: Mutex::default(),
            dialers: Mutex::default(),
            last_error: Mutex::default(),
            world,
            service,
            faults,
            profile,
        })
    }

    pub(super) fn process(&self, store: StoreId) -> Option<Arc<Process>> {
        lock(&self.processes).get(&store).cloned()
    }

    /// Returns the process of a random store that is not leaving.
    pub(super) fn any_process(&self) -> Option<Arc<Process>> {
        let (builds, leaving) = (lock(&self.builds), lock(&self.leaving));
        self.process(*self.world.pick(builds.keys().filter(|store| !leaving.contains(store)))?)
    }

    /// Records why a call is being repeated, for the report of a run that does not end.
    pub(super) fn note_error(&self, error: String) {
        *lock(&self.last_error) = error;
    }

    pub(super) fn last_error(&self) -> String {
        format!("the run does not end; the last error was: {}", lock(&self.last_error))
    }

    fn builder(&self, store: StoreId, process: &Process) -> StoreBuilder {
        let (drive, life, Profile { node, log, .. }) = (&self.drives[&store], &process.life, &self.profile);
        let members = all_stores().filter(|other| *other != SPARE || store == SPARE);
        let builder =
            Store::builder(store, self.files.mount(store, drive, life), members.map(|it| (it, address(it))))
                .log_disk(drive.open(LOG, life))
                .configure(|config| *config = node.clone())
                .configure_log(|options| *options = log.clone());
        self.service.configure(process.build, if store == SPARE { builder.join() } else { builder })
    }

    async fn run(self: Arc<Self>, id: StoreId, process: Arc<Process>) {
        let dialer = format!("run-{}", lock(&self.dialers).len());
        lock(&self.dialers).insert(dialer.clone(), (id, process.life.clone()));
        let (this, life, build) = (Arc::clone(&self), process.life.clone(), process.build);
        let observer: Observer = Arc::new(move |group, entries, replies, machine| {
            if life.is_alive() {
                this.history.applied(
                    (id, build),
                    group,
                    entries,
                    replies,
                    machine.state_hash().ok().flatten(),
                );
            }
        });
        let mut start = Box::pin(self.builder(id, &process).start_simulated(dialer, observer));
        // Only a store that waits for its admission does not return by itself.
        let abandon = async {
            process.stop.cancelled().await;
            sleep(Duration::from_secs(30)).await;
        };
        let started = tokio::select! {
            biased;
            started = &mut start => Some(started),
            () = abandon => None,
        };
        // Closing a log joins its threads, which a task cannot do.
        let _ = spawn_blocking(move || drop(start)).await;
        let failure = match started {
            Some(Ok((store, calls))) => {
                let server = server_builder()
                    .layer(MapResponseLayer::new(with_fixed_date))
                    .add_service(store.node().transport().peer_service())
                    .add_optional_service(calls);
                *process.store.write().await = Some(store);
                let serve = async {
                    let incoming =
                        UnboundedReceiverStream::new(self.network.listen(id)).map(Ok::<_, io::Error>);
                    server.serve_with_incoming(incoming).await
                };
                let failure = tokio::select! {
                    biased;
                    failure = process.call(async |store| store.failed().await) => failure,
                    ended = serve => panic!("the peer listener has ended: {ended:?}"),
                };
                process.stop.cancel();
                if let Some(store) = process.store.write().await.take() {
                    store.shutdown().await;
                }
                failure
            }
            Some(Err(error)) => Some(error),
            None => None,
        };
        let is_removed =
            |error: &StoreError| matches!(error, StoreError::Removed) && lock(&self.leaving).contains(&id);
        if let Some(error) = failure.filter(|error| process.life.is_alive() && !is_removed(error)) {
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
            let causes: Vec<_> = causes.map(ToString::to_string).collect();
            self.world
                .violate("stores keep running", format!("store {id}, build {build}: {}", causes.join(": ")));
        }
        process.stopped.cancel();
    }
}

/// Shuts a store down cleanly, and starts it again after `downtime`.
pub(super) async fn restart(cluster: &Arc<Cluster>, store: StoreId, downtime: Duration) {
    let Some(process) = cluster.process(store) else { return };
    process.stop.cancel();
    process.stopped.cancelled().await;
    if process.life.is_alive() {
        crash(cluster, store, Exit::Process, downtime).await;
    }
}

impl Machines for Arc<Cluster> {
    fn world(&self) -> &World {
        &self.world
    }

    fn network(&self) -> &Network {
        &self.network
    }

    fn drive(&self, store: StoreId) -> &Drive {
        &self.drives[&store]
    }

    fn stores(&self) -> Vec<StoreId> {
        lock(&self.builds).keys().copied().collect()
    }

    fn start(&self, store: StoreId) {
        let Some(&build) = lock(&self.builds).get(&store) else { return };
        lock(&self.processes).entry(store).or_insert_with(|| {
            machines::power_on(self, store);
            let (stop, stopped) = (CancellationToken::new(), CancellationToken::new());
            let process =
                Arc::new(Process { build, life: Life::new(), store: RwLock::default(), stop, stopped });
            tokio::spawn(Self::clone(self).run(store, Arc::clone(&process)));
            process
        });
    }

    fn end(&self, store: StoreId, exit: Exit) {
        let Some(process) = lock(&self.processes).remove(&store) else { return };
        self.world.event("exit", format_args!("store {store}, {exit:?}"));
        process.life.end();
        process.stop.cancel();
        machines::release(self, store, exit);
    }
}

/// Connects the production code to the simulated world.
pub(super) struct Host(pub(super) Arc<Cluster>);

impl Environment for Host {
    fn random(&self) -> u64 {
        self.0.world.random(Rng::next_u64)
    }

    fn scheduling_delay(&self) -> Duration {
        self.0.profile.scheduling_delay(&self.0.world)
    }

    fn connect(&self, _: &str) -> Connecting {
        Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) })
    }

    fn connect_from(&self, dialer: &str, to: &str) -> Connecting {
        let route =
            lock(&self.0.dialers).get(dialer).cloned().zip(all_stores().find(|store| address(*store) == to));
        let Some(((from, life), to)) = route else { return self.connect(to) };
        let connecting = Arc::clone(&self.0.network).connect_stores(life, from, to);
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Socket>) })
    }

    fn file_system(&self) -> Option<&dyn FileSystem> {
        Some(&self.0.files)
    }
}
