//! A few seeds of the simulation, and its determinism.

use std::process::Command;

use pontoon_store_sim::{Failure, Report, Scenario, Simulation};

/// The simulated seconds of faults in each run.
const SECONDS: u64 = 7;

fn run(seed: u64) -> Report {
    Simulation::new(seed).seconds(SECONDS).run().unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn a_seed_gives_the_same_trace_in_this_process_and_in_another() {
    let [first, other, again] = [1, 2, 1].map(run);
    assert_eq!(first, again);
    assert_ne!(first.digest, other.digest);
    for event in
        ["write acknowledged", "read", "watch opened", "hashes match", "restore", "restorable time checked"]
    {
        let covers = |report: &Report| report.events.contains_key(event);
        assert!(
            covers(&first) || covers(&other) || (3..=10).any(|seed| covers(&run(seed))),
            "no seed covers {event:?}"
        );
    }

    let arguments = ["--first", "2", "--seeds", "1", "--digests", "--duration", &SECONDS.to_string()];
    let output = Command::new(env!("CARGO_BIN_EXE_pontoon-store-sim")).args(arguments).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains(&format!("digest of seed 2: {:016x}", other.digest)), "{other:?}\n{output}");
}

#[test]
fn the_availability_check_finds_a_store_that_discards_its_engine_for_one_damaged_page() {
    let simulation = |seed| Simulation::new(seed).seconds(0).scenario(Scenario::DamagedValues);
    // The outage needs the stores to find their damage at about the same time, which not every schedule has.
    let outage = |seed| simulation(seed).discard_engines(true).run().err().map(|failure| (seed, failure));
    let (seed, failure) = (1..=5).find_map(outage).expect("the check finds the outage");
    assert_eq!(failure.property, "a keyspace with a good quorum is available", "{failure}");
    let report = simulation(seed).run().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.events["value damaged"] >= 3, "{report:?}");
}

#[test]
fn the_permit_check_finds_the_outage_of_an_operator_who_goes_by_readiness() {
    let simulation = |seed| Simulation::new(seed).seconds(0).scenario(Scenario::Permits);
    let outage = |seed| simulation(seed).trust_readiness(true).run().err().map(|failure| (seed, failure));
    let is_of_disk = |(_, failure): &(u64, Failure)| failure.detail.contains("[FullDisk]");
    let (seed, failure) = (1..=20).filter_map(outage).find(is_of_disk).expect("the check finds the outage");
    assert_eq!(failure.property, "a permitted stop costs no quorum", "{failure}");
    let report = simulation(seed).run().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.events.contains_key("stop refused"), "{report:?}");
}

/// Returns the property that the first failing seed violates if stores ignore unknown callers. That seed must pass
/// otherwise.
fn violation_by_ignoring_callers(scenario: Scenario) -> &'static str {
    let simulation = |seed| Simulation::new(seed).seconds(0).scenario(scenario);
    let failure = |seed| simulation(seed).ignore_callers(true).run().err().map(|failure| (seed, failure));
    let (seed, failure) = (1..=5).find_map(failure).expect("a check finds the fault");
    simulation(seed).run().unwrap_or_else(|failure| panic!("{failure}"));
    failure.property
}

#[test]
fn the_history_check_finds_a_wiped_founder_that_founds_its_cluster_again() {
    assert_eq!(violation_by_ignoring_callers(Scenario::Wipes), "one cluster id has one history");
}

#[test]
fn the_availability_check_finds_a_store_that_rejects_members_that_joined_while_it_was_down() {
    let property = violation_by_ignoring_callers(Scenario::MissedChanges);
    assert_eq!(property, "a procedure keeps the tolerance of failures");
}

#[test]
fn a_running_cluster_recovers_the_keyspaces_that_have_lost_their_quorum() {
    let run = |seed| Simulation::new(seed).seconds(0).scenario(Scenario::QuorumLoss).run();
    let run = |seed| run(seed).unwrap_or_else(|failure: Failure| panic!("{failure}"));
    let reports: Vec<_> = (1..=pontoon_testing::variant(3, 30)).map(run).collect();
    assert_eq!(reports[0], run(1));
    let lossy = reports.iter().filter(|report| report.events.contains_key("writes lost")).count();
    assert!(lossy > 0, "no seed covers lost writes");
}

#[test]
fn several_survivors_share_the_work_of_a_lost_store_and_a_zone_is_rebuilt() {
    let report =
        Simulation::new(1).scenario(Scenario::Scale).run().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.events["zone: replicas lost"] >= 300, "{report:?}");
}

/// Checks that a hand-over passes and is deterministic, and that the checks notice an operator who adds `--force`.
fn check_ownership(scenario: Scenario, event: &str) {
    let simulation = |seed| Simulation::new(seed).seconds(15).scenario(scenario);
    let [first, again] =
        [1, 1].map(|seed| simulation(seed).run().unwrap_or_else(|failure| panic!("{failure}")));
    assert_eq!(first, again);
    let run = |seed| simulation(seed).run().unwrap_or_else(|failure| panic!("{failure}"));
    let mut reports = std::iter::once(first).chain((2..=10).map(run));
    assert!(reports.any(|report| report.events.contains_key(event)), "no seed covers {event:?}");
    let failure = (1..=10)
        .find_map(|seed| simulation(seed).force_secretly(true).run().err())
        .expect("a check finds the fault");
    let properties = ["one cluster at a time acknowledges writes", "no acknowledged write is lost"];
    assert!(properties.contains(&failure.property), "{failure}");
}

#[test]
fn one_of_a_primary_and_two_standbys_acknowledges_writes() {
    check_ownership(Scenario::Switchover, "owner checked");
}

#[test]
fn one_of_the_two_clusters_of_a_move_acknowledges_writes() {
    check_ownership(Scenario::Moves, "keyspace moved");
}

fn overload(seed: u64) -> Simulation {
    Simulation::new(seed).seconds(0).scenario(Scenario::Overload)
}

#[test]
fn tenants_are_isolated_and_an_overload_ends_by_itself() {
    for seed in 1..=pontoon_testing::variant(2, 12) {
        let report = overload(seed).run().unwrap_or_else(|failure| panic!("{failure}"));
        assert!(report.events.contains_key("an overload ends by itself"), "{report:?}");
    }
}

#[test]
fn the_overload_check_finds_stores_without_a_fair_queue() {
    let failure = (1..=12)
        .find_map(|seed| overload(seed).skip_fair_queue(true).run().err())
        .expect("the check finds the fault");
    assert_eq!(failure.property, "a quiet tenant is served", "{failure}");
}

#[test]
fn clients_of_seven_stores_hardly_notice_the_events_of_another_store() {
    for seed in 1..=pontoon_testing::variant(1, 6) {
        let simulation = Simulation::new(seed).seconds(0).scenario(Scenario::Steadiness);
        let report = simulation.run().unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(report.events["fault"], 9, "{report:?}");
    }
}
