//! Soft deletion of groups: a retired group keeps its replicas and data and can be restored, but its name is free for reuse.

use super::commands::{MetaReply, meta_command};
use super::records::{GroupRecord, Registry, Retirement};
use super::{DEFAULT_GROUP, check_group_name};

impl Registry {
    /// Returns whether the group with this id is soft-deleted under this name.
    #[must_use]
    pub fn is_retired(&self, name: &str, group: u64) -> bool {
        self.groups.get(&group).is_some_and(|group| group.retired.is_some() && group.name == name)
    }

    /// Returns the soft-deleted groups with their grace periods, earliest expiry first.
    pub fn retired_groups(&self) -> impl Iterator<Item = (&GroupRecord, Retirement)> {
        self.groups.retired().filter_map(|group| Some((group, group.retired?)))
    }

    pub(super) fn retire(&mut self, retire: &meta_command::RetireGroup) -> MetaReply {
        let meta_command::RetireGroup { name, group, retirement } = retire;
        if *group <= DEFAULT_GROUP.0 {
            return MetaReply::missing("the keyspace \"default\" always exists and cannot be deleted");
        }
        let is_named = self.names.get(name) == Some(group);
        if !is_named && !self.is_retired(name, *group) {
            return match self.names.get(name) {
                None => MetaReply::missing(format!("there is no group {name:?} with the id {group:016x}")),
                Some(other) => MetaReply::missing(format!(
                    "the group {name:?} has the id {other:016x}, not {group:016x}: it has the same name, but is not the one that was meant"
                )),
            };
        }
        let Some(mut record) = self.groups.get_mut(group) else {
            return MetaReply::missing(format!("there is no group {name:?}"));
        };
        let at_ms = record.retired.map_or(retirement.at_ms, |before| before.at_ms);
        record.retired = Some(Retirement { at_ms, ..*retirement });
        drop(record);
        if is_named {
            self.name_taken(*group);
            self.names.remove(name);
        }
        MetaReply { group: *group, ..MetaReply::default() }
    }

    pub(super) fn undelete(&mut self, undelete: meta_command::UndeleteGroup) -> MetaReply {
        let meta_command::UndeleteGroup { group, name } = undelete;
        if let Err(error) = check_group_name(&name) {
            return MetaReply::refused(error);
        }
        if let Some(other) = self.names.get(&name).copied().filter(|other| *other != group) {
            let error = format!("{name:?} exists (id {other:016x}); undelete the old one under another name");
            return MetaReply { group: other, ..MetaReply::exists(error) };
        }
        if let Err(refused) = self.check_not_aliased(&name, group) {
            return refused;
        }
        let Some(mut record) = self.groups.get_mut(&group) else {
            return MetaReply::missing(format!("the group {group:016x} is permanently deleted"));
        };
        if record.retired.is_none() && record.name != name {
            return MetaReply::refused(format!(
                "the group {group:016x} is not deleted; its name is {:?}",
                record.name
            ));
        }
        let was_retired = record.retired.take().is_some();
        record.name.clone_from(&name);
        drop(record);
        if self.names.insert(name.clone(), group).is_none() {
            self.next_access_revision();
            self.name_given(&name, group);
        }
        self.drop_conflicting_aliases(group);
        if was_retired {
            self.take_name(group, false);
        }
        MetaReply { group, ..MetaReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::commands::{MetaCommand, meta_command::Change};
    use super::super::records::{GroupKind, StoreRecord};
    use super::*;

    fn change(registry: &mut Registry, change: Change) -> MetaReply {
        registry.apply(&MetaCommand { change: Some(change) }.to_bytes())
    }

    fn create(registry: &mut Registry, name: &str) -> u64 {
        let create = meta_command::CreateGroup {
            name: name.to_owned(),
            kind: GroupKind::Kv as i32,
            replicas: 0,
            wished: 0,
        };
        change(registry, Change::CreateGroup(create)).group
    }

    fn retire(registry: &mut Registry, name: &str, group: u64, at_ms: u64, until_ms: u64) -> MetaReply {
        let retirement = Retirement { at_ms, until_ms };
        let retire = meta_command::RetireGroup { name: name.to_owned(), group, retirement };
        change(registry, Change::RetireGroup(retire))
    }

    fn undelete(registry: &mut Registry, group: u64, name: &str) -> MetaReply {
        change(registry, Change::UndeleteGroup(meta_command::UndeleteGroup { group, name: name.to_owned() }))
    }

    #[test]
    fn a_deleted_group_keeps_its_replicas_and_comes_back_under_a_free_name() {
        let store = |store| StoreRecord { store, ..StoreRecord::default() };
        let mut registry = Registry::bootstrap((1..=3).map(store));
        let a = create(&mut registry, "a");
        let replicas = registry.groups[&a].replicas.clone();
        assert!(!retire(&mut registry, "a", a + 1, 5, 10).is_done(), "the id guards against a namesake");
        assert!(retire(&mut registry, "default", 1, 5, 10).error.contains("always exists"));
        assert!(retire(&mut registry, "a", a, 5, 10).is_done());
        assert!(registry.group_named("a").is_none());
        assert_eq!(registry.groups[&a].replicas, replicas);
        // Soft-deleting the group again changes only the end of its grace period.
        assert!(retire(&mut registry, "a", a, 7, 20).is_done());
        let known: Vec<_> = registry.retired_groups().map(|(g, r)| (g.group, r.at_ms, r.until_ms)).collect();
        assert_eq!(known, [(a, 5, 20)]);

        let next = create(&mut registry, "a");
        assert!(next > a);
        assert!(undelete(&mut registry, a, "a").exists);
        assert!(!undelete(&mut registry, a, "Not a name").is_done());
        for _ in 0..2 {
            assert!(undelete(&mut registry, a, "b").is_done(), "the answer may have been lost");
        }
        assert_eq!(registry.group_named("b").map(|g| (g.group, g.retired)), Some((a, None)));
        assert_eq!(registry.group_named("a").map(|g| g.group), Some(next));
        assert!(!undelete(&mut registry, a, "c").is_done(), "that would be a new name for one that serves");
        assert!(undelete(&mut registry, 77, "c").missing);
    }

    #[test]
    fn a_purge_spares_a_later_group_of_the_same_name() {
        let mut registry = Registry::bootstrap([StoreRecord { store: 1, ..StoreRecord::default() }]);
        let a = create(&mut registry, "a");
        assert!(retire(&mut registry, "a", a, 0, 10).is_done());
        let next = create(&mut registry, "a");
        let delete = meta_command::DeleteGroup { name: "a".to_owned(), group: a };
        assert!(change(&mut registry, Change::DeleteGroup(delete)).is_done());
        assert!(!registry.groups.contains_key(&a));
        assert_eq!(registry.group_named("a").map(|g| g.group), Some(next));
    }
}
