//! Describes a recovery plan for the operator who confirms it.
//!
//! The field names of the summaries are a contract with scripts; a field is never renamed or removed.

use std::collections::BTreeSet;

use pontoon_node::internal::recovery::{Fate, no_such_store};
use pontoon_proto::v1::{PlanRecoveryResponse, PlannedGroup, RecoveryFate};
use pontoon_raft_core::types::StoreId;
use pontoon_registry::{GroupRecord, Registry, StoreRecord, StoreState};
use serde::Serialize;

use crate::replicas::force::raise_by;
use pontoon_common::is_id;

/// The effect of a recovery on one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupFate {
    /// A majority of the group's voters survives, so the group needs no change.
    Intact,
    /// The group has lost its quorum, and gets a new configuration with only the surviving voters.
    Forced,
    /// No replica of the group survives.
    Gone,
    /// A surviving store has one of the group's replicas, but its data directory was not given, or it does not respond.
    Missing,
}

/// One group in a [`PlanSummary`]. Store ids are 16 hex digits.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct GroupSummary {
    /// The group's name.
    pub group: String,
    /// The group's id.
    pub group_id: u64,
    /// `kv` for a keyspace, `log` or `meta`.
    pub kind: String,
    /// Whether the group is deleted, and can still be undeleted.
    pub deleted: bool,
    /// The effect of the recovery on the group.
    pub fate: GroupFate,
    /// The surviving store with the group's most up-to-date log.
    pub from: Option<String>,
    /// The name of that store.
    pub from_name: Option<String>,
    /// The index of the last entry in the most up-to-date surviving log.
    pub last_index: Option<u64>,
    /// The term of the last entry in the most up-to-date surviving log.
    pub last_term: Option<u64>,
    /// The number of entries in the most up-to-date surviving log that are above its commit index. Recovery
    /// commits them.
    pub uncertain: Option<u64>,
    /// Whether the group may have acknowledged writes that are in no surviving log. Recovery loses such
    /// writes.
    pub may_lose: bool,
    /// The number of revisions that a keyspace skips. Unless it is 0, all earlier revisions are compacted.
    pub raise_by: u64,
    /// The stores that vote in the new configuration.
    pub voters: Vec<String>,
    /// The Raft term in which the recovery writes the group's new configuration.
    pub epoch: Option<u64>,
    /// The names of the surviving stores that have a replica of this group, but whose data directories were not
    /// given, or that do not respond.
    pub missing: Vec<String>,
}

/// The part of a recovery plan that the operator sees.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PlanSummary {
    /// The cluster's id, as 16 hex digits.
    pub cluster: String,
    /// The names of the surviving stores.
    pub survivors: Vec<String>,
    /// The names of the stores that are declared lost.
    pub lost: Vec<String>,
    /// In a running cluster: the names of the stores that do not respond, and are not declared lost.
    pub unresponsive: Vec<String>,
    /// The groups that the recovery plan covers. The plan for a running cluster omits the intact ones.
    pub groups: Vec<GroupSummary>,
    /// The confirmation code with which the operator applies the plan; absent if the plan is empty or
    /// cannot be applied.
    pub confirm: Option<String>,
    /// Whether a running cluster is already applying the plan.
    pub in_progress: bool,
}

impl From<PlannedGroup> for GroupSummary {
    fn from(planned: PlannedGroup) -> Self {
        let fate = match planned.fate() {
            RecoveryFate::Intact => GroupFate::Intact,
            RecoveryFate::Forced => GroupFate::Forced,
            RecoveryFate::Gone => GroupFate::Gone,
            RecoveryFate::Missing | RecoveryFate::Unspecified => GroupFate::Missing,
        };
        let is_forced = fate == GroupFate::Forced;
        Self {
            group: planned.group,
            group_id: planned.group_id,
            kind: planned.kind,
            deleted: planned.deleted,
            fate,
            from: is_forced.then(|| hex(planned.from)),
            from_name: is_forced.then_some(planned.from_name),
            last_index: is_forced.then_some(planned.last_index),
            last_term: is_forced.then_some(planned.last_term),
            uncertain: is_forced.then_some(planned.uncertain),
            may_lose: planned.may_lose,
            raise_by: planned.raise_by,
            voters: planned.voters.into_iter().map(hex).collect(),
            epoch: is_forced.then_some(planned.epoch),
            missing: planned.missing,
        }
    }
}

