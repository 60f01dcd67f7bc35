//! The map as a cluster of processes, and in the simulation.

#[path = "../src/main.rs"]
#[allow(dead_code)]
mod map;
#[path = "../../process.rs"]
mod process;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{Bytes, GroupId, MachineError};
use pontoon_node_sim::{Application, Disk, MemoryMachine, Rng, Simulation};
use pontoon_tls::testing::Authority;

use crate::map::Map;
use crate::process::{Process, addresses};

#[test]
fn the_program_has_at_most_100_lines() {
    assert!(include_str!("../src/main.rs").lines().count() <= 100);
}

#[test]
fn a_store_is_added_and_one_removed_over_tls() {
    let (dir, addresses, authority) = (tempfile::tempdir().unwrap(), addresses(4), Authority::new("map"));
    let _ = authority.write(dir.path());
    (1..=4).for_each(|id| drop(authority.issue(dir.path(), &id.to_string(), &[])));
    let start = |id| Process::start(env!("CARGO_BIN_EXE_map"), id, dir.path(), &addresses);
    let [mut first, mut second, third, mut fourth] = [1, 2, 3, 4].map(start);
    assert_eq!(first.ask("put colour blue"), "ok");
    assert_eq!(second.ask(&format!("add 4 {}", addresses[3])), "ok");
    assert_eq!(fourth.ask("get colour"), "blue");
    assert_eq!(fourth.ask("remove 1"), "ok");
    first.child.wait().unwrap();
    drop(third);
    assert_eq!(fourth.ask("put colour red"), "ok");
    drop(fourth);
    assert_eq!(start(4).ask("get colour"), "red");
}

struct Maps;

impl Application for Maps {
    type Machine = MemoryMachine<Map>;

    fn open(&self, _: GroupId, disk: Arc<dyn Disk>) -> Result<Self::Machine, MachineError> {
        MemoryMachine::open(disk)
    }

    fn command(&self, _: GroupId, rng: &mut Rng) -> Bytes {
        let mut command = Vec::new();
        ciborium::into_writer(&(rng.below(20).to_string(), rng.next_u64().to_string()), &mut command)
            .unwrap();
        command.into()
    }

    fn digest(&self, machine: &Self::Machine) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(&machine.state().0)
    }
}

#[test]
fn the_map_survives_simulated_faults() {
    for seed in 1..=3 {
        let report = Simulation::new(seed).groups(2).duration(Duration::from_secs(10)).run(Maps).unwrap();
        assert!(report.events["write acknowledged"] > 0);
    }
}
