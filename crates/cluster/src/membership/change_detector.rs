//! Tracks which of the groups that this store leads have members that the registry does not list. It checks only the groups
//! that have changed, because there may be 100,000.

use std::collections::BTreeSet;
use std::sync::Arc;

use pontoon_node::Node;
use pontoon_node::internal::ChangedGroups;
use pontoon_node::internal::mover::has_more_members;
use pontoon_raft_core::types::GroupId;
use pontoon_registry::{META_GROUP, Registry};

#[derive(Debug)]
pub(crate) struct ChangeDetector {
    /// The registry at the previous check.
    last: Option<Arc<Registry>>,
    changed: ChangedGroups,
    with_extra_members: BTreeSet<GroupId>,
}

impl ChangeDetector {
    pub(crate) fn new(node: &Node) -> Self {
        Self { last: None, changed: node.changed_groups(), with_extra_members: BTreeSet::new() }
    }

    /// Checks the groups that have changed.
    pub(crate) fn refresh(&mut self, node: &Node, registry: &Arc<Registry>) {
        let mut groups: Vec<_> = self.changed.take().into_keys().chain([META_GROUP]).collect();
        if let Some(last) = self.last.as_ref().filter(|last| !Arc::ptr_eq(last, registry)) {
            let changes = registry.groups.changes_since(&last.groups);
            groups.extend(changes.iter().map(|change| GroupId(change.group)));
        }
        for group in groups {
            if node.leads(group) && registry.group(group).is_some_and(|record| has_more_members(node, record))
            {
                self.with_extra_members.insert(group);
            } else {
                self.with_extra_members.remove(&group);
            }
        }
        self.last = Some(Arc::clone(registry));
    }

    /// Returns the groups that this store leads and that have more members than the registry lists.
    pub(crate) fn with_extra_members(&self) -> &BTreeSet<GroupId> {
        &self.with_extra_members
    }
}
