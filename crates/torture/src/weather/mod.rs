//! Benchmarks of real stores on degraded links and disks, which measure the impact on uninvolved clients. Each prints
//! ratios with their bounds, and exits with 1 if a bound is missed. Run them on an idle machine.

mod apart;
mod busy;
mod calm;
mod catch_up;
mod classes;
mod control;
mod control_planes;
pub(crate) mod disk;
mod fan_in;
mod flood;
mod half_open;
mod hot;
mod hung;
mod interference;
mod large;
pub(crate) mod load;
mod memory;
mod neighbours;
mod overhead;
mod probes;
pub(crate) mod proxied_cluster;
pub(crate) mod proxy;
mod quorum;
mod reconfigure;
mod restart;
mod slow;
mod stopped;
mod storm;

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::args::ClusterArguments;
use load::{Load, Plan};

const MIB: f64 = (1 << 20) as f64;

/// The benchmark to run.
#[derive(Debug, Args)]
pub(crate) struct WeatherArguments {
    #[command(subcommand)]
    test: Test,
}

#[derive(Debug, Subcommand)]
enum Test {
    /// No faults: the longest waits, and the stores' activity during them.
    Calm(LoadArguments),
    /// One follower gets a tenth of the bandwidth that it needs, and is then stopped.
    SlowFollower(LoadArguments),
    /// A follower is stopped under full load: the slowest write of each second.
    StoppedFollower(LoadArguments),
    /// The delay of heartbeats while log entries saturate a slow link.
    Control(ControlArguments),
    /// The delay of heartbeats while oversized entries cross the link.
    GiantEntries(ControlArguments),
    /// A store restarts with a large backlog in many groups.
    Restart(LoadArguments),
    /// Both followers have less bandwidth than the load needs.
    SlowQuorum(LoadArguments),
    /// Eight stores send to one with a slow disk; needs root.
    FanIn(LoadArguments),
    /// One follower lags in many groups, and the other one fails.
    ForceFlush(LoadArguments),
    /// The impact of one hot group on the others.
    HotGroup(LoadArguments),
    /// Links that fail in one direction, and peers that stop reading.
    HalfOpen(LoadArguments),
    /// The disk of a store with leaders hangs; needs root.
    HungDisk(LoadArguments),
    /// Two stores cannot reach each other, and both reach the third.
    Apart(LoadArguments),
    /// Leaderships move and a member is replaced while it has a large send queue.
    Reconfigure(LoadArguments),
    /// Regular writes while elastic (low-priority) writes saturate the cluster.
    Classes(LoadArguments),
    /// Busy and quiet tenants: the throughput that the busy ones keep, and the p99 of the quiet ones.
    Neighbours(neighbours::NeighbourArguments),
    /// Many idle Kubernetes control planes and one busy tenant: CPU, memory, disk and p99.
    ControlPlanes(control_planes::Arguments),
    /// Small writes concurrent with large ones in one keyspace, over slow links.
    LargeValues(LoadArguments),
    /// The overhead of flow control without faults.
    Overhead(LoadArguments),
}

/// A test with three processes under load.
#[derive(Debug, Args)]
pub(crate) struct LoadArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The duration of each phase; for `overhead`, the total duration of each mode.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Keyspaces, each a group of three replicas.
    #[arg(long, default_value_t = 500)]
    groups: u64,
    /// Bytes of each value.
    #[arg(long, default_value_t = 1024)]
    value_size: usize,
    /// The offered load as a fraction of the maximum throughput, in tests with a fixed rate.
    #[arg(long, default_value_t = 0.5)]
    share: f64,
    /// The flow control mode (calm and stopped-follower only; the other tests set their own).
    #[arg(long, default_value = "all")]
    mode: String,
    /// Seconds of load before the measurement starts.
    #[arg(long, default_value_t = 10)]
    warm_up: u64,
    /// The data written while the store is down (restart only).
    #[arg(long, default_value_t = 1024)]
    backlog_mib: u64,
    /// Keys of each keyspace that are written to.
    #[arg(long, default_value_t = 1000)]
    keys: u64,
}

impl LoadArguments {
    /// The parameters of a closed-loop load of normal-priority writes. The caller adds addresses and
    /// keyspaces.
    fn plan(&self) -> Plan {
        Plan {
            addresses: Vec::new(),
            keyspaces: Arc::default(),
            value_bytes: self.value_size,
            elastic: false,
            rate: None,
            keys: self.keys.max(1),
        }
    }

