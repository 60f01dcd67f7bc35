//! Builds the recovery plan that the operator confirms.
//!
//! The field names of the summaries are a contract with scripts; a field is never renamed or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use pontoon_node::meta::{META_GROUP, Registry, StoreRecord, StoreState};
use pontoon_node::recovery::{Fate, Forced, Left, decide};
use pontoon_raft_core::types::{GroupId, StoreId};
use serde::Serialize;

use super::stopped::Stopped;
use crate::data_dir::is_gone;
use crate::error::{UsageError, one_line};

/// The effect of a recovery on one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupFate {
    /// A majority of its voters survives, so it needs no change.
    Intact,
    /// It gets a new configuration with only the surviving voters.
    Forced,
    /// No replica survives.
    Gone,
    /// A surviving store has one of its voters, but that store's directory was not given.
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
    /// The store with the most up-to-date log.
    pub from: Option<String>,
    /// The index of the last entry in that store's log.
    pub last_index: Option<u64>,
    /// The term of the last entry in that store's log.
    pub last_term: Option<u64>,
    /// The number of entries above that store's commit index. Recovery commits them.
    pub uncertain: Option<u64>,
    /// Whether writes after the last entry may have been acknowledged. Recovery loses such writes.
    pub may_lose: bool,
    /// The stores that vote in the new configuration.
    pub voters: Vec<String>,
    /// The epoch of the new configuration.
    pub epoch: Option<u64>,
    /// The names of the stores whose directories are also required.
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
    /// The groups that the plan covers.
    pub groups: Vec<GroupSummary>,
    /// The code for [`Plan::apply`]; absent if the plan is empty or cannot be applied.
    pub confirm: Option<String>,
}

/// A recovery plan, with the data needed to apply it.
#[derive(Debug)]
pub struct Plan {
    pub(super) document: PlanSummary,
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
        &self.document
    }

    /// Whether the plan forces the meta group, and so removes the lost stores from the registry.
    #[must_use]
    pub fn changes_registry(&self) -> bool {
        self.forced.contains_key(&META_GROUP)
    }
}

fn hex(id: u64) -> String {
    format!("{id:016x}")
}

pub(super) fn refuse(why: impl Into<String>) -> anyhow::Error {
    UsageError::new(why.into()).into()
}

/// Reads the directories; all must be of one cluster.
fn read(dirs: &[PathBuf]) -> anyhow::Result<(u64, BTreeMap<StoreId, Stopped>)> {
    let mut survivors = BTreeMap::new();
    let mut cluster = None;
    for dir in dirs {
        let mut stopped = Stopped::read(dir)?;
        if let Some(refused) = stopped.records.refused.take() {
            return Err(refuse(one_line(&refused.into())));
        }
        let place = dir.display();
        let header = stopped.records.header.clone();
        let header = header.ok_or_else(|| refuse(format!("{place} holds no store yet; leave it out")))?;
        if is_gone(dir) {
            return Err(refuse(format!(
                "{place} is of {}, which has left its cluster or was removed; a store that is gone does not survive; leave \
                 it out",
                header.name
            )));
        }
        if *cluster.get_or_insert(header.cluster) != header.cluster {
            return Err(refuse(format!(
                "{place} is of the cluster {:016x}, the others are not; give the directories of one cluster",
                header.cluster
            )));
        }
        if survivors.insert(header.store, stopped).is_some() {
            return Err(refuse(format!(
                "{place} is of {}, which was given already; leave one out",
                header.name
            )));
        }
    }
    Ok((cluster.unwrap_or_default(), survivors))
}

fn left(survivors: &BTreeMap<StoreId, Stopped>, group: GroupId) -> Vec<Left> {
    let records = survivors.values().filter_map(|stopped| stopped.records.groups.get(&group));
    records.filter_map(Left::of).collect()
}

/// The registry according to the most up-to-date log of the meta group.
fn best_registry(survivors: &BTreeMap<StoreId, Stopped>) -> anyhow::Result<Registry> {
    let log = |stopped: &&Stopped| {
        let left = stopped.records.groups.get(&META_GROUP).and_then(Left::of);
        left.map(|left| (left.last_term, left.last_index))
    };
    let best = survivors.values().filter(|s| log(s).is_some()).max_by_key(log);
    let best = best.ok_or_else(|| {
        refuse(
            "none of these directories has the registry (group meta), so nobody knows which groups there are",
        )
    })?;
    let registry = best.registry_to_come()?;
    if !registry.is_founded() {
        return Err(refuse(format!("{}: its registry is empty: it had not joined yet", best.dir.display())));
    }
    Ok(registry)
}