impl From<PlanRecoveryResponse> for PlanSummary {
    fn from(plan: PlanRecoveryResponse) -> Self {
        Self {
            cluster: hex(plan.cluster),
            survivors: plan.survivors,
            lost: plan.lost,
            unresponsive: plan.unresponsive,
            groups: plan.groups.into_iter().map(GroupSummary::from).collect(),
            confirm: Some(plan.confirm).filter(|code| !code.is_empty()),
            in_progress: plan.in_progress,
        }
    }
}

fn hex(id: u64) -> String {
    format!("{id:016x}")
}

fn name_of(registry: &Registry, store: StoreId) -> String {
    let name = registry.stores.get(&store.0).map(|record| &record.name);
    let name = name.or_else(|| registry.removed.get(&store.0).map(|record| &record.name));
    name.filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| hex(store.0))
}

/// Returns the names of stores, sorted.
pub(super) fn names<'a>(registry: &Registry, stores: impl IntoIterator<Item = &'a StoreId>) -> Vec<String> {
    let mut names: Vec<_> = stores.into_iter().map(|store| name_of(registry, *store)).collect();
    names.sort();
    names
}

/// Resolves the names or ids of lost stores. A kicked store may share its name with its replacement, and is preferred.
pub(super) fn named_stores(registry: &Registry, named: &[String]) -> Result<BTreeSet<StoreId>, String> {
    let mut stores = BTreeSet::new();
    for name in named {
        let is_meant = |it: &&StoreRecord| !name.is_empty() && (it.name == *name || is_id(name, it.store));
        let meant: Vec<_> = registry.stores.values().filter(is_meant).collect();
        let is_kicked = |store: &StoreRecord| store.state() == StoreState::Kicked;
        let has_kicked = meant.iter().any(|store| is_kicked(store));
        stores.extend(meant.iter().filter(|store| is_kicked(store) || !has_kicked).map(|store| store.id()));
        // A command that is repeated after the recovery may name stores that have their tombstones by now.
        if meant.is_empty() && !registry.removed.iter().any(|(id, it)| it.name == *name || is_id(name, *id)) {
            return Err(no_such_store(registry, name));
        }
    }
    Ok(stores)
}

pub(super) fn planned_group(registry: &Registry, record: &GroupRecord, fate: &Fate) -> PlannedGroup {
    let named = |fate: RecoveryFate| PlannedGroup {
        group: record.name.clone(),
        group_id: record.group,
        kind: record.kind().to_string(),
        deleted: record.retired.is_some(),
        fate: fate.into(),
        ..PlannedGroup::default()
    };
    match fate {
        Fate::Intact => named(RecoveryFate::Intact),
        Fate::Gone => PlannedGroup { may_lose: true, ..named(RecoveryFate::Gone) },
        Fate::Missing(stores) => {
            PlannedGroup { missing: names(registry, stores), ..named(RecoveryFate::Missing) }
        }
        Fate::Forced(forced) => PlannedGroup {
            from: forced.best.replica.store.0,
            from_name: name_of(registry, forced.best.replica.store),
            last_index: forced.best.last_index.0,
            last_term: forced.best.last_term.0,
            uncertain: forced.best.last_index.0.saturating_sub(forced.best.commit.0),
            may_lose: forced.may_have_lost,
            voters: forced.voters.iter().map(|voter| voter.store.0).collect(),
            epoch: forced.epoch.0,
            raise_by: raise_by(registry, record.id(), forced.may_have_lost),
            ..named(RecoveryFate::Forced)
        },
    }
}

/// Returns the confirmation code of a plan: the number of lost stores, and a digest of what the operator agrees to.
pub(super) fn confirmation_code(lost: usize, agreed: &impl Serialize) -> String {
    let json = serde_json::to_vec(agreed).expect("a plan has only strings, numbers and lists");
    let digest = ring::digest::digest(&ring::digest::SHA256, &json);
    format!("give-up-{lost}-{}", hex::encode(&digest.as_ref()[..4]))
}
