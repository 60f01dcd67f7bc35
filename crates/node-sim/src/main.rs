//! Runs the simulation of the runtime for a range of seeds.

use std::process::ExitCode;

use clap::Parser;
use pontoon_node_sim::sweep::Sweep;
use pontoon_node_sim::{HashChain, Simulation, StoreSimulation};

/// Simulates nodes, their transport and their log stores under random faults, seed by seed, on one thread.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(flatten)]
    sweep: Sweep,
    /// The number of stores.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..))]
    stores: u64,
    /// The number of groups, each with three replicas.
    #[arg(long, default_value_t = 10)]
    groups: u64,
    /// Run managed stores with their registry, instead of bare nodes.
    #[arg(long, conflicts_with_all = ["stores", "groups"])]
    managed: bool,
}

fn main() -> ExitCode {
    let Arguments { sweep, stores, groups, managed } = Arguments::parse();
    sweep.run(|seed| {
        let (outcome, flags) = if managed {
            (StoreSimulation::new(seed).trace(sweep.trace).run(HashChain), "--managed".to_owned())
        } else {
            let simulation = Simulation::new(seed).stores(stores).groups(groups).trace(sweep.trace);
            (simulation.run(HashChain), format!("--stores {stores} --groups {groups}"))
        };
        outcome.map_err(|failure| {
            let flags = format!("{flags} --first {seed} --seeds 1 --trace");
            (failure.at, format!("{failure}\nreplay: cargo run -p pontoon-node-sim -- {flags}"))
        })
    })
}