    /// Measures the maximum write throughput, and returns the fraction of it that the test offers as its
    /// load, in writes per second.
    async fn offered(&self, plan: &Plan) -> anyhow::Result<f64> {
        let mut load = Load::start(&Plan { rate: None, ..plan.clone() }).await?;
        let warm_up = Duration::from_secs(self.seconds.div_ceil(6));
        let _ = load.watch(warm_up).await;
        let most = load.watch(warm_up).await;
        load.end().await;
        println!("maximum throughput: {most}");
        Ok((most.per_second() * self.share).max(1.0))
    }

    /// Starts the load at the offered rate, and waits for the warm-up.
    async fn begin(&self, plan: &mut Plan) -> anyhow::Result<Load> {
        plan.rate = Some(self.offered(plan).await?);
        let mut load = Load::start(plan).await?;
        let _ = load.watch(Duration::from_secs(self.warm_up)).await;
        Ok(load)
    }
}

/// A test of one link, within this process.
#[derive(Debug, Args)]
pub(crate) struct ControlArguments {
    /// The time for which log entries saturate the link.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// The link's bandwidth in each direction, in bytes per second.
    #[arg(long, default_value_t = 10_000_000)]
    rate: u64,
}

/// The median; NaN if there are no values.
fn median(all: impl Iterator<Item = f64>) -> f64 {
    let mut all: Vec<f64> = all.collect();
    all.sort_by(f64::total_cmp);
    let middle = all.len() / 2;
    match all.len() {
        0 => f64::NAN,
        n if n.is_multiple_of(2) => (all[middle - 1] + all[middle]) / 2.0,
        _ => all[middle],
    }
}

/// Prints a benchmark's measurements with their bounds, and counts the bounds that were missed.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    missed: usize,
}

impl Verdict {
    pub(crate) fn at_most(&mut self, what: &str, measured: f64, bound: f64) {
        self.line(what, measured, "at most", bound, measured <= bound);
    }

    pub(crate) fn at_least(&mut self, what: &str, measured: f64, bound: f64) {
        self.line(what, measured, "at least", bound, measured >= bound);
    }

    fn line(&mut self, what: &str, measured: f64, rule: &str, bound: f64, holds: bool) {
        println!("{} {what}: {measured:.3} ({rule} {bound})", if holds { "ok    " } else { "MISSED" });
        self.missed += usize::from(!holds);
    }

    pub(crate) fn holds(&self) -> bool {
        self.missed == 0
    }
}

/// Runs a benchmark, and returns whether all bounds hold.
///
/// # Errors
/// The stores could not be started or driven, so there is no result.
pub(crate) async fn run(arguments: &WeatherArguments) -> anyhow::Result<bool> {
    match &arguments.test {
        Test::Calm(arguments) => calm::run(arguments).await,
        Test::SlowFollower(arguments) => slow::run(arguments).await,
        Test::StoppedFollower(arguments) => stopped::run(arguments).await,
        Test::Control(arguments) => control::run(arguments, control::Entries::Normal).await,
        Test::GiantEntries(arguments) => control::run(arguments, control::Entries::Oversized).await,
        Test::Restart(arguments) => restart::run(arguments).await,
        Test::SlowQuorum(arguments) => quorum::run(arguments).await,
        Test::FanIn(arguments) => fan_in::run(arguments).await,
        Test::ForceFlush(arguments) => storm::run(arguments).await,
        Test::HotGroup(arguments) => hot::run(arguments).await,
        Test::HalfOpen(arguments) => half_open::run(arguments).await,
        Test::HungDisk(arguments) => hung::run(arguments).await,
        Test::Apart(arguments) => apart::run(arguments).await,
        Test::Reconfigure(arguments) => reconfigure::run(arguments).await,
        Test::Classes(arguments) => classes::run(arguments).await,
        Test::Neighbours(arguments) => neighbours::run(arguments).await,
        Test::ControlPlanes(arguments) => control_planes::run(arguments).await,
        Test::LargeValues(arguments) => large::run(arguments).await,
        Test::Overhead(arguments) => overhead::run(arguments).await,
    }
}
