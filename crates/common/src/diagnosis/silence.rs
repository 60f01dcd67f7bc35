//! Tenants whose requests have stopped. A client that cannot reach a store leaves no other trace there.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use pontoon_proto::v1::{GroupSample, HealthResponse, StoreHealth};
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{AUDIT_NAME, Registry};

use super::quorum::some_of;
use super::{Problem, Severity};

/// A keyspace that was in steady use is silent after this time without a served request.
const SILENT_SECONDS: u32 = 30;
const NAMES_MAX: usize = 100;

/// Finds the silent keyspaces, and removes the last uses of all keyspaces from the reports.
pub fn silent_keyspaces(registry: &Registry, reports: &mut [StoreHealth]) -> GroupSample {
    // Only the stores write the audit log.
    let live =
        |id| registry.group(GroupId(id)).filter(|group| group.retired.is_none() && group.name != AUDIT_NAME);
    let mut names: Vec<_> =
        silent_ids(reports).into_iter().filter_map(live).map(|group| group.name.clone()).collect();
    let count = names.len() as u64;
    names.truncate(NAMES_MAX);
    GroupSample { count, names }
}

fn silent_ids(reports: &mut [StoreHealth]) -> BTreeSet<u64> {
    let (mut steady, mut latest) = (BTreeSet::new(), BTreeMap::new());
    // A store of an earlier release does not report its keyspaces, and may serve any of them.
    let is_complete = reports.iter().all(|report| report.self_report.is_some());
    for own in reports.iter_mut().filter_map(|report| report.self_report.as_mut()) {
        steady.extend(take(&mut own.steadily_used));
        for (id, seconds) in take(&mut own.served_seconds_ago) {
            latest.entry(id).and_modify(|known| *known = seconds.min(*known)).or_insert(seconds);
        }
    }
    steady.retain(|id| is_complete && latest.get(id).is_some_and(|seconds| *seconds >= SILENT_SECONDS));
    steady
}

/// Reports silent keyspaces. That is a note, because a tenant may stop its clients on purpose, unless handshakes keep failing.
pub(super) fn diagnose(health: &HealthResponse) -> Option<Problem> {
    let GroupSample { count, names } = health.silent_keyspaces.as_ref().filter(|it| it.count > 0)?;
    let what = format!("the clients of {} have gone silent after steady use", some_of(names, *count));
    let name = if let [only] = &names[..] { only.as_str() } else { "NAME" };
    let next = format!(
        "if they should be running, try their path from their machine: `pontoon explain {name} --credentials DIR`"
    );
    let evidence = format!("no store that answers has served them for {SILENT_SECONDS} seconds or more");
    let handshakes = super::clients::failing_handshakes(health);
    let severity = if handshakes.is_empty() { Severity::Note } else { Severity::Risk };
    Some(
        Problem::new("tenant-silent", severity, what, next).because([evidence]).because(handshakes).of(names),
    )
}

#[cfg(test)]
mod tests {
    use pontoon_proto::v1::SelfReport;

    use super::*;

    #[test]
    fn a_keyspace_is_silent_only_if_it_was_steady_and_no_store_serves_it() {
        let report = |served: &[(u64, u32)], steady: &[u64]| StoreHealth {
            self_report: Some(SelfReport {
                served_seconds_ago: served.iter().copied().collect(),
                steadily_used: steady.to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let (first, second) =
            (report(&[(1, 90), (2, 90), (3, 90)], &[1, 2]), report(&[(1, 40), (2, 3)], &[]));
        assert_eq!(silent_ids(&mut [first.clone(), second]), BTreeSet::from([1]));
        assert_eq!(silent_ids(&mut [first, StoreHealth::default()]), BTreeSet::new());
    }
}
