//! A capacity model of a large cluster. Estimates the cost of idle keyspaces, of a store failure and of a cold start,
//! and reports which limit is reached first.
//!
//! Each store is modelled as a pool of CPU cores that run tasks in order. The task costs are arguments. Their defaults
//! were measured by `pontoon-torture scale` with 100,000 keyspaces on three stores, except for the registry checkpoint
//! and the replica move rate, which are estimates. Disk and network enter only through the move rate, because idle
//! keyspaces need little of either.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use clap::Parser;
use pontoon_sim::raft::rng::Rng;

/// When a leader's store dies, each other store notifies its groups in batches of this size.
/// `NOTIFY_INTERVAL_US` is the interval between batches.
const NOTIFIED_PER_BATCH: usize = 64;
const NOTIFY_INTERVAL_US: u64 = 10_000;

/// Models a store failure and a cold start in a cluster of many keyspaces, and reports which limit is reached first.
#[derive(Debug, Parser)]
struct Arguments {
    #[arg(long, default_value_t = 30)]
    stores: usize,
    #[arg(long, default_value_t = 1_000_000)]
    keyspaces: usize,
    #[arg(long, default_value_t = 3)]
    replicas: usize,
    /// CPU cores per store.
    #[arg(long, default_value_t = 8)]
    cores: usize,
    /// Memory per store that is available for idle keyspaces, in MiB.
    #[arg(long, default_value_t = 16_384)]
    memory_mib: usize,
    /// Memory of an idle replica, in bytes.
    #[arg(long, default_value_t = 6_000)]
    replica_bytes: usize,
    /// Memory of a keyspace's record in the cluster metadata, which every store holds, in bytes.
    #[arg(long, default_value_t = 750)]
    record_bytes: usize,
    /// CPU time of an election on each participating store, in microseconds.
    #[arg(long, default_value_t = 60)]
    election_us: u64,
    /// CPU time to open a replica, in microseconds.
    #[arg(long, default_value_t = 80)]
    open_us: u64,
    /// Keyspaces created per second in the whole cluster; every creation goes through the Raft group that
    /// holds the cluster metadata.
    #[arg(long, default_value_t = 8_000)]
    made_a_second: usize,
    /// Replicas moved per second in the whole cluster.
    #[arg(long, default_value_t = 50)]
    moved_a_second: usize,
    /// CPU time per keyspace of a checkpoint of the cluster metadata, in nanoseconds. The checkpoint blocks
    /// metadata updates.
    #[arg(long, default_value_t = 1_000)]
    checkpoint_ns: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// One store's CPU cores, as a min-heap of the times at which they become free.
struct Store(BinaryHeap<Reverse<u64>>);

impl Store {
    fn new(cores: usize) -> Self {
        Self((0..cores.max(1)).map(|_| Reverse(0)).collect())
    }

    /// Runs a task that arrives at `at` on the first free core. Returns its completion time.
    fn work(&mut self, at: u64, takes: u64) -> u64 {
        let Reverse(free) = self.0.pop().unwrap_or_default();
        let done = free.max(at) + takes;
        self.0.push(Reverse(done));
        done
    }

