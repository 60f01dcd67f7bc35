//! The registry's groups, with indexes that spare frequent queries a full scan: replica counts per store, groups with the same
//! placement, and soft-deleted groups by expiry.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Index};
use std::sync::Arc;

use super::access::AccessChanges;
use super::control::Control;
use super::former_names::{self, FormerNames};
use super::group_record::{GroupRecord, ReplicaState};
use super::name_floors::NameFloors;
use super::pages::Pages;
use super::restores::Restores;

/// The stores and states of a group's replicas, and its placement goals. The planner's steps for a group depend only on this and
/// on the stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Placement {
    is_retired: bool,
    /// The target number of voters; 0 if the count follows the size of the cluster.
    wished: u32,
    leader_zone: Option<String>,
    replicas: Vec<(u64, ReplicaState)>,
}

impl Placement {
    fn of(record: &GroupRecord) -> Self {
        Self {
            is_retired: record.retired.is_some(),
            wished: if record.is_cluster_wide() { 0 } else { record.wished },
            leader_zone: record.leader_zone().map(str::to_owned),
            replicas: record.replicas.iter().map(|r| (r.store, r.state())).collect(),
        }
    }
}

/// The groups by id. Clones share their records.
#[derive(Clone, Debug, Default)]
pub struct Groups {
    records: Pages<u64, Arc<GroupRecord>>,
    /// The ids of the groups, by their placement (the stores and states of their replicas). Distinct
    /// placements are few, because new groups rotate among the least loaded stores.
    placements: BTreeMap<Placement, Pages<u64, ()>>,
    /// The number of replicas on each store.
    hosted: BTreeMap<u64, usize>,
    /// The soft-deleted groups, keyed by (time of their permanent deletion, group id).
    ends: Pages<(u64, u64), ()>,
    /// The soft-deleted groups, keyed by (name, group id).
    retired_names: Pages<(String, u64), ()>,
    /// The group of each host name alias.
    aliases: Pages<String, u64>,
    /// The revisions and the progress of access changes.
    pub(super) access: AccessChanges,
    /// The records of restored keyspaces and of standby copies.
    pub(super) restores: Restores,
    /// The positions of released names.
    pub(super) name_floors: NameFloors,
    /// The cluster version and the maintenance permits. `Registry` cannot hold them, because programs may construct it.
    pub(super) control: Control,
    /// The names and aliases that keyspaces no longer have.
    pub(super) former_names: FormerNames,
}

impl PartialEq for Groups {
    fn eq(&self, other: &Self) -> bool {
        self.records == other.records
            && self.restores == other.restores
            && self.name_floors == other.name_floors
            && self.control == other.control
            && self.former_names == other.former_names
            && self.access == other.access
    }
}

impl Eq for Groups {}

/// A change to a group between two versions of the registry.
#[derive(Clone, Copy, Debug)]
pub struct GroupChange<'a> {
    /// The group's id.
    pub group: u64,
    /// The old record; `None` if the group was created.
    pub before: Option<&'a GroupRecord>,
    /// The new record; `None` if the group was removed.
    pub now: Option<&'a GroupRecord>,
}

impl Groups {
    /// Returns the number of groups.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether there are no groups.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the group with this id.
    #[must_use]
    pub fn get(&self, group: &u64) -> Option<&GroupRecord> {
        self.records.get(group).map(|record| &**record)
    }

    /// Whether there is a group of this id.
    #[must_use]
    pub fn contains_key(&self, group: &u64) -> bool {
        self.records.contains_key(group)
    }

