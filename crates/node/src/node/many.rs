//! For hosts of very many groups: replicas that stay closed until they are needed (`dormant.rs`), and which of the others have changed
//! (`activity.rs`).

use std::collections::BTreeMap;
use std::sync::PoisonError;

use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

use super::Node;
use crate::activity::ChangedGroups;
use crate::dormant::Need;

impl Node {
    /// Notes that the host opens a replica only when it is [woken](Node::take_woken). Its state machine has `applied`. Returns `false`
    /// if the replica has something to do, and should be opened now.
    pub fn leave_dormant(&self, group: GroupId, applied: LogIndex) -> bool {
        let _not_opened = self.inner.opening.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(state) = self.inner.log.group(group) else { return false };
        let is_idle = state.last_index == applied && !self.in_doubt() && self.shared(group).is_none();
        if is_idle {
            self.inner.dormant.add(group, state.hard_state.term, applied);
        }
        is_idle
    }

    /// The last entry of a dormant replica; `None`: it is open, was woken, or is not here.
    #[must_use]
    pub fn dormant_at(&self, group: GroupId) -> Option<LogIndex> {
        self.inner.dormant.last(group)
    }

    /// How many replicas were left dormant and are not open yet.
    #[must_use]
    pub fn dormant_count(&self) -> usize {
        self.inner.dormant.count()
    }

    /// At most so many of them from a group on, with their last entries.
    #[must_use]
    pub fn dormant_groups(&self, from: GroupId, most: usize) -> Vec<(GroupId, LogIndex)> {
        self.inner.dormant.list(from, most)
    }

    /// Asks the host to open a dormant replica. Returns `false` if there is none to be opened.
    pub fn wake(&self, group: GroupId, need: Need) -> bool {
        self.inner.dormant.wake(group, need)
    }

    /// At most so many replicas that the host is to open, the most needed first. One may come twice.
    #[must_use]
    pub fn take_woken(&self, most: usize) -> Vec<GroupId> {
        self.inner.dormant.take_woken(most)
    }

    /// Returns when [`Node::take_woken`] has some. For one task; it can be dropped at any time.
    pub async fn until_woken(&self) {
        self.inner.dormant.until_woken().await;
    }

    /// Gathers the groups that change from now on. Those that are open now count as changed.
    #[must_use]
    pub fn changed_groups(&self) -> ChangedGroups {
        let changed = self.inner.activity.listen();
        let groups = self.inner.groups.read().unwrap_or_else(PoisonError::into_inner);
        changed.add(groups.values().map(|shared| (shared.id, shared.commit())));
        changed
    }

    /// How many of the groups that are open here each store leads.
    #[must_use]
    pub fn leaders(&self) -> BTreeMap<StoreId, usize> {
        self.inner.activity.leaders().clone()
    }

    /// How many groups this store leads.
    #[must_use]
    pub fn groups_led(&self) -> usize {
        self.inner.activity.leaders().get(&self.store()).copied().unwrap_or(0)
    }
}