    /// The time at which all tasks have completed.
    fn idle_at(&self) -> u64 {
        self.0.iter().map(|Reverse(at)| *at).max().unwrap_or_default()
    }
}

/// Picks the stores for a keyspace's replicas. The first is the leader.
fn place(rng: &mut Rng, arguments: &Arguments) -> Vec<usize> {
    let mut places: Vec<usize> = Vec::with_capacity(arguments.replicas);
    while places.len() < arguments.replicas.min(arguments.stores) {
        let store = rng.below(arguments.stores as u64) as usize;
        if !places.contains(&store) {
            places.push(store);
        }
    }
    places
}

/// Fails store 0. Returns the time at which all keyspaces that it led have a new leader.
fn one_dies(arguments: &Arguments, groups: &[Vec<usize>]) -> u64 {
    let mut stores: Vec<_> = (0..arguments.stores).map(|_| Store::new(arguments.cores)).collect();
    let mut told = vec![0; arguments.stores];
    let orphans = groups.iter().filter(|places| places[0] == 0);
    let elected = orphans.map(|places| {
        // The replica that is notified first campaigns, and the others vote.
        let others = &places[1..];
        let first = others.iter().copied().min_by_key(|store| told[*store]).unwrap_or_default();
        others.iter().for_each(|store| told[*store] += 1);
        let at = (told[first] / NOTIFIED_PER_BATCH) as u64 * NOTIFY_INTERVAL_US;
        others.iter().map(|store| stores[*store].work(at, arguments.election_us)).max().unwrap_or(at)
    });
    elected.max().unwrap_or_default()
}

/// Starts all stores at once. Returns the time at which all keyspaces have a leader.
fn all_start(arguments: &Arguments, groups: &[Vec<usize>]) -> u64 {
    let mut stores: Vec<_> = (0..arguments.stores).map(|_| Store::new(arguments.cores)).collect();
    for places in groups {
        for store in places {
            stores[*store].work(0, arguments.open_us);
        }
    }
    let opened = stores.iter().map(Store::idle_at).max().unwrap_or_default();
    let elected = groups.iter().map(|places| {
        let done = places.iter().map(|store| stores[*store].work(opened, arguments.election_us));
        done.max().unwrap_or_default()
    });
    elected.max().unwrap_or_default()
}

/// A cost that grows with the number of keyspaces, and its limit.
struct Cost {
    what: &'static str,
    unit: &'static str,
    figure: f64,
    limit: f64,
}

fn costs(arguments: &Arguments, groups: &[Vec<usize>]) -> Vec<Cost> {
    let seconds = |us: u64| us as f64 / 1e6;
    let most =
        (0..arguments.stores).map(|store| groups.iter().filter(|places| places.contains(&store)).count());
    let replicas = most.max().unwrap_or_default();
    let bytes = replicas * arguments.replica_bytes + groups.len() * arguments.record_bytes;
    let cost = |what, unit, figure, limit| Cost { what, unit, figure, limit };
    vec![
        cost("memory of a store", "MiB", bytes as f64 / f64::from(1 << 20), arguments.memory_mib as f64),
        cost("a store dies: all keyspaces have a leader", "s", seconds(one_dies(arguments, groups)), 30.0),
        cost(
            "all are killed and started: all keyspaces have a leader",
            "s",
            seconds(all_start(arguments, groups)),
            60.0,
        ),
        cost(
            "a store is lost permanently: its replicas are rebuilt elsewhere",
            "min",
            replicas as f64 / arguments.moved_a_second.max(1) as f64 / 60.0,
            60.0,
        ),
        cost(
            "creating all keyspaces",
            "min",
            groups.len() as f64 / arguments.made_a_second.max(1) as f64 / 60.0,
            60.0,
        ),
        cost(
            "a checkpoint blocks the registry",
            "s",
            seconds(groups.len() as u64 * arguments.checkpoint_ns / 1000),
            1.0,
        ),
    ]
}

fn main() {
    let arguments = Arguments::parse();
    let mut rng = Rng::new(arguments.seed);
    let groups: Vec<_> = (0..arguments.keyspaces).map(|_| place(&mut rng, &arguments)).collect();
    let mut costs = costs(&arguments, &groups);
    let part = |cost: &Cost| cost.figure / cost.limit;
    costs.sort_by(|a, b| part(b).total_cmp(&part(a)));
    println!("{} keyspaces on {} stores, the tightest limit first:\n", arguments.keyspaces, arguments.stores);
    println!("| | | limit | keyspaces at the limit |\n|---|---|---|---|");
    for cost in &costs {
        let Cost { what, unit, figure, limit } = cost;
        // Extrapolate linearly in the number of keyspaces.
        let enough = arguments.keyspaces as f64 / part(cost).max(1e-9);
        println!("| {what} | {figure:.1} {unit} | {limit} {unit} | {:.1} million |", enough / 1e6);
    }
}
