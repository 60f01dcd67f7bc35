//! The registry's record of access changes: their revisions, and those that are not in force yet. `access_changes.rs` has the
//! commands, and `docs/src/contributing/access.md` the design.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::group_record::ReplicaRecord;
use super::pages::Pages;

/// The changes that took access to one group away, while some store may still serve by the earlier rights.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PendingChange {
    /// The group's id.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The access revision of the latest change.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The revision of the latest barrier that the group's log is known to have.
    #[prost(uint64, tag = "3")]
    pub ordered: u64,
    /// The revision of the latest change of operators among the changes; 0 if there is none.
    #[prost(uint64, tag = "4")]
    pub operators: u64,
    /// The names and host name aliases that no longer lead to the group.
    #[prost(string, repeated, tag = "5")]
    pub names: Vec<String>,
    /// The replicas that the group had when it was deleted permanently.
    #[prost(message, repeated, tag = "6")]
    pub replicas: Vec<ReplicaRecord>,
}

/// A removal whose caller was told that it is pending. Repeating it succeeds, although its subject is gone.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Unreported {
    /// The name of the group or of the operator.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The group's id; 0 for an operator.
    #[prost(uint64, tag = "2")]
    pub group: u64,
}

/// The revisions and the progress of access changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessChanges {
    pub(super) revision: u64,
    /// The revision of the last change that affects every group.
    pub(super) of_all: u64,
    /// The revision of each group's last change, or of its creation.
    pub(super) of_group: Pages<u64, u64>,
    /// The latest revision that each store enforces.
    pub(super) confirmed: BTreeMap<u64, u64>,
    pending: Pages<u64, Arc<PendingChange>>,
    /// An index of [`PendingChange::names`].
    names: Pages<(String, u64), ()>,
    /// Oldest first.
    pub(super) unreported: Vec<Unreported>,
}

/// The protobuf form of [`AccessChanges`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredAccessChanges {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    of_all: u64,
    #[prost(btree_map = "uint64, uint64", tag = "3")]
    of_group: BTreeMap<u64, u64>,
    #[prost(btree_map = "fixed64, uint64", tag = "4")]
    confirmed: BTreeMap<u64, u64>,
    #[prost(message, repeated, tag = "5")]
    pending: Vec<PendingChange>,
    #[prost(message, repeated, tag = "6")]
    unreported: Vec<Unreported>,
}

impl AccessChanges {
    /// Returns whether changes get revisions. They do from the first confirmation on, which a server's store sends once the cluster
    /// version is 0.5.
    #[must_use]
    pub fn are_tracked(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Returns the access revision, which rises with every change that gives or takes access.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the lowest revision by which a call to `group` may have been authorized.
    #[must_use]
    pub fn required_by(&self, group: u64) -> u64 {
        self.of_group.get(&group).map_or(self.of_all, |own| self.of_all.max(*own))
    }

    /// Returns the latest revision that `store` has confirmed.
    #[must_use]
    pub fn confirmed_by(&self, store: u64) -> Option<u64> {
        self.confirmed.get(&store).copied()
    }

    /// Returns the pending changes, by group id.
    pub fn pending(&self) -> impl Iterator<Item = &PendingChange> {
        self.pending.values().map(|change| &**change)
    }

    /// Returns the pending change of a group.
    #[must_use]
    pub fn pending_of(&self, group: u64) -> Option<&PendingChange> {
        self.pending.get(&group).map(|change| &**change)
    }

    /// Returns the groups to which a name or an alias may still lead at some store.
    #[must_use]
    pub fn pending_under(&self, name: &str) -> Vec<u64> {
        self.pending_from(name, |found| found == name)
    }

    pub(super) fn pending_from(&self, prefix: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<u64> {
        let first = (prefix.to_owned(), 0);
        let names = self.names.range_from(&first).take_while(|((name, _), ())| name.starts_with(prefix));
        names.filter(|((name, _), ())| is_wanted(name)).map(|((_, group), ())| *group).collect()
    }

    /// Returns whether no caller has learnt yet that this removal is in force.
    #[must_use]
    pub fn is_unreported(&self, removal: &Unreported) -> bool {
        self.unreported.contains(removal)
    }

    /// Returns the id of the deleted group of this name, if the deletion is pending or unreported.
    #[must_use]
    pub fn unfinished_deletion(&self, name: &str) -> Option<u64> {
        let unreported = || self.unreported.iter().rfind(|it| it.name == name && it.group != 0);
        self.pending_under(name).pop().or_else(|| unreported().map(|it| it.group))
    }

    pub(super) fn put_pending(&mut self, change: PendingChange) {
        for name in &change.names {
            self.names.insert((name.clone(), change.group), ());
        }
        self.pending.insert(change.group, Arc::new(change));
    }

    pub(super) fn remove_pending(&mut self, group: u64) {
        for name in self.pending.remove(&group).iter().flat_map(|change| &change.names) {
            self.names.remove(&(name.clone(), group));
        }
    }

    /// Returns `None` while changes are not tracked, so that the registry has the encoding of earlier releases.
    pub(super) fn to_stored(&self) -> Option<StoredAccessChanges> {
        self.are_tracked().then(|| StoredAccessChanges {
            revision: self.revision,
            of_all: self.of_all,
            of_group: self.of_group.iter().map(|(group, revision)| (*group, *revision)).collect(),
            confirmed: self.confirmed.clone(),
            pending: self.pending().cloned().collect(),
            unreported: self.unreported.clone(),
        })
    }

    pub(super) fn from_stored(stored: Option<StoredAccessChanges>) -> Self {
        let StoredAccessChanges { revision, of_all, of_group, confirmed, pending, unreported } =
            stored.unwrap_or_default();
        let mut changes = Self { revision, of_all, confirmed, unreported, ..Self::default() };
        for (group, revision) in of_group {
            changes.of_group.insert(group, revision);
        }
        for change in pending {
            changes.put_pending(change);
        }
        changes
    }
}
