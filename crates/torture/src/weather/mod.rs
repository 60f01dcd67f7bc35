//! Bad weather between real stores on loopback, and what it costs those that have nothing to do with it: ratios and bounds of
//! one run, and exit code 1 where a bound is missed. To be run on a machine that does nothing else.

mod apart;
mod beside;
mod busy;
mod calm;
mod catch_up;
mod classes;
mod control;
mod control_planes;
pub(crate) mod disk;
mod fan_in;
pub(crate) mod field;
mod flood;
mod half_open;
mod hot;
mod hung;
mod large;
pub(crate) mod load;
mod memory;
mod neighbours;
mod overhead;
mod probes;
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

/// Which test. The numbers are those of the flow control notes.
#[derive(Debug, Args)]
pub(crate) struct WeatherArguments {
    #[command(subcommand)]
    test: Test,
}

#[derive(Debug, Subcommand)]
enum Test {
    /// All is well: which waits are the longest, and what the stores do meanwhile.
    Calm(LoadArguments),
    /// T1: one follower gets a tenth of what it needs, then it is stopped.
    SlowFollower(LoadArguments),
    /// A follower is stopped under full load: the slowest writes of the others, for each second.
    StoppedFollower(LoadArguments),
    /// T2: the delay of heartbeats while the log lane of a slow link is full.
    Control(ControlArguments),
    /// T3: the same while giant entries cross the link.
    GiantEntries(ControlArguments),
    /// T5: a store comes back to a large backlog in many groups.
    Restart(LoadArguments),
    /// T7: both followers take less than is offered.
    SlowQuorum(LoadArguments),
    /// T9: eight stores send to one with a slow disk; needs root.
    FanIn(LoadArguments),
    /// T10: one follower lags in many groups, and the other one goes.
    ForceFlush(LoadArguments),
    /// T14: one hot group beside others.
    HotGroup(LoadArguments),
    /// T16: links that are dead one way, and peers that take nothing.
    HalfOpen(LoadArguments),
    /// T18: the disk of a store that leads hangs; needs root.
    HungDisk(LoadArguments),
    /// T17: two stores cannot reach each other, and both reach the third.
    Apart(LoadArguments),
    /// T22: leaderships move and a member is replaced while much waits to be sent to it.
    Reconfigure(LoadArguments),
    /// T8: a flood of elastic work beside regular work.
    Classes(LoadArguments),
    /// Busy and quiet tenants: the throughput that the busy ones keep, and the p99 of the quiet ones.
    Neighbours(neighbours::NeighbourArguments),
    /// Many idle Kubernetes control planes and one busy tenant: CPU, memory, disk and p99.
    ControlPlanes(control_planes::Arguments),
    /// Small writes beside large ones in one keyspace, over slow links.
    LargeValues(LoadArguments),
    /// What flow control costs while all is well.
    Overhead(LoadArguments),
}

/// A test with three processes under load.
#[derive(Debug, Args)]
pub(crate) struct LoadArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// How long each phase lasts, or each mode in all (overhead).
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Keyspaces, each a group of three replicas.
    #[arg(long, default_value_t = 500)]
    groups: u64,
    /// Bytes of each value.
    #[arg(long, default_value_t = 1024)]
    value_size: usize,
    /// Which part of the most that the cluster can do is offered, where a fixed rate is.
    #[arg(long, default_value_t = 0.5)]
    share: f64,
    /// What flow control governs (calm and stopped-follower only; the others say themselves).
    #[arg(long, default_value = "all")]
    mode: String,
    /// How long load runs before anything is measured.
    #[arg(long, default_value_t = 10)]
    warm_up: u64,
    /// What is written while the store is away (restart only).
    #[arg(long, default_value_t = 1024)]
    backlog_mib: u64,
    /// Keys of each keyspace that are written to.
    #[arg(long, default_value_t = 1000)]
    keys: u64,
}

impl LoadArguments {
    /// Regular writes as fast as they are answered, to nobody yet.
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

    /// Finds out how much the cluster can do. Returns the rate that is to be offered.
    async fn offered(&self, plan: &Plan) -> anyhow::Result<f64> {
        let mut load = Load::start(&Plan { rate: None, ..plan.clone() }).await?;
        let warm_up = Duration::from_secs(self.seconds.div_ceil(6));
        let _ = load.watch(warm_up).await;
        let most = load.watch(warm_up).await;
        load.end().await;
        println!("the most: {most}");
        Ok((most.per_second() * self.share).max(1.0))
    }

    /// Begins to offer that, and lets it run before anything is measured.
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
    /// How long the log lane is full.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// What the link carries each way, in bytes a second.
    #[arg(long, default_value_t = 10_000_000)]
    rate: u64,
}

/// The middle one, or the mean of the two in the middle.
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

/// What was measured, beside its bound.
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

/// Runs a test; whether all bounds hold.
///
/// # Errors
/// The stores could not be started or driven, so nothing can be said.
pub(crate) async fn run(arguments: &WeatherArguments) -> anyhow::Result<bool> {
    match &arguments.test {
        Test::Calm(arguments) => calm::run(arguments).await,
        Test::SlowFollower(arguments) => slow::run(arguments).await,
        Test::StoppedFollower(arguments) => stopped::run(arguments).await,
        Test::Control(arguments) => control::run(arguments, control::Entries::Usual).await,
        Test::GiantEntries(arguments) => control::run(arguments, control::Entries::Giant).await,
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
