//! A model of a large cluster: what its keyspaces cost each store at rest, when a store dies, and when all start anew, and what of that
//! exceeds its limit first.
//!
//! Each store is a number of cores that take pieces of work in turn. What a piece costs is an argument: the defaults
//! are what `pontoon-torture scale` measured with 100,000 keyspaces on three stores, but for the registry's checkpoint and the pace of
//! moves, which are estimates. Disks and networks are in it only where replicas move: idle keyspaces need little of either.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use clap::Parser;
use pontoon_sim::raft::rng::Rng;

/// Groups that a store tells of a dead leader at a time, and how often (`node/src/waking.rs`).
const TOLD_AT_ONCE: usize = 64;
const TOLD_EVERY_US: u64 = 10_000;

/// Plays a store's death and a cold start in a cluster of many keyspaces, and tells which limit is met first.
#[derive(Debug, Parser)]
struct Arguments {
    #[arg(long, default_value_t = 30)]
    stores: usize,
    #[arg(long, default_value_t = 1_000_000)]
    keyspaces: usize,
    #[arg(long, default_value_t = 3)]
    replicas: usize,
    /// Cores of each store.
    #[arg(long, default_value_t = 8)]
    cores: usize,
    /// Memory of each store for idle keyspaces, in MiB.
    #[arg(long, default_value_t = 16_384)]
    memory_mib: usize,
    /// Memory of an idle replica, in bytes.
    #[arg(long, default_value_t = 6_000)]
    replica_bytes: usize,
    /// Memory of what every store knows of each keyspace, in bytes.
    #[arg(long, default_value_t = 750)]
    record_bytes: usize,
    /// Processor time of an election on each store that takes part, in microseconds.
    #[arg(long, default_value_t = 60)]
    election_us: u64,
    /// Processor time of opening a replica, in microseconds.
    #[arg(long, default_value_t = 80)]
    open_us: u64,
    /// Keyspaces that are made in a second: the registry's group decides on all of them.
    #[arg(long, default_value_t = 8_000)]
    made_a_second: usize,
    /// Replicas that move to another store in a second, in the whole cluster.
    #[arg(long, default_value_t = 50)]
    moved_a_second: usize,
    /// Processor time of the registry's checkpoint for each keyspace, in nanoseconds. Nothing in the registry changes meanwhile.
    #[arg(long, default_value_t = 1_000)]
    checkpoint_ns: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The cores of one store, by when they are free.
struct Store(BinaryHeap<Reverse<u64>>);

impl Store {
    fn new(cores: usize) -> Self {
        Self((0..cores.max(1)).map(|_| Reverse(0)).collect())
    }

    /// Does a piece of work that comes at `at`; when it is done.
    fn work(&mut self, at: u64, takes: u64) -> u64 {
        let Reverse(free) = self.0.pop().unwrap_or_default();
        let done = free.max(at) + takes;
        self.0.push(Reverse(done));
        done
    }

    /// When all is done.
    fn idle_at(&self) -> u64 {
        self.0.iter().map(|Reverse(at)| *at).max().unwrap_or_default()
    }
}

/// The stores of a keyspace's replicas; the first one leads.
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

/// The first store dies: the others elect leaders for what it led. Returns when the last of these keyspaces has one.
fn one_dies(arguments: &Arguments, groups: &[Vec<usize>]) -> u64 {
    let mut stores: Vec<_> = (0..arguments.stores).map(|_| Store::new(arguments.cores)).collect();
    let mut told = vec![0; arguments.stores];
    let orphans = groups.iter().filter(|places| places[0] == 0);
    let elected = orphans.map(|places| {
        // Whoever is told first stands, and the others vote.
        let others = &places[1..];
        let first = others.iter().copied().min_by_key(|store| told[*store]).unwrap_or_default();
        others.iter().for_each(|store| told[*store] += 1);
        let at = (told[first] / TOLD_AT_ONCE) as u64 * TOLD_EVERY_US;
        others.iter().map(|store| stores[*store].work(at, arguments.election_us)).max().unwrap_or(at)
    });
    elected.max().unwrap_or_default()
}

/// All stores start at once. Returns when the last keyspace has a leader.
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

/// Something that grows with the keyspaces, and what it should not exceed.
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
            "a store is gone for good: its replicas are on others",
            "min",
            replicas as f64 / arguments.moved_a_second.max(1) as f64 / 60.0,
            60.0,
        ),
        cost(
            "making them all",
            "min",
            groups.len() as f64 / arguments.made_a_second.max(1) as f64 / 60.0,
            60.0,
        ),
        cost(
            "the registry stands still for a checkpoint",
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
    println!("{} keyspaces on {} stores, what breaks first on top:\n", arguments.keyspaces, arguments.stores);
    println!("| | | limit | met with so many keyspaces |\n|---|---|---|---|");
    for cost in &costs {
        let Cost { what, unit, figure, limit } = cost;
        // All of these grow with the number of keyspaces.
        let enough = arguments.keyspaces as f64 / part(cost).max(1e-9);
        println!("| {what} | {figure:.1} {unit} | {limit} {unit} | {:.1} million |", enough / 1e6);
    }
}
