//! Tests of the runtime's simulation. They share one binary, which saves linking one for each file.

mod groups;
mod managed;
mod node_seeds;

use pontoon_node_sim::Report;

/// Runs seeds from 1 on, at least `seeds_min`, until each of `events` has occurred. A change to the runtime moves events to other
/// seeds, so no test may expect an event of a certain seed.
#[track_caller]
fn run_until_covered(seeds_min: u64, events: &[&str], run: impl Fn(u64) -> Report) {
    let mut missing = events.to_vec();
    for seed in 1..100 {
        let report = run(seed);
        missing.retain(|event| !report.events.contains_key(event));
        if seed >= seeds_min && missing.is_empty() {
            return;
        }
    }
    panic!("no seed covers {missing:?}");
}
