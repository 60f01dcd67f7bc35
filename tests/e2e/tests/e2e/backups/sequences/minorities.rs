//! Random commands on five secure stores, while a minority of them is paused or cut off. Right after each success, the test does the
//! worst thing that the success allows.
//!
//! | file | job |
//! |---|---|
//! | `minorities/stores.rs` | the stores, the faults, and the commands that run during a fault |
//! | `minorities/groups.rs` | the expected keyspaces and logs, and their clients |
//! | `minorities/access.rs` | commands that take access away, or give a name to new data |
//! | `minorities/copies.rs` | commands that remove a store, hand a group over, or report a restorable time |

use pontoon_harness::Random;
use pontoon_testing::variant;

use self::groups::Group;
use self::stores::Stores;
use super::{seeds, setting};

mod access;
mod copies;
mod groups;
mod stores;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Revoke,
    RemoveOperator,
    Delete,
    Reuse,
    RestoreUnderName,
    RemoveStore,
    Move,
    RestoreToReportedTime,
}

impl Kind {
    const ALL: [Self; 8] = [
        Self::Revoke,
        Self::RemoveOperator,
        Self::Delete,
        Self::Reuse,
        Self::RestoreUnderName,
        Self::RemoveStore,
        Self::Move,
        Self::RestoreToReportedTime,
    ];

    fn applies_to_logs(self) -> bool {
        !matches!(self, Self::Revoke | Self::RestoreUnderName | Self::Move)
    }
}

/// The state of one sequence.
struct Run {
    random: Random,
    stores: Stores,
    /// Two keyspaces, followed by a log.
    groups: [Group; 3],
    /// The number of names that [`Self::unique`] has returned.
    names: usize,
}

impl Run {
    fn unique(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}-{}", self.names)
    }

    async fn step(&mut self, kind: Kind) {
        let group = self.random.below(if kind.applies_to_logs() { 3 } else { 2 });
        self.stores.sites.note(format!("{kind:?} of {}", self.groups[group].name));
        match kind {
            Kind::Revoke => self.revoke(group).await,
            Kind::RemoveOperator => self.remove_operator(group).await,
            Kind::Delete => self.delete(group).await,
            Kind::Reuse => self.reuse(group).await,
            Kind::RestoreUnderName => self.restore_under_name(group).await,
            Kind::RemoveStore => self.remove_store(group).await,
            Kind::Move => self.move_away(group).await,
            Kind::RestoreToReportedTime => self.restore_to_reported_time(group).await,
        }
        self.write_and_check_all().await;
    }
}

async fn run(seed: u64) {
    let (groups, stores) = (Group::all(), Stores::start(seed).await);
    let mut run = Run { random: Random(seed), stores, groups, names: 0 };
    for group in &run.groups {
        run.stores.done(&group.command("create"));
    }
    run.write_and_check_all().await;
    let wanted = std::env::var("PONTOON_KINDS").map(|names| names.to_lowercase());
    let is_wanted = |kind: &Kind| {
        wanted
            .as_ref()
            .map_or(true, |names| names.split(',').any(|it| it == format!("{kind:?}").to_lowercase()))
    };
    // Each round has every kind once, in a random order.
    let mut round = Vec::new();
    for _ in 0..setting("PONTOON_STEPS", variant(8, 24)) {
        if round.is_empty() {
            round.extend(Kind::ALL.into_iter().filter(is_wanted));
            assert!(!round.is_empty(), "PONTOON_KINDS names none of {:?}", Kind::ALL);
        }
        let kind = round.swap_remove(run.random.below(round.len()));
        run.step(kind).await;
    }
    run.promote().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_success_holds_while_a_minority_is_paused_or_cut_off() {
    for seed in seeds(3) {
        Box::pin(run(seed)).await;
    }
}
