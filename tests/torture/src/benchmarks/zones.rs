//! Measures how six stores in three zones recover from the loss of a zone or a store, with thousands of keyspaces under load.
//!
//! Each keyspace has one open-loop client that writes a new key at a fixed interval, through the stores of the two surviving zones.
//! When a fault begins, every client sends an extra write at once, so the measured recovery time does not depend on that interval.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use pontoon_proto::v1::admin_client::AdminClient;
use pontoon_proto::v1::{Keyspace, ListKeyspacesRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep};

use crate::args::ClusterArguments;
use crate::client::Connection;
use crate::cluster::Cluster;
use crate::keyspaces::make_all;
use crate::load::percentile;
use crate::metrics::is_ready;

/// The zone of each store. Faults hit the last zone.
const ZONES: [&str; 6] = ["a", "a", "b", "b", "c", "c"];
const FAILING: [usize; 2] = [4, 5];
/// Every keyspace must acknowledge a write within this time after its zone has failed.
const RECOVERY_TARGET: Duration = Duration::from_secs(3);
/// The stores' `--rebuild-after` delay. It is subtracted from the reported time to full replication.
const REBUILD_AFTER: Duration = Duration::from_secs(3);
/// The time under load before a fault.
const WARM_UP: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A client skips its next write while this many are in flight, which bounds the load on a cluster that has stopped.
const WRITES_IN_FLIGHT_MAX: usize = 4;
const VALUE_BYTES: usize = 256;

#[derive(Debug, Args)]
pub(crate) struct ZonesArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The number of keyspaces.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    keyspaces: u32,
    /// Writes per second, over all keyspaces.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The faults to inject, in this order.
    #[arg(long, value_delimiter = ',', default_value = "kill-zone,freeze-zone,lose-store")]
    faults: Vec<Fault>,
    /// The time limit of each wait, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// kill -9 both stores of a zone.
    KillZone,
    /// SIGSTOP both stores of a zone. As in a power failure, their connections are not reset.
    FreezeZone,
    /// kill -9 one store, and wait until its replicas are rebuilt on the others.
    LoseStore,
}

/// The acknowledged writes of one keyspace.
#[derive(Debug, Default)]
struct Ledger(Mutex<Vec<Acknowledged>>);

#[derive(Debug)]
struct Acknowledged {
    number: usize,
    sent: Instant,
    received: Instant,
}

impl Ledger {
    fn writes(&self) -> MutexGuard<'_, Vec<Acknowledged>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time from `fault` to the first acknowledgement of a write that was sent after it.
    fn recovery(&self, fault: Instant) -> Option<Duration> {
        self.writes().iter().filter(|write| write.sent >= fault).map(|write| write.received - fault).min()
    }
}

/// The clients that write to the keyspaces, one for each.
struct Load {
    connections: Arc<[Connection]>,
    ledgers: Vec<Arc<Ledger>>,
    /// Makes every client write at once.
    probe: watch::Sender<()>,
    clients: JoinSet<()>,
}

fn keyspace_name(index: usize) -> String {
    format!("w{index}")
}

fn key(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}

impl Load {
    async fn start(addresses: &[String], arguments: &ZonesArguments) -> anyhow::Result<Self> {
        let mut connections = Vec::new();
        for address in addresses {
            connections.push(Connection::open(address, REQUEST_TIMEOUT).await?);
        }
        let connections: Arc<[Connection]> = connections.into();
        let (probe, mut clients, mut ledgers) = (watch::Sender::new(()), JoinSet::new(), Vec::new());
        let gap = Duration::from_secs(1) / arguments.rate;
        for index in 0..arguments.keyspaces {
            let mut ticks = tokio::time::interval_at(Instant::now() + gap * index, gap * arguments.keyspaces);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            let (ledger, connections, mut probe) =
                (Arc::<Ledger>::default(), Arc::clone(&connections), probe.subscribe());
            ledgers.push(Arc::clone(&ledger));
            clients.spawn(async move {
                let mut in_flight = JoinSet::new();
                for number in 0.. {
                    tokio::select! {
                        _ = ticks.tick() => {}
                        Ok(()) = probe.changed() => {}
                    }
                    while in_flight.try_join_next().is_some() {}
                    if in_flight.len() < WRITES_IN_FLIGHT_MAX {
                        in_flight.spawn(write(
                            Arc::clone(&connections),
                            index as usize,
                            number,
                            Arc::clone(&ledger),
                        ));
                    }
                }
            });
        }
        Ok(Self { connections, ledgers, probe, clients })
    }

