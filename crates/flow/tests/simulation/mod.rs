//! A seeded simulation of groups, followers and a faulty network around the real controllers, pools and trackers.
//!
//! After every event, all held tokens must be accounted for ([`pontoon_flow::check`]). At the end the faults stop. All
//! commands must then be proposed, all followers must catch up, and all pools must refill without a leader change. A
//! failure prints its seed; replay it with
//! `PONTOON_FLOW_FIRST=seed PONTOON_FLOW_SEEDS=1 cargo test -p pontoon-flow simulation::`.
#![allow(clippy::print_stdout, reason = "the test prints its coverage")]

mod group;
mod world;

use pontoon_testing::Random;
use world::{Profile, World};

/// Number of seeds in CI. `just soak-flow` runs more.
const SEEDS: u64 = 60;
const EVENTS: u64 = 4_000;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

fn play(name: &str, seed: u64, events: u64, profile: impl Fn(&mut Random) -> Profile) -> world::Totals {
    let mut rng = Random(seed);
    let profile = profile(&mut rng);
    let mut world = World::new(rng, profile);
    for event in 0..events {
        if let Err(violation) = world.step() {
            panic!("{name}: seed {seed}, event {event}: {violation}");
        }
    }
    if let Err(stuck) = world.heal() {
        panic!("{name}: seed {seed}, after healing: {stuck}");
    }
    world.totals
}

fn run(name: &str, part: u64, profile: impl Fn(&mut Random) -> Profile) {
    let first = number("PONTOON_FLOW_FIRST", 1);
    let seeds = number("PONTOON_FLOW_SEEDS", SEEDS * part / 100);
    let events = number("PONTOON_FLOW_EVENTS", EVENTS);
    let mut totals = world::Totals::default();
    for seed in first..first + seeds {
        totals.add(&play(name, seed, events, &profile));
    }
    println!("{name}: {seeds} seeds of {events} events: {totals:?}");
    totals.expect_all(seeds * events);
}

/// Covers crashes, message loss, duplication and reordering, leader and membership changes, joint configurations,
/// snapshots, truncation, group deletion, and changes of limits and modes.
#[test]
fn every_token_is_accounted_for() {
    run("conservation", 100, conservation);
}

fn conservation(rng: &mut Random) -> Profile {
    Profile {
        loss: rng.between(0, 200),
        vector_loss: rng.between(0, 300),
        duplicates: rng.between(0, 200),
        upheaval: rng.between(1, 30),
        replay: 50,
    }
}

/// Regression seed: sends that were exempt from the rate limit were counted against it, which starved
/// background commands.
#[test]
fn the_seed_that_starved_background_commands() {
    play("conservation", 2, 100_000, conservation);
}

/// All tokens are returned even though half of the followers' flow-control reports are lost and connections
/// break.
#[test]
fn lost_reports_cost_no_tokens() {
    run("lost reports", 50, |_| Profile {
        loss: 100,
        vector_loss: 500,
        duplicates: 50,
        upheaval: 5,
        replay: 0,
    });
}

/// Replays flow-control reports from older terms and removed replicas, and checks that they return no tokens.
#[test]
fn stale_reports_move_nothing() {
    run("stale reports", 50, |_| Profile {
        loss: 20,
        vector_loss: 0,
        duplicates: 300,
        upheaval: 20,
        replay: 400,
    });
}
