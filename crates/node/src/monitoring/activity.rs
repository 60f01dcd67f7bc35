//! Tracks which groups have changed and how many each store leads, so that background tasks need not scan every group.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::{GroupId, LogIndex, StoreId};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Collects the groups that were opened or closed, committed entries, or changed their leader or members. Each is
/// recorded once, with its commit index before the first such change.
#[derive(Debug)]
pub struct ChangedGroups(Arc<Mutex<GroupMap<LogIndex>>>);

impl ChangedGroups {
    /// Returns the groups that have changed, and clears the set.
    #[must_use]
    pub fn take(&self) -> GroupMap<LogIndex> {
        std::mem::take(&mut *lock(&self.0))
    }

    /// Returns the groups that have changed, without clearing the collection.
    #[must_use]
    pub fn peek(&self) -> GroupMap<LogIndex> {
        lock(&self.0).clone()
    }

    pub(crate) fn add(&self, groups: impl IntoIterator<Item = (GroupId, LogIndex)>) {
        let mut gathered = lock(&self.0);
        for (group, commit) in groups {
            gathered.entry(group).or_insert(commit);
        }
    }
}

/// Tracks group changes for subscribers, and the number of groups that each store leads. Written by the
/// shards.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    listeners: Mutex<Vec<Weak<Mutex<GroupMap<LogIndex>>>>>,
    leaders: Mutex<BTreeMap<StoreId, usize>>,
    /// The elections that this store has won, other than the first of each group.
    pub(crate) elections_won: AtomicU64,
}

impl Activity {
    pub(crate) fn listen(&self) -> ChangedGroups {
        let gathered = Arc::default();
        lock(&self.listeners).push(Arc::downgrade(&gathered));
        ChangedGroups(gathered)
    }

    /// Tells the subscribers which groups have changed, each with its commit index before the change.
    pub(crate) fn changed(&self, groups: &[(GroupId, LogIndex)]) {
        if groups.is_empty() {
            return;
        }
        lock(&self.listeners).retain(|listener| {
            let Some(gathered) = listener.upgrade() else { return false };
            ChangedGroups(gathered).add(groups.iter().copied());
            true
        });
    }

    /// Updates the number of groups that each store leads, after one group's leader has moved from `before`
    /// to `now`.
    pub(crate) fn led(&self, before: Option<StoreId>, now: Option<StoreId>) {
        let mut leaders = lock(&self.leaders);
        if let Some(count) = before.and_then(|store| leaders.get_mut(&store)) {
            *count = count.saturating_sub(1);
        }
        if let Some(store) = now {
            *leaders.entry(store).or_default() += 1;
        }
    }

    pub(crate) fn leaders(&self) -> MutexGuard<'_, BTreeMap<StoreId, usize>> {
        lock(&self.leaders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_gets_a_group_once_with_its_earliest_commit_index() {
        let activity = Activity::default();
        let (quick, slow) = (activity.listen(), activity.listen());
        let only = |commit| GroupMap::from_iter([(GroupId(7), LogIndex(commit))]);
        activity.changed(&[(GroupId(7), LogIndex(3))]);
        assert_eq!(quick.take(), only(3));
        activity.changed(&[(GroupId(7), LogIndex(5))]);
        assert_eq!((quick.take(), slow.peek(), slow.take()), (only(5), only(3), only(3)));
        assert!(slow.take().is_empty());
        drop(slow);
        activity.changed(&[(GroupId(7), LogIndex(6))]);
        assert_eq!(lock(&activity.listeners).len(), 1);
    }
}