/// The stores to declare lost.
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
                refuse(format!("--lost {name}: there is no such store; the stores are {}", names.join(", ")))
            })?;
            if is_given(found) {
                return Err(refuse(format!("--lost {name}: its directory is given as one that survives")));
            }
            Ok(found)
        };
        named.iter().map(by_name).collect::<anyhow::Result<_>>()?
    };
    let mut lost = lost;
    lost.sort_by(|a, b| a.name.cmp(&b.name));
    let stays = |s: &&StoreRecord| is_given(s) && s.state() == StoreState::Member && !s.learner;
    let others = || registry.stores.values().any(|s| !is_given(s) && lost.iter().all(|l| l.store != s.store));
    if !registry.stores.values().any(|s| stays(&s)) && !others() {
        return Err(refuse(
            "none of these stores is a member that stays: a cluster cannot be recovered from stores that were on their way \
             in or out",
        ));
    }
    Ok(lost)
}

fn plan(dirs: &[PathBuf], lost: &[String], group: Option<&str>) -> anyhow::Result<Plan> {
    let (cluster, survivors) = read(dirs)?;
    let registry = best_registry(&survivors)?;
    let lost_records = lost_stores(&registry, &survivors, lost)?;
    let lost: BTreeSet<_> = lost_records.iter().map(|s| s.id()).collect();
    let name_of = |store: StoreId| {
        registry.stores.get(&store.0).map_or_else(|| store.to_string(), |record| record.name.clone())
    };
    let wanted = match group {
        None => None,
        Some("meta") => Some(META_GROUP),
        Some(name) => Some(registry.group_named(name).map(|g| g.id()).ok_or_else(|| {
            refuse(format!(
                "--group {name}: there is no such group; `pontoon inspect` shows those of a directory"
            ))
        })?),
    };
    let mut forced = BTreeMap::new();
    let mut groups = Vec::new();
    let mut possible = true;
    for group in registry.all_groups().filter(|g| wanted.is_none_or(|wanted| wanted == g.id())) {
        let hosts = group.replicas.iter().map(|r| StoreId(r.store)).collect();
        let fate = decide(&left(&survivors, group.id()), &hosts, &lost);
        let mut document = GroupSummary {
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
            Fate::Gone => (document.fate, document.may_lose) = (GroupFate::Gone, true),
            Fate::Missing(stores) => {
                document.fate = GroupFate::Missing;
                document.missing = stores.into_iter().map(name_of).collect();
                possible = false;
            }
            Fate::Forced(one) => {
                document.fate = GroupFate::Forced;
                document.from = Some(hex(one.best.replica.store.0));
                document.last_index = Some(one.best.last_index.0);
                document.last_term = Some(one.best.last_term.0);
                document.uncertain = Some(one.best.last_index.0.saturating_sub(one.best.commit.0));
                document.may_lose = one.may_have_lost;
                document.voters = one.voters.iter().map(|v| hex(v.store.0)).collect();
                document.epoch = Some(one.epoch.0);
                forced.insert(group.id(), *one);
            }
        }
        groups.push(document);
    }
    let mut document = PlanSummary {
        cluster: hex(cluster),
        survivors: survivors.values().map(Stopped::name).collect(),
        lost: lost_records.iter().map(|s| s.name.clone()).collect(),
        groups,
        confirm: None,
    };
    if possible && !forced.is_empty() {
        document.confirm = Some(words(&document)?);
    }
    document.survivors.sort();
    let directories = survivors.iter().map(|(store, stopped)| (*store, stopped.dir.clone())).collect();
    Ok(Plan { document, directories, lost, forced })
}

/// The confirmation code: a digest of the plan. It proves that the operator saw this plan and that the stores have not changed
/// since.
fn words(document: &PlanSummary) -> anyhow::Result<String> {
    let digest = ring::digest::digest(&ring::digest::SHA256, &serde_json::to_vec(document)?);
    let digits: String = digest.as_ref().iter().take(4).map(|b| format!("{b:02x}")).collect();
    Ok(format!("give-up-{}-{digits}", document.lost.len()))
}