    /// The ids, sorted.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &u64> {
        self.records.keys()
    }

    /// All groups by id.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &GroupRecord> {
        self.records.values().map(|record| &**record)
    }

    /// All groups with their ids, by id.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&u64, &GroupRecord)> {
        self.records.iter().map(|(group, record)| (group, &**record))
    }

    /// Returns the differences from `older`, sorted by id. The cost is roughly proportional to the number of changes.
    #[must_use]
    pub fn changes_since<'a>(&'a self, older: &'a Self) -> Vec<GroupChange<'a>> {
        let is_same = |a: &Arc<GroupRecord>, b: &Arc<GroupRecord>| Arc::ptr_eq(a, b) || a == b;
        let changes = self.records.changes_since(&older.records, is_same).into_iter();
        let change =
            |(group, before, now): (&u64, Option<&'a Arc<GroupRecord>>, Option<&'a Arc<GroupRecord>>)| {
                GroupChange { group: *group, before: before.map(|r| &**r), now: now.map(|r| &**r) }
            };
        changes.map(change).collect()
    }

    /// Returns the number of replicas on `store`.
    #[must_use]
    pub fn replicas_on(&self, store: u64) -> usize {
        self.hosted.get(&store).copied().unwrap_or(0)
    }

    /// Returns one representative of each placement class, together with the whole class. Groups in a class have replicas in the
    /// same states on the same stores, and the same target replica count.
    pub fn sorts(&self) -> impl Iterator<Item = (&GroupRecord, Alike<'_>)> {
        self.placements.values().filter_map(|ids| {
            let first = ids.keys().next()?;
            Some((self.get(first)?, Alike { groups: self, ids }))
        })
    }

    /// Returns the soft-deleted groups, earliest expiry first.
    pub fn retired(&self) -> impl Iterator<Item = &GroupRecord> {
        self.ends.keys().filter_map(|(_, group)| self.get(group))
    }

    /// Returns the soft-deleted groups whose names begin at `first`, for as long as `is_wanted` accepts the names.
    pub(super) fn retired_from(&self, first: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<&GroupRecord> {
        let first = (first.to_owned(), 0);
        let names = self.retired_names.range_from(&first).take_while(|((name, _), ())| is_wanted(name));
        names.filter_map(|((_, group), ())| self.get(group)).collect()
    }

    /// Returns whether a soft-deleted group has this name.
    #[must_use]
    pub fn has_retired(&self, name: &str) -> bool {
        !self.retired_from(name, |found| found == name).is_empty()
    }

    /// Returns the group that has this host name alias, even if the group is soft-deleted.
    #[must_use]
    pub fn aliased(&self, host: &str) -> Option<&GroupRecord> {
        self.get(self.aliases.get(host)?)
    }

    /// Returns whether each host name alias belongs to the same group as in `other`.
    #[must_use]
    pub fn has_aliases_of(&self, other: &Self) -> bool {
        self.aliases == other.aliases
    }

    /// Returns the host name aliases that begin with `prefix`, each with its group.
    pub(super) fn aliases_under<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a GroupRecord)> {
        let aliases = self.aliases.range_from(prefix).take_while(move |(alias, _)| alias.starts_with(prefix));
        aliases.filter_map(|(alias, group)| Some((alias.as_str(), self.get(group)?)))
    }

    pub(super) fn insert(&mut self, mut record: GroupRecord) {
        // Vectors decoded from protobuf have spare capacity, so release it before the record is stored.
        record.founders.shrink_to_fit();
        record.replicas.shrink_to_fit();
        record.moves.shrink_to_fit();
        self.put(Arc::new(record));
    }

    fn put(&mut self, record: Arc<GroupRecord>) {
        let group = record.group;
        self.placements.entry(Placement::of(&record)).or_default().insert(group, ());
        for replica in &record.replicas {
            *self.hosted.entry(replica.store).or_default() += 1;
        }
        if let Some(retired) = record.retired {
            self.ends.insert((retired.until_ms, group), ());
            self.retired_names.insert((record.name.clone(), group), ());
        }
        for alias in record.aliases() {
            // An unchanged index keeps its pages, so that comparing it stays cheap.
            if self.aliases.get(alias) != Some(&group) {
                self.aliases.insert(alias.clone(), group);
            }
        }
        if let Some(before) = self.records.insert(group, Arc::clone(&record)) {
            self.forget(&before, Some(&record));
        }
    }

    pub(super) fn remove(&mut self, group: &u64) {
        if let Some(before) = self.records.remove(group) {
            self.forget(&before, None);
            self.restores.removed(*group);
            self.name_floors.remove_group(*group);
        }
    }

    pub(super) fn records_former_names(&self) -> bool {
        self.control.version >= former_names::FIRST_VERSION
    }

    /// Removes the index entries of `before`, except those that also apply to its replacement `now`.
    fn forget(&mut self, before: &GroupRecord, now: Option<&GroupRecord>) {
        if self.records_former_names() {
            self.former_names.record(before, now);
        }
        let placement = Placement::of(before);
        if now.is_none_or(|now| Placement::of(now) != placement)
            && let Some(ids) = self.placements.get_mut(&placement)
        {
            ids.remove(&before.group);
            if ids.is_empty() {
                self.placements.remove(&placement);
            }
        }
        for replica in &before.replicas {
            if let Some(n) = self.hosted.get_mut(&replica.store) {
                *n -= 1;
                if *n == 0 {
                    self.hosted.remove(&replica.store);
                }
            }
        }
        for alias in
            before.aliases().iter().filter(|alias| now.is_none_or(|now| !now.aliases().contains(alias)))
        {
            self.aliases.remove(alias);
        }
        if before.retired.is_some() && now.is_none_or(|now| now.retired.is_none() || now.name != before.name)
        {
            self.retired_names.remove(&(before.name.clone(), before.group));
        }
        let ends = |record: &GroupRecord| record.retired.map(|retired| retired.until_ms);
        if let Some(until_ms) = ends(before).filter(|until_ms| now.and_then(ends) != Some(*until_ms)) {
            self.ends.remove(&(until_ms, before.group));
        }
    }

    /// Returns a guard for modifying a group. Dropping the guard updates the indexes.
    pub(super) fn get_mut(&mut self, group: &u64) -> Option<Changing<'_>> {
        let record = Arc::clone(self.records.get(group)?);
        Some(Changing { groups: self, record })
    }
}

