//! Runs the simulation of whole stores for a range of seeds.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use pontoon_store_sim::Simulation;

/// Simulates stores with keyspaces, replica placement and backups under random faults, seed by seed, on one thread.
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// The number of seeds; 100 if neither this nor --seconds is given.
    #[arg(long)]
    seeds: Option<u64>,
    /// Start no further seed after this many real seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// The simulated seconds of clients and faults in each run.
    #[arg(long, default_value_t = 30)]
    duration: u64,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Print each seed's events and the stores' log messages.
    #[arg(long)]
    trace: bool,
    /// Print a hash of each seed's trace.
    #[arg(long)]
    digests: bool,
}

fn main() -> ExitCode {
    let Arguments { first, seeds, seconds, duration, keep_going, trace, digests } = Arguments::parse();
    let seeds = seeds.unwrap_or_else(|| if seconds.is_some() { u64::MAX } else { 100 });
    let began = Instant::now();
    let (mut passed, mut failed, mut simulated) = (0, 0, Duration::ZERO);
    let mut events = BTreeMap::<_, u64>::new();
    for seed in first..first.saturating_add(seeds) {
        match Simulation::new(seed).seconds(duration).trace(trace).run() {
            Ok(report) => {
                passed += 1;
                simulated += report.simulated;
                report.events.iter().for_each(|(kind, count)| *events.entry(*kind).or_default() += count);
                if digests {
                    println!("digest of seed {seed}: {:016x}", report.digest);
                }
            }
            Err(failure) => {
                failed += 1;
                simulated += failure.at;
                println!("seed {seed}: {failure}");
            }
        }
        if (failed > 0 && !keep_going) || seconds.is_some_and(|seconds| began.elapsed().as_secs() >= seconds)
        {
            break;
        }
    }
    let events: Vec<_> = events.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    println!("events: {}", events.join(", "));
    let (simulated, real) = (simulated.as_secs_f64(), began.elapsed().as_secs_f64());
    println!(
        "{passed} seeds passed, {failed} failed; {simulated:.0} simulated seconds in {real:.1} s, {:.0} per real second",
        simulated / real
    );
    if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
