//! The command line of a simulation: runs a range of seeds, and prints the failures and the totals.
#![allow(clippy::print_stdout, reason = "a command line program reports on standard output")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::outcome::Report;

#[derive(Debug, clap::Args)]
pub struct Sweep {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// The number of seeds; 100 if neither this nor --seconds is given.
    #[arg(long)]
    seeds: Option<u64>,
    /// Start no further seed after this many real seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Print each seed's events and the stores' log messages.
    #[arg(long)]
    pub trace: bool,
    /// Print a hash of each seed's trace.
    #[arg(long)]
    digests: bool,
}

impl Sweep {
    /// Calls `simulate` with each seed. For a failed run it returns the simulated time and the text to print.
    pub fn run(&self, simulate: impl Fn(u64) -> Result<Report, (Duration, String)>) -> ExitCode {
        let default_seeds = if self.seconds.is_some() { u64::MAX } else { 100 };
        let seeds = self.seeds.unwrap_or(default_seeds);
        let began = Instant::now();
        let (mut passed, mut failed, mut simulated) = (0, 0, Duration::ZERO);
        let mut events = BTreeMap::<_, u64>::new();
        for seed in self.first..self.first.saturating_add(seeds) {
            match simulate(seed) {
                Ok(report) => {
                    passed += 1;
                    simulated += report.simulated;
                    report.events.iter().for_each(|(kind, count)| *events.entry(*kind).or_default() += count);
                    if self.digests {
                        println!("digest of seed {seed}: {:016x}", report.digest);
                    }
                }
                Err((at, text)) => {
                    failed += 1;
                    simulated += at;
                    println!("{text}");
                }
            }
            let is_time_up = self.seconds.is_some_and(|seconds| began.elapsed().as_secs() >= seconds);
            if (failed > 0 && !self.keep_going) || is_time_up {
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
}