impl Index<&u64> for Groups {
    type Output = GroupRecord;

    fn index(&self, group: &u64) -> &GroupRecord {
        self.get(group).expect("there is a group of this id")
    }
}

/// A set of groups that have the same placement: replicas in the same states on the same stores, and the same
/// target replica count. See [`Groups::sorts`].
#[derive(Clone, Copy, Debug)]
pub struct Alike<'a> {
    groups: &'a Groups,
    ids: &'a Pages<u64, ()>,
}

impl<'a> Alike<'a> {
    /// Returns the number of groups that share this replica placement.
    #[must_use]
    pub fn count(self) -> usize {
        self.ids.len()
    }

    /// Iterates over the groups that share this replica placement, in id order.
    pub fn each(self) -> impl Iterator<Item = &'a GroupRecord> {
        self.ids.keys().filter_map(move |group| self.groups.get(group))
    }
}

/// A guard for modifying a group's record. Dropping it updates the indexes; see [`Groups::get_mut`].
pub(super) struct Changing<'a> {
    groups: &'a mut Groups,
    record: Arc<GroupRecord>,
}

impl Deref for Changing<'_> {
    type Target = GroupRecord;

    fn deref(&self) -> &GroupRecord {
        &self.record
    }
}

impl DerefMut for Changing<'_> {
    fn deref_mut(&mut self) -> &mut GroupRecord {
        Arc::make_mut(&mut self.record)
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.groups.put(Arc::clone(&self.record));
    }
}

#[cfg(test)]
mod tests {
    use pontoon_raft_core::types::GroupId;

    use super::super::group_record::{GroupKind, ReplicaRecord, Retirement};
    use super::*;

    /// Rebuilds the indexes from the records.
    fn rebuilt(groups: &Groups) -> Groups {
        let mut rebuilt = Groups::default();
        for record in groups.values() {
            rebuilt.insert(record.clone());
        }
        rebuilt
    }

    #[test]
    fn the_indexes_follow_every_change() {
        let mut groups = Groups::default();
        let check = |groups: &Groups| {
            let rebuilt = rebuilt(groups);
            assert_eq!((&groups.placements, &groups.hosted), (&rebuilt.placements, &rebuilt.hosted));
            assert_eq!((&groups.ends, &groups.retired_names), (&rebuilt.ends, &rebuilt.retired_names));
        };
        for id in 1..=300 {
            let stores = [1 + id % 3, 4 + id % 2];
            groups.insert(GroupRecord::found(GroupId(id), &format!("g{id}"), GroupKind::Kv, &stores, 2));
            check(&groups);
        }
        assert_eq!((groups.replicas_on(1), groups.replicas_on(4), groups.sorts().count()), (100, 150, 6));
        let before = groups.clone();
        for id in (1..=300).step_by(7) {
            let mut record = groups.get_mut(&id).expect("it is there");
            match id % 4 {
                0 => record.replicas.push(ReplicaRecord::new(9, 2, ReplicaState::Joining)),
                1 => record.retired = Some(Retirement { at_ms: 1, until_ms: 1_000 - id }),
                2 => record.name = "other".to_owned(),
                _ => {}
            }
            drop(record);
            check(&groups);
        }
        let ends: Vec<_> = groups.retired().map(|g| g.group).collect();
        assert!(ends.len() == 11 && ends.is_sorted_by(|a, b| a > b), "{ends:?}");
        let mut again = groups.get_mut(&ends[0]).expect("it is there");
        again.retired = Some(Retirement { at_ms: 1, until_ms: 5_000 });
        drop(again);
        check(&groups);
        assert_eq!(groups.retired().last().map(|g| g.group), Some(ends[0]));
        let changed = groups.changes_since(&before);
        assert!(changed.iter().all(|change| change.group % 7 == 1 && change.group % 4 != 3), "{changed:?}");
        assert_eq!(changed.len(), (1..=300).step_by(7).filter(|id| id % 4 != 3).count());
        for id in 1..=300 {
            groups.remove(&id);
            check(&groups);
        }
        assert_eq!(groups.sorts().count(), 0);
        assert!(before.changes_since(&groups).iter().all(|c| c.before.is_none()));
    }
}
