//! Runs simulation seeds; each failure prints the command that replays it. CI runs 2,000 seeds in a release build
//! (`pontoon-seeds`), and `just soak` runs as many as time allows.

use std::collections::BTreeSet;

use pontoon_sim::raft::run;

/// The number of seeds, kept low because debug builds are slow. Twelve of them have several groups, two of those
/// hundreds.
const SEEDS: u64 = 48;

#[test]
fn seeds() {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as u64;
    let kinds = std::sync::Mutex::new(BTreeSet::new());
    let failures: Vec<String> = std::thread::scope(|scope| {
        let worker = |first: u64| {
            let seeds = (first..=SEEDS).step_by(usize::try_from(threads).expect("small"));
            let outcomes = seeds.map(|seed| (seed, std::panic::catch_unwind(|| run(seed, false))));
            let failures = outcomes.filter_map(|(seed, outcome)| match outcome {
                Ok(Ok(report)) => {
                    kinds.lock().expect("the lock is not poisoned").extend(report.counts.into_keys());
                    None
                }
                Ok(Err(failure)) => Some(failure.to_string()),
                Err(_) => Some(format!("seed {seed} panicked")),
            });
            failures.collect::<Vec<_>>()
        };
        let workers: Vec<_> = (1..=threads).map(|first| scope.spawn(move || worker(first))).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("panics are caught inside")).collect()
    });
    let kinds = kinds.into_inner().expect("the lock is not poisoned");
    assert!(failures.is_empty(), "{} of {SEEDS} seeds failed:\n{}", failures.len(), failures.join("\n"));
    let missing = KINDS.into_iter().filter(|kind| !kinds.contains(kind)).collect::<Vec<_>>();
    assert!(missing.is_empty(), "no seed injected {missing:?}");
}

/// The faults and events that must each occur in at least one seed.
const KINDS: [&str; 16] = [
    "power cuts",
    "torn records",
    "lost records",
    "doubts settled",
    "hung disks",
    "failed disks",
    "pauses",
    "partitions",
    "flapping links",
    "snapshots installed",
    "compactions",
    "changes of members",
    "joint configurations",
    "transfers",
    "changes of the timer",
    "commands retried",
];

/// Hundreds of groups on a few stores.
#[test]
fn hundreds_of_groups() {
    let report = run(MANY_GROUPS_SEED, false).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(report.groups >= 100, "seed {MANY_GROUPS_SEED} has {} groups only", report.groups);
    assert!(report.acknowledged > 100, "{} commands in all", report.acknowledged);
}

/// A seed with more than a hundred groups.
const MANY_GROUPS_SEED: u64 = 19;

/// Two runs of one seed are identical, event by event.
#[test]
fn a_seed_is_deterministic() {
    for seed in [3, 1_000_003, 77] {
        let [once, again] = [(); 2].map(|()| run(seed, true).unwrap_or_else(|failure| panic!("{failure}")));
        assert!(!once.trace.is_empty());
        for (number, (a, b)) in once.trace.iter().zip(&again.trace).enumerate() {
            assert_eq!(a, b, "two runs of seed {seed} differ at line {number}");
        }
        assert_eq!(once, again, "seed {seed}");
    }
}

/// Regression seeds, each with the bug that it exposed. A change to the simulation changes what a seed does, so the
/// golden scripts of `pontoon-raft-core`, the models and the invariants named here also cover these bugs.
const REGRESSION_SEEDS: [(&[u64], &str); 9] = [
    (
        &[31, 88, 199],
        "Without pre-vote, a candidate with an outdated log kept campaigning. Each attempt reset the \
         election timers of the replicas that could have won, so no leader was ever elected. Script \
         `outdated_candidate`.",
    ),
    (
        &[276, 396, 559, 1345],
        "With small appends in a large window, under loss and reordering, each late rejection or \
         acknowledgement made the leader resend the whole window, until that saturated the network.",
    ),
    (
        &[1421],
        "A command that was truncated from one log was reported as overwritten and retried under its id. \
         The first attempt then came back from another replica's log and was executed too. Scripts \
         `overwritten`, `overwritten_and_back`.",
    ),
    (
        &[353_006_187],
        "The first attempt of a command was reported as overwritten while the second, with the same id, \
         was in flight. The client retried a third time, and the command was executed twice. `Dropped` \
         therefore includes the term. Script `overwritten_and_tried_again`.",
    ),
    (
        &[2144, 2527, 2602],
        "A leader wrote the entry that demotes itself and crashed before replicating it. The others could \
         not be elected without its vote, and it no longer campaigned. Script `demoted_leader_must_stand`.",
    ),
    (
        &[511_216, 1_009_619],
        "A false alarm of the simulation: a delayed vote elected a leader of term 3 after the leader of \
         term 4 had committed entries of term 1. That leader may lack them, so leader completeness \
         compares with the term of the commit. Model `late-leader`.",
    ),
    (
        &[3_015_085],
        "A false alarm of the simulation: a sole voter that loses power before its election is durable may \
         lead the same term again, with another log. Leader completeness therefore ignores elections that \
         no other replica knows of.",
    ),
    (
        &[2_016_411],
        "The busiest run that is still bounded: a window of 256 one-entry appends, resent to each follower \
         at every heartbeat. The limit on events (`no storm`) is above it.",
    ),
    (&[4_341], "This seed once exposed a bug whose description was not recorded."),
];

#[test]
fn regression_seeds() {
    for (seeds, story) in REGRESSION_SEEDS {
        for seed in seeds {
            if let Err(failure) = run(*seed, false) {
                panic!("{failure}\nit once had this story: {story}");
            }
        }
    }
}
