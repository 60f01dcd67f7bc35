//! Tracks how many groups this store leads, and which of them have members that the registry does not list. It checks only the
//! groups that have changed, because there may be 100,000.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pontoon_node::meta::{META_GROUP, Registry};
use pontoon_node::mover::has_more_members;
use pontoon_node::{ChangedGroups, Node};
use pontoon_raft_core::types::GroupId;

use crate::net::liveness::{leads, reached};

/// Detects changes of leaders, members and stores by comparing them with the previous check.
#[derive(Debug)]
pub(crate) struct ChangeDetector {
    last: Option<Observation>,
    changed: ChangedGroups,
    with_extra_members: BTreeSet<GroupId>,
}

/// The registry, leadership counters and reachable stores as of one check for changes of leaders, members and
/// stores.
#[derive(Debug)]
struct Observation {
    registry: Arc<Registry>,
    leadership_changes: u64,
    reached: BTreeSet<u64>,
    leads: BTreeMap<u64, usize>,
}

impl Observation {
    fn now(node: &Node, registry: &Arc<Registry>) -> Self {
        let links = node.transport().links();
        Self {
            registry: Arc::clone(registry),
            leadership_changes: node.leadership_changes(),
            reached: reached(&links),
            leads: leads(&links),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.registry, &other.registry)
            && (self.leadership_changes, &self.reached, &self.leads)
                == (other.leadership_changes, &other.reached, &other.leads)
    }
}

impl ChangeDetector {
    pub(crate) fn new(node: &Node) -> Self {
        Self { last: None, changed: node.changed_groups(), with_extra_members: BTreeSet::new() }
    }

    /// Checks the groups that have changed. Returns whether any leaders, members or stores have changed.
    pub(crate) fn refresh(&mut self, node: &Node, registry: &Arc<Registry>) -> bool {
        let now = Observation::now(node, registry);
        let mut groups: Vec<_> = self.changed.take().into_keys().chain([META_GROUP]).collect();
        if let Some(last) = self.last.as_ref().filter(|last| !Arc::ptr_eq(&last.registry, registry)) {
            let changes = registry.groups.changes_since(&last.registry.groups);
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
        node.advertise_groups_led(node.groups_led() as u64);
        let is_new = self.last.as_ref().is_none_or(|last| !last.is_same(&now));
        self.last = Some(now);
        is_new
    }

    /// Returns the groups that this store leads and that have more members than the registry lists.
    pub(crate) fn with_extra_members(&self) -> &BTreeSet<GroupId> {
        &self.with_extra_members
    }
}
