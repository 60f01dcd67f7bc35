//! A few seeds of the simulation, its determinism, and its detection of faulty state machines.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pontoon_node::{Bytes, GroupId, MachineError};
use pontoon_node_sim::{Application, Chain, Disk, HashChain, MemoryMachine, Report, Rng, Simulation};

use crate::run_until_covered;

/// Runs one seed of the built-in application, and panics with the replay command if it fails.
fn run(stores: u64, groups: u64, seed: u64) -> Report {
    Simulation::new(seed).stores(stores).groups(groups).run(HashChain).unwrap_or_else(|failure| {
        panic!(
            "{failure}\nreplay: cargo run -p pontoon-node-sim -- --stores {stores} --groups {groups} --first {seed} \
             --seeds 1 --trace"
        )
    })
}

#[test]
fn a_seed_gives_the_same_trace_in_another_process() {
    let report = run(3, 10, 1);
    let program = env!("CARGO_BIN_EXE_pontoon-node-sim");
    let output = Command::new(program).args(["--first", "1", "--seeds", "1", "--digests"]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains(&format!("digest of seed 1: {:016x}", report.digest)), "{report:?}\n{output}");
}

#[test]
fn a_trace_depends_only_on_its_seed() {
    let [first, other, again] = [2, 3, 2].map(|seed| run(3, 1, seed));
    assert_eq!(first, again);
    assert_ne!(first.digest, other.digest);
}

#[test]
fn a_few_seeds_pass_and_reach_the_rare_paths() {
    let events = ["read", "disk error", "disk full", "replica added", "stable", "record corrupted"];
    // Every fourth seed has a store to which replicas can move, and every fifth has more groups.
    let run = |seed| run(if seed % 4 == 0 { 4 } else { 3 }, if seed % 5 == 0 { 10 } else { 2 }, seed);
    run_until_covered(6, &events, run);
}

/// Opens a state machine like [`HashChain`], with a deliberate bug.
enum Faulty {
    /// Each call of `digest` returns another value, as if the replicas had diverged.
    Diverges(AtomicU64),
    /// The state machine loses its files at a restart, although the log was compacted.
    LosesState,
    Panics,
}

impl Application for Faulty {
    type Machine = MemoryMachine<Chain>;

    fn open(&self, group: GroupId, disk: Arc<dyn Disk>) -> Result<Self::Machine, MachineError> {
        if let Self::LosesState = self {
            disk.list().unwrap().iter().for_each(|name| drop(disk.remove(name)));
        }
        HashChain.open(group, disk)
    }

    fn command(&self, group: GroupId, rng: &mut Rng) -> Bytes {
        HashChain.command(group, rng)
    }

    fn digest(&self, machine: &Self::Machine) -> u64 {
        match self {
            Self::Diverges(calls) => calls.fetch_add(1, Ordering::Relaxed),
            Self::LosesState => HashChain.digest(machine),
            Self::Panics => panic!("a deliberate panic"),
        }
    }
}

#[test]
fn faulty_state_machines_fail_the_run() {
    let first_failure = |faulty: fn() -> Faulty| {
        let simulation = |seed| Simulation::new(seed).groups(2).duration(Duration::from_secs(15));
        (1..100).find_map(|seed| simulation(seed).run(faulty()).err()).unwrap().property
    };
    assert_eq!(first_failure(|| Faulty::Diverges(AtomicU64::new(0))), "replicas have the same state");
    assert_eq!(first_failure(|| Faulty::Panics), "no panic");
    assert_eq!(first_failure(|| Faulty::LosesState), "state and log agree");
}
