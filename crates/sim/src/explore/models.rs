//! The predefined models. The tests run the small ones, and `pontoon-explore` runs all.

use super::model::{Bounds, Model, Sync};

const NOTHING: Bounds = Model::BASE.bounds;

/// All models, the cheap ones first.
pub const MODELS: &[Model] = &[
    Model {
        name: "two-elections",
        about: "two replicas campaign; syncs are immediate; one power failure",
        bounds: Bounds { timeouts: 2, crashes: 1, ..NOTHING },
        ..Model::BASE
    },
    Model {
        name: "stale-votes",
        about: "one replica campaigns twice and another once; responses to the first campaign arrive late",
        bounds: Bounds { timeouts: 3, ..NOTHING },
        campaigners: &[1, 1, 3],
        forget_stale: false,
        ..Model::BASE
    },
    Model {
        name: "pre-vote",
        about: "pre-votes and check-quorum: an election, and a second one while the leader is paused",
        bounds: Bounds { timeouts: 2, pauses: 1, ..NOTHING },
        pre_vote: true,
        check_quorum: true,
        ..Model::BASE
    },
    Model {
        name: "divergent-heartbeat",
        about: "a follower with an old leader's entry receives heartbeats from the new leader",
        bounds: Bounds { timeouts: 2, heartbeats: 1, ..NOTHING },
        campaigners: &[3, 1],
        ..Model::BASE
    },
    Model {
        name: "divergent-probe",
        about: "the new leader probes a follower whose log diverges after a common prefix",
        bounds: Bounds { timeouts: 2, heartbeats: 1, proposals: 1, ..NOTHING },
        campaigners: &[3, 1],
        log_max: 2,
        ..Model::BASE
    },
    Model {
        name: "reads",
        about: "a read while a second leader is elected",
        bounds: Bounds { timeouts: 2, reads: 1, ..NOTHING },
        campaigners: &[1, 2],
        ..Model::BASE
    },
    Model {
        name: "joint",
        about: "three voters become one through a joint configuration, while another replica campaigns",
        bounds: Bounds { timeouts: 2, changes: 1, ..NOTHING },
        campaigners: &[1, 2],
        changes: &[&[-2, -3]],
        ..Model::BASE
    },
    Model {
        name: "joint-votes",
        about: "the leader of a joint change loses power and campaigns again, against one of the old members",
        bounds: Bounds { timeouts: 3, changes: 1, crashes: 1, ..NOTHING },
        campaigners: &[1, 1, 2],
        changes: &[&[-2, -3]],
        log_max: 2,
        ..Model::BASE
    },
    Model {
        name: "single-steps",
        about: "a member leaves and another joins, one by one, under two leaders (the bug of 2015)",
        bounds: Bounds { timeouts: 2, changes: 2, heartbeats: 1, ..NOTHING },
        campaigners: &[1, 2],
        changes: &[&[-3], &[4]],
        spares: 1,
        ..Model::BASE
    },
    Model {
        name: "snapshot",
        about: "a leader compacts while a follower lags; the snapshot is delivered twice",
        bounds: Bounds { timeouts: 1, proposals: 2, compactions: 1, duplicates: 1, ..NOTHING },
        only_snapshots_twice: true,
        log_max: 3,
        campaigners: &[1],
        ..Model::BASE
    },
    Model {
        name: "transfer",
        about: "leadership is transferred while another replica campaigns",
        bounds: Bounds { timeouts: 2, transfers: 1, ..NOTHING },
        campaigners: &[1, 2],
        term_max: 3,
        ..Model::BASE
    },
    Model {
        name: "lost-record",
        about: "a store loses its last synced batch and restarts in recovery mode while another replica campaigns",
        bounds: Bounds { timeouts: 2, losses: 1, ..NOTHING },
        campaigners: &[1, 3],
        ..Model::BASE
    },
    Model {
        name: "forgotten-vote",
        about: "a voter loses the record of its vote, and acknowledges entries of the previous leader",
        bounds: Bounds { timeouts: 2, losses: 1, proposals: 1, ..NOTHING },
        campaigners: &[1, 3],
        log_max: 2,
        ..Model::BASE
    },
    Model {
        name: "doubt-settles",
        about: "a voter loses the record of its vote, and a leader completes its recovery while another replica campaigns",
        bounds: Bounds { timeouts: 2, losses: 1, heartbeats: 2, proposals: 1, ..NOTHING },
        campaigners: &[1, 3],
        log_max: 3,
        ..Model::BASE
    },
    Model {
        name: "doubt-of-two",
        about: "a leader completes the recovery of its only reachable follower, whose lost vote for another candidate is still in flight",
        bounds: Bounds { timeouts: 3, losses: 1, heartbeats: 2, ..NOTHING },
        campaigners: &[1, 3, 3],
        dead_links: &[(1, 3), (3, 1)],
        ..Model::BASE
    },
    Model {
        name: "figure-8",
        about: "two alternating leaders, connected only through a third replica, send entries one by one: entries of old terms must not commit by counting (thesis 3.7)",
        bounds: Bounds { timeouts: 5, crashes: 1, ..NOTHING },
        // Replica 3 appears twice in a row because it loses its first election, in term 1: replica 2 has
        // already voted for replica 1.
        campaigners: &[1, 3, 3, 1, 3],
        dead_links: &[(1, 3), (3, 1)],
        term_max: 4,
        append_bytes_max: 1,
        ..Model::BASE
    },
    Model {
        name: "stale-leader",
        about: "three leaders, the power fails once, and appends of the first leader are still in flight",
        bounds: Bounds { timeouts: 3, crashes: 1, ..NOTHING },
        campaigners: &[1, 2, 3],
        term_max: 3,
        ..Model::BASE
    },
    Model {
        name: "late-leader",
        about: "a leader is elected by late votes, after a later leader has committed the first leader's entries",
        bounds: Bounds { timeouts: 3, ..NOTHING },
        campaigners: &[1, 2, 1],
        term_max: 3,
        ..Model::BASE
    },
    Model {
        name: "duplicates",
        about: "two leaders, a command, duplicated messages",
        bounds: Bounds { timeouts: 2, proposals: 1, duplicates: 1, ..NOTHING },
        campaigners: &[1, 2],
        ..Model::BASE
    },
    Model {
        name: "slow-disks",
        about: "two leaders, slow disks: several writes in flight, some of them obsolete",
        bounds: Bounds { timeouts: 2, ..NOTHING },
        campaigners: &[1, 3],
        sync: Sync::Later,
        ..Model::BASE
    },
    Model {
        name: "power-cut",
        about: "two leaders, slow disks, and one loss of unsynced writes",
        bounds: Bounds { timeouts: 2, crashes: 1, ..NOTHING },
        campaigners: &[1, 3],
        sync: Sync::Later,
        ..Model::BASE
    },
    Model {
        name: "void-writes",
        about: "the next leader overwrites writes in flight; one power failure, one duplicated message",
        bounds: Bounds { timeouts: 2, crashes: 1, duplicates: 1, ..NOTHING },
        campaigners: &[1, 3],
        sync: Sync::Later,
        ..Model::BASE
    },
    Model {
        name: "election",
        about: "three replicas campaign in two terms, with slow disks and a power failure",
        bounds: Bounds { timeouts: 3, crashes: 1, ..NOTHING },
        sync: Sync::Later,
        ..Model::BASE
    },
    Model {
        name: "replication",
        about: "two leaders, a command, slow disks",
        bounds: Bounds { timeouts: 2, proposals: 1, ..NOTHING },
        sync: Sync::Later,
        ..Model::BASE
    },
];

