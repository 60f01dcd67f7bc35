//! Builds the recovery plan that the operator confirms.
//!
//! The field names of the summaries are a contract with scripts; a field is never renamed or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use pontoon_node::meta::{META_GROUP, Registry, StoreRecord, StoreState};
use pontoon_node::recovery::{Fate, Forced, Left, decide};
use pontoon_raft_core::types::{GroupId, StoreId};
use serde::Serialize;

use crate::error::{UsageError, one_line};
use crate::startup::data_dir::is_gone;
use crate::startup::stopped::Stopped;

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
    /// A surviving store has one of the group's voters, but that store's data directory was not given to the
    /// recovery.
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
    /// The effect of the recovery on the group.
    pub fate: GroupFate,
    /// The surviving store with the group's most up-to-date log.
    pub from: Option<String>,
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
    /// The stores that vote in the new configuration.
    pub voters: Vec<String>,
    /// The Raft term in which the recovery writes the group's new configuration.
    pub epoch: Option<u64>,
    /// The names of the surviving stores that have a voter of this group, but whose data directories were not
    /// given.
    pub missing: Vec<String>,
}

/// The part of a [`Plan`] that the operator sees. The confirmation code is a digest of its JSON.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PlanSummary {
    /// The cluster's id, as 16 hex digits.
    pub cluster: String,
    /// The names of the surviving stores.
    pub survivors: Vec<String>,
    /// The names of the stores that are declared lost.
    pub lost: Vec<String>,
    /// The groups that the recovery plan covers.
    pub groups: Vec<GroupSummary>,
    /// The confirmation code that the operator passes to [`Plan::apply`]; absent if the plan is empty or
    /// cannot be applied.
    pub confirm: Option<String>,
}

/// A recovery plan, with the data needed to apply it.
#[derive(Debug)]
pub struct Plan {
    pub(super) summary: PlanSummary,
    pub(super) directories: BTreeMap<StoreId, PathBuf>,
    pub(super) lost: BTreeSet<StoreId>,
    pub(super) forced: BTreeMap<GroupId, Forced>,
}

impl Plan {
    /// Plans a recovery from the survivors' data directories, and changes nothing. `lost` names the lost stores; if it is empty,
    /// all other stores are lost. `group` restricts the plan to one group.
    ///
    /// # Errors
    /// A directory cannot be read, the directories are not those of one cluster, or a name is unknown.
    pub fn new(dirs: &[PathBuf], lost: &[String], group: Option<&str>) -> anyhow::Result<Self> {
        plan(dirs, lost, group)
    }

    /// The description for the operator.
    #[must_use]
    pub fn summary(&self) -> &PlanSummary {
        &self.summary
    }

    /// Whether the plan forces a new configuration on the meta group (the Raft group that replicates the
    /// registry), and so removes the lost stores from the registry.
    #[must_use]
    pub fn changes_registry(&self) -> bool {
        self.forced.contains_key(&META_GROUP)
    }
}

fn hex(id: u64) -> String {
    format!("{id:016x}")
}

pub(super) fn usage_error(why: impl Into<String>) -> anyhow::Error {
    UsageError::new(why.into()).into()
}

/// Reads the directories, which must all belong to one cluster. Returns its id and the stores.
fn read(dirs: &[PathBuf]) -> anyhow::Result<(u64, BTreeMap<StoreId, Stopped>)> {
    let mut survivors = BTreeMap::new();
    let mut cluster = None;
    for dir in dirs {
        let mut stopped = Stopped::read(dir)?;
        if let Some(refused) = stopped.records.refused.take() {
            return Err(usage_error(one_line(&refused.into())));
        }
        let path = dir.display();
        let header = stopped.records.header.clone();
        let header = header.ok_or_else(|| usage_error(format!("{path} holds no store yet; leave it out")))?;
        if is_gone(dir) {
            return Err(usage_error(format!(
                "{path} belongs to {}, which has left its cluster or was removed, so it is not a survivor; leave it out",
                header.name
            )));
        }
        if *cluster.get_or_insert(header.cluster) != header.cluster {
            return Err(usage_error(format!(
                "{path} belongs to the cluster {:016x}, and the other directories do not; give the directories of one cluster",
                header.cluster
            )));
        }
        if survivors.insert(header.store, stopped).is_some() {
            return Err(usage_error(format!(
                "{path} belongs to {}, whose directory was given already; leave one of them out",
                header.name
            )));
        }
    }
    Ok((cluster.unwrap_or_default(), survivors))
}

/// The state of each surviving replica of a group.
fn surviving_replicas(survivors: &BTreeMap<StoreId, Stopped>, group: GroupId) -> Vec<Left> {
    let records = survivors.values().filter_map(|stopped| stopped.records.groups.get(&group));
    records.filter_map(Left::of).collect()
}

/// The registry according to the most up-to-date log of the meta group.
fn newest_registry(survivors: &BTreeMap<StoreId, Stopped>) -> anyhow::Result<Registry> {
    let log = |stopped: &&Stopped| {
        let left = stopped.records.groups.get(&META_GROUP).and_then(Left::of);
        left.map(|left| (left.last_term, left.last_index))
    };
    let best = survivors.values().filter(|s| log(s).is_some()).max_by_key(log);
    let best = best.ok_or_else(|| {
        usage_error(
            "none of these directories has the registry (group meta), which lists the groups; add the directory of a store that has it",
        )
    })?;
    if let Some(loss) = best.loss(META_GROUP, best.registry_applied) {
        return Err(usage_error(format!(
            "{}: the registry lacks {loss}, so the groups are unknown; leave this directory out, or export it with \
             `pontoon salvage`",
            best.dir.display()
        )));
    }
    let registry = best.registry_with_uncommitted.clone();
    if !registry.is_founded() {
        return Err(usage_error(format!(
            "{}: the registry is empty, because this store had not finished joining",
            best.dir.display()
        )));
    }
    Ok(registry)
}

