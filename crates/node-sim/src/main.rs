//! Runs the simulation of the runtime for a range of seeds.

use std::process::ExitCode;

use clap::Parser;
use pontoon_node_sim::sweep::Sweep;
use pontoon_node_sim::{HashChain, Simulation};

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
}

fn main() -> ExitCode {
    let Arguments { sweep, stores, groups } = Arguments::parse();
    sweep.run(|seed| {
        let simulation = Simulation::new(seed).stores(stores).groups(groups).trace(sweep.trace);
        simulation.run(HashChain).map_err(|failure| {
            let flags = format!("--stores {stores} --groups {groups} --first {seed} --seeds 1 --trace");
            (failure.at, format!("{failure}\nreplay: cargo run -p pontoon-node-sim -- {flags}"))
        })
    })
}
