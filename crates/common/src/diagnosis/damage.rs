//! Problems of damaged data.

use pontoon_proto::v1::{GroupHealth, ReplicaHealth, StoreHealth};

use super::facts::{Facts, counted, listed, size, titled};
use super::{Problem, Severity};

/// Reports a group whose state is damaged on some store.
pub(super) fn of_group(facts: &Facts<'_>, group: &GroupHealth) -> Option<Problem> {
    let damaged: Vec<_> = group.replicas.iter().filter(|replica| !replica.damage.is_empty()).collect();
    if damaged.is_empty() {
        return None;
    }
    let stores = facts.names(damaged.iter().map(|replica| replica.store));
    let evidence = damaged.iter().map(|replica| format!("{}: {}", facts.name(replica.store), replica.damage));
    let is_unfit = |replica: &&ReplicaHealth| !replica.damage.is_empty() || replica.without_state;
    let has_no_good_copy = group.replicas.iter().filter(is_unfit).count() >= group.stores.len();
    if let Some(full) = damaged.iter().find(|replica| replica.repair_lacks_bytes > 0) {
        let (store, lacking) = (facts.name(full.store), size(full.repair_lacks_bytes));
        let what = format!("{} is damaged on {store}, whose disk is too full for the repair", titled(group));
        let next = format!(
            "free {lacking} on the disk of {store}, or enlarge it; the repair then starts within a minute, and needs that \
             space until it ends"
        );
        let severity = if has_no_good_copy { Severity::Down } else { Severity::Risk };
        return Some(
            Problem::new("data-damaged", severity, what, next)
                .because(evidence)
                .at(stores)
                .of([&group.group]),
        );
    }
    let (what, severity, next) = if has_no_good_copy {
        (
            format!("no store has an intact copy of {}: requests for the damaged part fail", titled(group)),
            Severity::Down,
            "replicas repair each other if their damage differs; if this stays, stop a store, and list the lost keys with `pontoon verify DIR`; then overwrite or delete them and compact, \
             or restore a backup or the output of `pontoon salvage`",
        )
    } else {
        (
            format!("{} is damaged on {}, and is being repaired", titled(group), listed(&stores)),
            Severity::Risk,
            "wait: the store repairs it from the other replicas; check that store's disk",
        )
    };
    Some(Problem::new("data-damaged", severity, what, next).because(evidence).at(stores).of([&group.group]))
}

/// Reports a store's damaged files that belong to no single group, or else the damage that it has repaired.
pub(super) fn of_store(facts: &Facts<'_>, report: &StoreHealth) -> Option<Problem> {
    let (name, damage) =
        (&report.name, report.damage.as_ref().filter(|damage| damage.found > 0 || !damage.files.is_empty())?);
    let next = format!("check the disk and the kernel log of {name}; replace the store if the number grows");
    if !damage.files.is_empty() {
        let what = format!("files of {name} are damaged or cannot be written, and are being repaired");
        return Some(
            Problem::new("data-damaged", Severity::Risk, what, next).because(damage.files.clone()).at([name]),
        );
    }
    let mut replicas = facts.health.unwell.iter().flat_map(|group| &group.replicas);
    if replicas.any(|replica| replica.store == report.store && !replica.damage.is_empty()) {
        return None;
    }
    let what = format!(
        "{name} has found and repaired damage in {} since it started",
        counted(damage.found, "place")
    );
    Some(Problem::new("damage-repaired", Severity::Note, what, next).at([name]))
}
