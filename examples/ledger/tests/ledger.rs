//! The ledger as a cluster of processes, and in the simulation.

#[path = "../src/machine.rs"]
#[allow(dead_code)]
mod machine;
#[path = "../../process.rs"]
mod process;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{Bytes, GroupId, MachineError};
use pontoon_node_sim::{Application, Disk, Rng, Simulation};

use crate::machine::Ledger;
use crate::process::{Process, addresses};

const ACCOUNTS: usize = 16;

#[test]
fn the_cluster_grows_from_three_stores_to_five_under_load() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), addresses(5));
    let start = |id| Process::start(env!("CARGO_BIN_EXE_ledger"), id, dir.path(), &addresses);
    let [mut client, mut operator, third] = [1, 2, 3].map(start);
    let mut deposits = 0;
    let mut stores = std::thread::scope(|scope| {
        let growth = scope.spawn(|| {
            let mut stores = vec![start(4), start(5)];
            for id in [4, 5] {
                assert_eq!(operator.ask(&format!("add {id} {}", addresses[id - 1])), "ok");
            }
            // Kill a store while replicas move.
            stores[0].ask("replicas");
            drop(third);
            stores.push(start(3));
            stores[2].ask("replicas");
            assert_eq!(operator.ask("settle"), "ok");
            stores.push(operator);
            stores
        });
        while !growth.is_finished() {
            deposits += 1;
            for account in 0..ACCOUNTS {
                assert_eq!(
                    client.ask(&format!("deposit {account} 1")),
                    deposits.to_string(),
                    "each is applied once"
                );
            }
        }
        growth.join().unwrap()
    });
    stores.push(client);
    for store in &mut stores {
        assert_eq!(store.ask("settle"), "ok");
        assert!(
            ["4", "5"].contains(&store.ask("replicas").as_str()),
            "24 replicas are spread over five stores"
        );
        for account in 0..ACCOUNTS {
            assert_eq!(store.ask(&format!("balance {account}")), deposits.to_string());
        }
    }
}

struct Ledgers;

impl Application for Ledgers {
    type Machine = Ledger;

    fn open(&self, _: GroupId, disk: Arc<dyn Disk>) -> Result<Ledger, MachineError> {
        Ledger::open(disk)
    }

    fn command(&self, _: GroupId, rng: &mut Rng) -> Bytes {
        machine::encode(rng.below(ACCOUNTS as u64), rng.below(100)).into()
    }

    fn digest(&self, ledger: &Ledger) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(ledger.rows().ok())
    }
}

#[test]
fn the_ledger_survives_simulated_faults() {
    for seed in 1..=3 {
        let report = Simulation::new(seed).groups(1).duration(Duration::from_secs(10)).run(Ledgers).unwrap();
        assert!(report.events["write acknowledged"] > 0);
    }
}
