//! A few seeds of the simulation of managed stores, its determinism, and its detection of a faulty application.

use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_node::{Bytes, MemoryState, StoreBuilder};
use pontoon_node_sim::{HashChain, Report, Rng, Service, StoreSimulation};

use crate::run_until_covered;

fn run(seed: u64) -> Report {
    StoreSimulation::new(seed).run(HashChain).unwrap_or_else(|failure| {
        panic!(
            "{failure}\nreplay: cargo run -p pontoon-node-sim -- --managed --first {seed} --seeds 1 --trace"
        )
    })
}

#[test]
fn a_few_seeds_pass_and_reach_each_operation() {
    run_until_covered(
        4,
        &["read", "batch applied", "group moved", "group deleted", "store removed", "exit"],
        run,
    );
}

#[test]
fn a_seed_has_one_trace() {
    assert_eq!(run(2), run(2));
}

/// A state whose replies depend on a counter outside it.
#[derive(Default)]
struct Unreplicated;

impl MemoryState for Unreplicated {
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        CALLS.fetch_add(1, Ordering::Relaxed).to_le_bytes().into()
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(_: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self)
    }
}

impl Service for Unreplicated {
    fn configure(&self, _: usize, builder: StoreBuilder) -> StoreBuilder {
        builder.manage::<Self>()
    }

    fn command(&self, _: usize, _: &str, _: &mut Rng) -> Bytes {
        Bytes::from_static(b"command")
    }
}

#[test]
fn an_apply_that_is_not_deterministic_fails_the_run() {
    let failure = StoreSimulation::new(1).run(Unreplicated).unwrap_err();
    assert_eq!(failure.property, "replicas return the same replies");
}