    /// Waits until every keyspace has acknowledged a new write. Returns their times since `since`, sorted.
    async fn recoveries(&self, since: Instant, timeout: Duration) -> anyhow::Result<Vec<Duration>> {
        self.probe.send_replace(());
        let mut times = Vec::new();
        for (index, ledger) in self.ledgers.iter().enumerate() {
            let what = format!("a write to {}", keyspace_name(index));
            times.push(until(&what, timeout, RETRY_DELAY, async || ledger.recovery(since)).await?);
        }
        times.sort_unstable();
        Ok(times)
    }

    /// Describes the throughput and latency of the writes that were acknowledged from `since` until now.
    fn summary(&self, since: Instant) -> String {
        let mut latencies = Vec::new();
        for ledger in &self.ledgers {
            latencies.extend(
                ledger.writes().iter().filter(|it| it.received >= since).map(|it| it.received - it.sent),
            );
        }
        latencies.sort_unstable();
        let rate = latencies.len() as f64 / since.elapsed().as_secs_f64();
        format!(
            "{rate:.0} writes/s, p50 {:.1?}, p99 {:.1?}",
            percentile(&latencies, 50),
            percentile(&latencies, 99)
        )
    }

    /// Stops the clients, and reads every keyspace. Returns the numbers of acknowledged and of missing writes.
    async fn verify(mut self) -> anyhow::Result<(usize, usize)> {
        self.clients.shutdown().await;
        let (mut acknowledged, mut missing) = (0, 0);
        for (index, ledger) in self.ledgers.iter().enumerate() {
            let keys: BTreeSet<_> = ledger.writes().iter().map(|write| key(write.number)).collect();
            let (name, mut connection) =
                (keyspace_name(index), self.connections[index % self.connections.len()].clone());
            let read = async || connection.everything(Some(&name), 0, false).await.ok();
            let (_, stored) = until(&format!("a read of {name}"), REQUEST_TIMEOUT, RETRY_DELAY, read).await?;
            acknowledged += keys.len();
            missing += keys.iter().filter(|key| !stored.contains_key(*key)).count();
        }
        Ok((acknowledged, missing))
    }
}