/// Looks up a model by name.
pub fn model(name: &str) -> Option<&'static Model> {
    MODELS.iter().find(|model| model.name == name)
}

/// For each model, reduced bounds under which an exhaustive search takes less than a minute.
const SMALL: &[(&str, &[(&str, u8)])] = &[
    ("two-elections", &[("crashes", 0)]),
    ("stale-votes", &[]),
    ("reads", &[("timeouts", 1)]),
    ("joint", &[("timeouts", 1)]),
    ("joint-votes", &[("crashes", 0)]),
    ("transfer", &[("timeouts", 1)]),
    ("lost-record", &[("timeouts", 1)]),
    ("figure-8", &[]),
    ("late-leader", &[("timeouts", 2)]),
    ("slow-disks", &[]),
    ("power-cut", &[("timeouts", 1)]),
    ("election", &[("timeouts", 2), ("crashes", 0)]),
    ("replication", &[("timeouts", 1)]),
];

/// The model with bounds reduced for a quick exhaustive search, or `None` if it has no such bounds.
pub fn exhaustible(model: &Model) -> Option<Model> {
    let (_, bounds) = SMALL.iter().find(|(name, _)| *name == model.name)?;
    let mut small = *model;
    for (bound, number) in *bounds {
        small.bound(bound, *number).ok()?;
    }
    Some(small)
}
