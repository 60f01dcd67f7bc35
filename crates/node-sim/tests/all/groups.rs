//! Faults that create, move and delete groups.

use std::time::Duration;

use pontoon_node_sim::{Fault, HashChain, Simulation};

use crate::run_until_covered;

/// Returns the simulation of a seed whose faults create, move and delete groups, and cause partitions.
fn with_group_faults(seed: u64) -> Simulation {
    let kept = [Fault::Partition, Fault::Kill, Fault::GroupLifecycle, Fault::GroupMove, Fault::StaleMembers];
    let others = Fault::ALL.iter().filter(|fault| !kept.contains(fault));
    others.fold(Simulation::new(seed).groups(1).duration(Duration::from_secs(12)), |it, fault| {
        it.without(*fault)
    })
}

#[test]
fn groups_are_created_moved_and_deleted() {
    let events = ["group created", "group deleted", "group moved back", "stale members"];
    run_until_covered(1, &events, |seed| with_group_faults(seed).run(HashChain).unwrap());
}

#[test]
fn different_initial_voters_split_a_group_unless_they_are_compared() {
    let fails = |seed| with_group_faults(seed).trust_initial_voters().run(HashChain).err();
    let failure = (1..100).find_map(fails).expect("no seed finds the split brain");
    assert!(["replicas apply the same entries", "linearizability"].contains(&failure.property), "{failure}");
    with_group_faults(failure.seed).run(HashChain).unwrap();
}
