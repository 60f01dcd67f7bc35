//! Support for stores with very many groups: lazily opened replicas (`dormant.rs`) and change tracking
//! (`monitoring/activity.rs`).

use std::collections::BTreeMap;
use std::sync::PoisonError;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

use super::Node;
use crate::dormant::Need;
use crate::monitoring::activity::ChangedGroups;

impl Node {
    /// Registers a replica as dormant: it stays on disk, and the application opens it only when it is
    /// [woken](Node::take_woken). `applied` is its state machine's applied index. Returns `false` if the
    /// replica has pending work, and should be opened now.
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn leave_dormant(&self, group: GroupId, applied: LogIndex) -> bool {
        let _not_opened = self.inner.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(state) = self.inner.log.group(group) else { return false };
        let is_idle = state.last_index == applied && !self.in_doubt() && self.shared(group).is_none();
        if is_idle {
            self.inner.dormant.add(group, state.hard_state.term, applied);
        }
        is_idle
    }

    /// Returns the last log index of a dormant (not loaded) replica, or `None` if the replica is open, woken
    /// or absent.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn dormant_at(&self, group: GroupId) -> Option<LogIndex> {
        self.inner.dormant.last(group)
    }

    /// Returns the number of dormant replicas, including woken ones that are not open yet.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn dormant_count(&self) -> usize {
        self.inner.dormant.count()
    }

    /// Lists up to `most` dormant replicas with their last indexes, starting at the group `from`.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn dormant_groups(&self, from: GroupId, most: usize) -> Vec<(GroupId, LogIndex)> {
        self.inner.dormant.list(from, most)
    }

    /// Queues a dormant (not loaded) replica for the application to open. Returns `false` if the group has no
    /// such replica.
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn wake(&self, group: GroupId, need: Need) -> bool {
        self.inner.dormant.wake(group, need)
    }

    /// Returns up to `most` dormant replicas that the application should now open, the most urgent first. A
    /// replica may be returned twice.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn take_woken(&self, most: usize) -> Vec<GroupId> {
        self.inner.dormant.take_woken(most)
    }

    /// Waits until [`Node::take_woken`] has a replica to return. Supports one waiting task, and is cancel safe.
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) async fn until_woken(&self) {
        self.inner.dormant.until_woken().await;
    }

    /// Starts to collect the groups that are opened or closed, commit entries, or change their leader or
    /// members. All currently open groups count as changed.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn changed_groups(&self) -> ChangedGroups {
        let changed = self.inner.activity.listen();
        let groups = self.inner.groups.read().unwrap_or_else(PoisonError::into_inner);
        changed.add(groups.values().map(|shared| (shared.id, shared.commit())));
        changed
    }

    /// Returns how many of the groups that are open here each store leads.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn leaders(&self) -> BTreeMap<StoreId, usize> {
        self.inner.activity.leaders().clone()
    }

    /// Returns the number of groups that this store leads.
    #[must_use]
    #[doc(hidden)]
    #[cfg_attr(feature = "internals", visibility::make(pub), doc(hidden))]
    pub(crate) fn groups_led(&self) -> usize {
        self.inner.activity.leaders().get(&self.store()).copied().unwrap_or(0)
    }
}
