//! Merges the stores' health reports into the health of each group.

use std::collections::BTreeMap;

use pontoon_proto::v1 as api;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{GroupKind, GroupRecord, Registry};

use crate::status;

/// The most unhealthy groups that `Health` lists.
const GROUPS_MAX: usize = 100;

fn non_voters(group: &GroupRecord) -> impl Iterator<Item = u64> {
    let stores = group.replicas.iter().map(|replica| replica.store);
    stores.filter(|store| group.voters().all(|voter| voter.store != *store))
}

/// Returns whether none of the group's responding voters knows a leader. `leaderless` has the sorted groups for which each
/// responding store knows none.
///
/// The other replicas count only if no voter responds. A removed replica remembers a leader that has stepped down, and so does a
/// learner of an earlier release.
fn is_leaderless(group: &GroupRecord, leaderless: &BTreeMap<u64, Vec<u64>>) -> bool {
    let lacks_leader = |store: u64| Some(leaderless.get(&store)?.binary_search(&group.group).is_ok());
    let of_voters = group.voters().filter_map(|voter| lacks_leader(voter.store)).min();
    of_voters.or_else(|| non_voters(group).filter_map(lacks_leader).min()).unwrap_or(true)
}

/// Merges the stores' reports. The response describes the group `named` even if it is healthy.
pub(super) fn merged(
    registry: &Registry,
    mut reports: Vec<api::StoreHealth>,
    named: Option<GroupId>,
) -> api::HealthResponse {
    let mut replicas: BTreeMap<u64, Vec<api::ReplicaHealth>> = BTreeMap::new();
    let (mut total, mut leaderless) = (0, BTreeMap::new());
    for report in &mut reports {
        total = total.max(report.unwell_total);
        leaderless.insert(report.store, std::mem::take(&mut report.without_leader));
        for replica in std::mem::take(&mut report.unwell) {
            replicas.entry(replica.group_id).or_default().push(replica);
        }
        // The detailed report on the requested group's replica replaces that replica's entry in the unhealthy
        // list.
        if let Some(whole) = report.replica.take() {
            let others = replicas.entry(whole.group_id).or_default();
            others.retain(|replica| replica.store != whole.store);
            others.push(whole);
        }
    }
    let mut unwell = Vec::new();
    let (mut groups, mut without_leader, mut logs) = (0, 0, 0);
    let mut asked_for = None;
    for record in registry.all_groups().filter(|group| group.retired.is_none()) {
        groups += 1;
        logs += u64::from(record.kind() == GroupKind::Log);
        let none = is_leaderless(record, &leaderless);
        without_leader += u64::from(none);
        let reported = replicas.remove(&record.group);
        let is_named = named == Some(record.id());
        if !none && reported.is_none() && !is_named {
            continue;
        }
        let mut replicas = reported.unwrap_or_default();
        replicas.sort_by_key(|replica| replica.store);
        let newest = replicas.iter().filter(|r| r.leader.is_some()).max_by_key(|r| r.term);
        let group = api::GroupHealth {
            group: record.name.clone(),
            group_id: record.group,
            kind: status::group_kind(record.kind()).into(),
            stores: record.replicas.iter().map(|replica| replica.store).collect(),
            non_voters: non_voters(record).collect(),
            leader: newest.and_then(|replica| replica.leader).filter(|_| !none),
            replicas,
        };
        if is_named {
            asked_for = Some(group.clone());
        }
        unwell.push((!none, group));
    }
    unwell.sort_by_key(|(led, group)| (*led, group.group_id));
    let found = unwell.len() as u64;
    api::HealthResponse {
        reports,
        groups,
        // Exclude the meta group, which replicates the registry and is not a keyspace.
        keyspaces: (groups - logs).saturating_sub(1),
        logs,
        groups_without_leader: without_leader,
        unwell: unwell.into_iter().take(GROUPS_MAX).map(|(_, group)| group).collect(),
        unwell_total: total.max(found),
        group: asked_for,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_registry::{META_GROUP, ReplicaState, StoreRecord};

    use super::*;

    /// Returns the unhealthy groups, given each responding store and whether it knows a leader of the meta group. Stores 1 and 2 vote
    /// in that group, and the replica on store 3 is being added.
    fn unwell(reports: &[(u64, bool)]) -> Vec<api::GroupHealth> {
        let mut registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        registry.meta.as_mut().expect("bootstrapped").replicas[2].set_state(ReplicaState::Joining);
        let report = |&(store, knows_leader): &(u64, bool)| api::StoreHealth {
            store,
            without_leader: if knows_leader { Vec::new() } else { vec![META_GROUP.0] },
            ..Default::default()
        };
        merged(&registry, reports.iter().map(report).collect(), None).unwell
    }

    #[test]
    fn a_new_replica_that_remembers_a_leader_does_not_hide_a_lost_quorum() {
        let found = unwell(&[(1, false), (3, true)]);
        let found: Vec<_> = found.iter().map(|it| (it.group.as_str(), it.leader, &*it.non_voters)).collect();
        assert_eq!(found, [("meta", None, &[3][..])]);
    }

    #[test]
    fn a_group_has_a_leader_if_a_voter_or_the_only_responding_replica_knows_one() {
        assert_eq!(unwell(&[(1, false), (2, true), (3, false)]), []);
        assert_eq!(unwell(&[(3, true)]), []);
    }
}
