//! Stores whose removal is not complete.

use pontoon_proto::v1::{StoreState, StoreSummary};

use super::facts::{Facts, counted};
use super::{Problem, Severity};

/// Reports each store that is being removed. It is a risk, because groups may need the store for their quorums or their data.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let goes = |store: &&StoreSummary| matches!(store.state(), StoreState::Leaving | StoreState::Kicked);
    for store in facts.health.stores.iter().filter(goes) {
        let name = facts.name(store.store);
        let what = match store.replicas {
            0 => format!("{name} is being removed, and the registry still counts on it"),
            replicas => format!("{name} is being removed, and still has {}", counted(replicas, "replica")),
        };
        let advice = match store.alive {
            true => format!("keep {name} running until it exits"),
            false => format!("{name} is down; keep its data directory, and stop no other store"),
        };
        let next =
            format!("{advice}; `pontoon store remove {:016x}` shows what the removal waits for", store.store);
        problems.push(Problem::new("removal-pending", Severity::Risk, what, next).at([name]));
    }
}