/// Writes one key, and retries at the next store until the write is acknowledged.
async fn write(connections: Arc<[Connection]>, keyspace: usize, number: usize, ledger: Arc<Ledger>) {
    let (name, sent) = (keyspace_name(keyspace), Instant::now());
    for attempt in 0.. {
        let mut connection = connections[(keyspace / 2 + number + attempt) % connections.len()].clone();
        if connection.put(Some(&name), key(number), vec![b'x'; VALUE_BYTES]).await.is_ok() {
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    ledger.writes().push(Acknowledged { number, sent, received: Instant::now() });
}

/// Polls `check` until it returns a value.
async fn until<T>(
    what: &str,
    timeout: Duration,
    interval: Duration,
    mut check: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match check().await {
            Some(value) => return Ok(value),
            None if Instant::now() > deadline => bail!("timed out after {timeout:?} waiting for {what}"),
            None => sleep(interval).await,
        }
    }
}

/// Waits until every keyspace has three live replicas and meets the further condition `is_done`.
async fn until_replicated(
    address: &str,
    timeout: Duration,
    is_done: fn(&Keyspace) -> bool,
) -> anyhow::Result<()> {
    let mut admin = AdminClient::connect(format!("http://{address}")).await?;
    let check = async || {
        let keyspaces = admin.list_keyspaces(ListKeyspacesRequest {}).await.ok()?.into_inner().keyspaces;
        keyspaces.iter().all(|keyspace| keyspace.replicas_live >= Some(3) && is_done(keyspace)).then_some(())
    };
    until("three live replicas of every keyspace", timeout, Duration::from_millis(500), check).await
}

/// Starts or resumes the stores that are down, and waits until all are ready and no replica is being added or removed.
async fn heal(cluster: &mut Cluster, timeout: Duration) -> anyhow::Result<()> {
    cluster.all_up().await?;
    let addresses = cluster.clients();
    for address in &addresses {
        until("readiness", timeout, RETRY_DELAY, async || is_ready(address).await.then_some(())).await?;
    }
    let is_settled =
        |keyspace: &Keyspace| keyspace.replicas_live == u32::try_from(keyspace.replicas.len()).ok();
    until_replicated(&addresses[0], timeout, is_settled).await
}

/// Injects each fault, and returns whether all targets were met and no acknowledged write is missing.
pub(crate) async fn run(arguments: &ZonesArguments) -> anyhow::Result<bool> {
    let timeout = Duration::from_secs(arguments.timeout);
    let mut cluster = Cluster::prepare_of(&arguments.cluster, ZONES.len())?;
    for (store, zone) in cluster.stores.iter_mut().zip(ZONES) {
        store.flags = vec![format!("--zone={zone}"), format!("--rebuild-after={}s", REBUILD_AFTER.as_secs())];
    }
    cluster.launch().await?;
    let survivors = cluster.clients()[..FAILING[0]].to_vec();
    // Wait until the stores have reported their zones, which they do shortly after starting. The replicas of
    // keyspaces created before that would have to be moved between zones.
    sleep(Duration::from_secs(2)).await;
    make_all(&survivors[0], arguments.keyspaces.into()).await.context("cannot create the keyspaces")?;
    let load = Load::start(&survivors, arguments).await?;
    println!("{} keyspaces on six stores in three zones", arguments.keyspaces);

    let mut has_passed = true;
    for &fault in &arguments.faults {
        heal(&mut cluster, timeout).await?;
        load.recoveries(Instant::now(), timeout).await?;
        sleep(WARM_UP).await;
        let steady = Instant::now();
        sleep(WARM_UP).await;
        println!("{fault:?}\n  before: {}", load.summary(steady));
        match fault {
            Fault::KillZone => cluster.kill_all(&FAILING).await,
            Fault::FreezeZone => FAILING.iter().try_for_each(|store| cluster.stop(*store)),
            Fault::LoseStore => cluster.kill(FAILING[1]).await,
        }?;
        let began = Instant::now();
        let times = load.recoveries(began, timeout).await?;
        let [median, p99, slowest] = [50, 99, 100].map(|percent| percentile(&times, percent));
        println!("  first write of a keyspace: p50 {median:.2?}, p99 {p99:.2?}, slowest {slowest:.2?}");
        has_passed &= slowest <= RECOVERY_TARGET;
        if fault == Fault::LoseStore {
            tokio::time::sleep_until(began + REBUILD_AFTER).await;
            let rebuilding = Instant::now();
            until_replicated(&survivors[0], timeout, |_| true).await?;
            println!(
                "  full replication after {:.1?}: {}",
                began.elapsed() - REBUILD_AFTER,
                load.summary(rebuilding)
            );
        }
    }
    // The last fault is still in effect, so the surviving replicas alone must have every write.
    let (acknowledged, missing) = load.verify().await?;
    println!("{missing} of {acknowledged} acknowledged writes are missing");
    if !has_passed {
        println!("a keyspace took longer than {RECOVERY_TARGET:?} to acknowledge a write");
    }
    if missing > 0 {
        cluster.keep();
        println!("data directories and logs: {}", cluster.dir().display());
    }
    Ok(has_passed && missing == 0)
}
