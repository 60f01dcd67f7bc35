//! Keyspaces that lack replicas or depend on one zone.

use pontoon_proto::v1::{GroupSample, StoreState};

use super::facts::{Facts, counted};
use super::kind::ProblemKind;
use super::quorum::some_of;
use super::{Problem, Severity};

fn described(sample: &GroupSample, singular: &str, plural: &str) -> String {
    let verb = if sample.count == 1 { singular } else { plural };
    format!("{} {verb}: {}", counted(sample.count, "keyspace"), some_of(&sample.names, sample.count))
}

/// Adds the problems of keyspaces that lack replicas or depend on one zone. Must run after the check for
/// stores that are down, because it adds evidence to their `store-down` problem.
pub(super) fn diagnose(facts: &Facts<'_>, problems: &mut Vec<Problem>) {
    let Some(replication) = &facts.health.replication else { return };
    let present = |sample: &Option<GroupSample>| sample.clone().filter(|sample| sample.count > 0);
    let short = present(&replication.under_replicated);
    let short =
        short.map(|sample| (described(&sample, "is under-replicated", "are under-replicated"), sample));
    if facts.members().any(|store| !store.alive) {
        // The under-replication is caused by a store that is down. Add it to that `store-down` problem as
        // evidence, instead of reporting it separately.
        let cause = problems.iter_mut().find(|problem| ProblemKind::StoreDown.matches(problem));
        if let (Some(cause), Some((what, _))) = (cause, short) {
            cause.evidence.push(what);
        }
        return;
    }
    if let Some((what, sample)) = short {
        let members = facts.members().filter(|store| store.state() == StoreState::Member).count();
        let next = "wait if `pontoon moves` shows replicas being added; otherwise add a store that has free space, or lower the \
                    count with `pontoon keyspace set NAME --replicas N`";
        let evidence = format!("the cluster has {}", counted(members as u64, "store"));
        problems.push(
            Problem::new("under-replicated", Severity::Risk, what, next).because([evidence]).of(sample.names),
        );
    }
    let dependent = present(&replication.zone_dependent).unwrap_or_default();
    let keyspaces = described(&dependent, "would stop if one zone failed", "would stop if one zone failed");
    let next = "run stores in three zones or more, with fewer than half of them in any one, and keep three replicas of each \
                keyspace";
    let problem = match &replication.registry_zone {
        Some(zone) => {
            let what = format!("the registry would lose its quorum if the zone {zone:?} failed");
            let mut zones: Vec<_> = facts.members().map(|store| &store.zone).collect();
            zones.sort_unstable();
            zones.dedup();
            // With only two zones, no placement can survive the loss of either one. That is the operator's
            // choice and not a fault, so report only a note.
            let severity = if zones.len() > 2 { Severity::Risk } else { Severity::Note };
            Problem::new("zone-dependent", severity, what, next)
                .because((dependent.count > 0).then_some(keyspaces))
        }
        None if dependent.count > 0 => Problem::new("zone-dependent", Severity::Note, keyspaces, next),
        None => return,
    };
    problems.push(problem.of(dependent.names));
}
