//! Runs the simulation for a given number of seeds or a given time.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use pontoon_sim::raft::{Totals, run};

/// Simulates Raft groups under random faults, seed by seed, and stops at the first invariant violation.
#[derive(Debug, Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// The number of seeds; 2000 if neither this nor --seconds is given.
    #[arg(long)]
    seeds: Option<u64>,
    /// Stop after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// The number of seeds to run in parallel; defaults to the number of CPU cores.
    #[arg(long)]
    threads: Option<usize>,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Print the events that led to a failure.
    #[arg(long)]
    trace: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let began = Instant::now();
    let count = match (arguments.seeds, arguments.seconds) {
        (Some(seeds), _) => seeds,
        (None, Some(_)) => u64::MAX - arguments.first,
        (None, None) => 2_000,
    };
    let end = arguments.seconds.map(|seconds| began + Duration::from_secs(seconds));
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let next = AtomicU64::new(0);
    let state = Mutex::new((Totals::default(), 0u64));
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.unwrap_or(cores).max(1) {
            scope.spawn(|| {
                loop {
                    let failed = state.lock().is_ok_and(|state| state.1 > 0);
                    if (failed && !arguments.keep_going) || end.is_some_and(|end| Instant::now() >= end) {
                        return;
                    }
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= count {
                        return;
                    }
                    let seed = arguments.first + offset;
                    let outcome = std::panic::catch_unwind(|| run(seed, arguments.trace));
                    let Ok(mut state) = state.lock() else { return };
                    match outcome {
                        Ok(Ok(report)) => state.0.add(&report),
                        Ok(Err(failure)) => {
                            state.1 += 1;
                            for line in &failure.trace {
                                println!("{line}");
                            }
                            println!("{failure}");
                        }
                        Err(_) => {
                            state.1 += 1;
                            println!("seed {seed} broke \"no panic\"\nreplay: pontoon-seeds --first {seed} --seeds 1 --trace");
                        }
                    }
                }
            });
        }
    });
    let (totals, failures) = state.into_inner().unwrap_or_default();
    println!("{totals}, {failures} failures ({:.0} s)", began.elapsed().as_secs_f64());
    if failures > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
