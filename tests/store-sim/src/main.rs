//! Runs the simulation of whole stores for a range of seeds.

use std::process::ExitCode;

use clap::Parser;
use pontoon_node_sim::sweep::Sweep;
use pontoon_store_sim::{Scenario, Simulation};

/// Simulates stores with keyspaces, replica placement and backups under random faults, seed by seed, on one thread.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(flatten)]
    sweep: Sweep,
    /// The simulated seconds of clients and faults in each run.
    #[arg(long, default_value_t = 30)]
    duration: u64,
    /// The phases of each run.
    #[arg(long, value_enum, default_value_t)]
    scenario: Scenario,
    /// The number of stores in the scenario scale.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(12..=90))]
    stores: u64,
    /// The number of keyspaces in the scenario scale.
    #[arg(long, default_value_t = 300)]
    keyspaces: usize,
    /// Make a store discard its whole engine when it finds one damaged page, to test the availability check.
    #[arg(long)]
    discard_engines: bool,
    /// Stop a store whenever all stores are ready, to test the check of the scenario `permits`.
    #[arg(long)]
    trust_readiness: bool,
    /// Make the stores ignore stores that are not in their registries, to test the scenarios wipes and missed-changes.
    #[arg(long)]
    ignore_callers: bool,
    /// Make the operators add --force to their commands, to test the scenarios switchover and moves.
    #[arg(long)]
    force_secretly: bool,
    /// Turn the fair queue off, to test the scenario overload.
    #[arg(long)]
    skip_fair_queue: bool,
}

fn main() -> ExitCode {
    let Arguments {
        sweep,
        duration,
        scenario,
        stores,
        keyspaces,
        discard_engines,
        trust_readiness,
        ignore_callers,
        force_secretly,
        skip_fair_queue,
    } = Arguments::parse();
    sweep.run(|seed| {
        let simulation = Simulation::new(seed).seconds(duration).trace(sweep.trace);
        let simulation = simulation
            .scenario(scenario)
            .size(stores, keyspaces)
            .discard_engines(discard_engines)
            .trust_readiness(trust_readiness)
            .ignore_callers(ignore_callers)
            .force_secretly(force_secretly)
            .skip_fair_queue(skip_fair_queue);
        simulation.run().map_err(|failure| (failure.at, format!("seed {seed}: {failure}")))
    })
}