/// Returns the stores to declare lost: those in `named` or, if `named` is empty, all stores whose data
/// directory was not given.
fn lost_stores<'a>(
    registry: &'a Registry,
    given: &BTreeMap<StoreId, Stopped>,
    named: &[String],
) -> anyhow::Result<Vec<&'a StoreRecord>> {
    let is_given = |store: &StoreRecord| given.contains_key(&store.id());
    let lost: Vec<_> = if named.is_empty() {
        registry.stores.values().filter(|s| !is_given(s)).collect()
    } else {
        let by_name = |name: &String| {
            let found = registry.stores.values().find(|s| s.name == *name || hex(s.store) == *name);
            let found = found.ok_or_else(|| {
                let names: Vec<_> = registry.stores.values().map(|s| s.name.as_str()).collect();
                usage_error(format!(
                    "--lost {name}: there is no such store; the stores are {}",
                    names.join(", ")
                ))
            })?;
            if is_given(found) {
                return Err(usage_error(format!(
                    "--lost {name}: its directory is given as one that survives"
                )));
            }
            Ok(found)
        };
        named.iter().map(by_name).collect::<anyhow::Result<_>>()?
    };
    let mut lost = lost;
    lost.sort_by(|a, b| a.name.cmp(&b.name));
    let is_full_member = |s: &&StoreRecord| is_given(s) && s.state() == StoreState::Member && !s.learner;
    let has_unlisted_survivor =
        || registry.stores.values().any(|s| !is_given(s) && lost.iter().all(|l| l.store != s.store));
    if !registry.stores.values().any(|s| is_full_member(&s)) && !has_unlisted_survivor() {
        return Err(usage_error(
            "none of these stores is a full member; a cluster cannot be recovered from stores that were joining or leaving",
        ));
    }
    Ok(lost)
}

fn plan(dirs: &[PathBuf], lost: &[String], group: Option<&str>) -> anyhow::Result<Plan> {
    let (cluster, survivors) = read(dirs)?;
    let registry = newest_registry(&survivors)?;
    let lost_records = lost_stores(&registry, &survivors, lost)?;
    let lost: BTreeSet<_> = lost_records.iter().map(|s| s.id()).collect();
    let name_of = |store: StoreId| {
        registry.stores.get(&store.0).map_or_else(|| store.to_string(), |record| record.name.clone())
    };
    let wanted = match group {
        None => None,
        Some("meta") => Some(META_GROUP),
        Some(name) => Some(registry.group_named(name).map(|g| g.id()).ok_or_else(|| {
            usage_error(format!(
                "--group {name}: there is no such group; `pontoon inspect` lists the groups of a directory"
            ))
        })?),
    };
    let mut forced = BTreeMap::new();
    let mut groups = Vec::new();
    let mut is_applicable = true;
    for group in registry.all_groups().filter(|g| wanted.is_none_or(|wanted| wanted == g.id())) {
        let hosts = group.replicas.iter().map(|r| StoreId(r.store)).collect();
        let fate = decide(&surviving_replicas(&survivors, group.id()), &hosts, &lost);
        let mut summary = GroupSummary {
            group: group.name.clone(),
            group_id: group.group,
            fate: GroupFate::Intact,
            from: None,
            last_index: None,
            last_term: None,
            uncertain: None,
            may_lose: false,
            voters: Vec::new(),
            epoch: None,
            missing: Vec::new(),
        };
        match fate {
            Fate::Intact => {}
            Fate::Gone => (summary.fate, summary.may_lose) = (GroupFate::Gone, true),
            Fate::Missing(stores) => {
                summary.fate = GroupFate::Missing;
                summary.missing = stores.into_iter().map(name_of).collect();
                is_applicable = false;
            }
            Fate::Forced(config) => {
                summary.fate = GroupFate::Forced;
                summary.from = Some(hex(config.best.replica.store.0));
                summary.last_index = Some(config.best.last_index.0);
                summary.last_term = Some(config.best.last_term.0);
                summary.uncertain = Some(config.best.last_index.0.saturating_sub(config.best.commit.0));
                summary.may_lose = config.may_have_lost;
                summary.voters = config.voters.iter().map(|v| hex(v.store.0)).collect();
                summary.epoch = Some(config.epoch.0);
                forced.insert(group.id(), *config);
            }
        }
        groups.push(summary);
    }
    let mut summary = PlanSummary {
        cluster: hex(cluster),
        survivors: survivors.values().map(Stopped::name).collect(),
        lost: lost_records.iter().map(|s| s.name.clone()).collect(),
        groups,
        confirm: None,
    };
    if is_applicable && !forced.is_empty() {
        summary.confirm = Some(confirmation_code(&summary)?);
    }
    summary.survivors.sort();
    let directories = survivors.iter().map(|(store, stopped)| (*store, stopped.dir.clone())).collect();
    Ok(Plan { summary, directories, lost, forced })
}

/// The confirmation code: a digest of the plan. It proves that the operator saw this plan and that the stores have not changed
/// since.
fn confirmation_code(summary: &PlanSummary) -> anyhow::Result<String> {
    let digest = ring::digest::digest(&ring::digest::SHA256, &serde_json::to_vec(summary)?);
    let digits = hex::encode(&digest.as_ref()[..4]);
    Ok(format!("give-up-{}-{digits}", summary.lost.len()))
}
