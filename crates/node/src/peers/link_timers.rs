//! Derives the links' probe interval from the groups' election timeouts.
//!
//! A store's links carry all groups, and each group has its own election timeout, which changes through its log. A
//! dead link must be detected in time for every group, so the shortest timeout applies. The transport is updated when
//! a group is opened or closed, and when an entry that changes its timeout is applied.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use pontoon_raft_core::types::GroupId;
use pontoon_transport::Transport;

/// The election timeouts of this store's groups. The shortest sets the probe interval of the peer
/// connections. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkTimers(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    timers: Mutex<Timers>,
    transport: OnceLock<Transport>,
}

/// The groups' election timeouts, in milliseconds. Updates must be cheap, because a starting store may set a
/// hundred thousand one by one.
#[derive(Debug, Default)]
struct Timers {
    by_group: HashMap<GroupId, u64>,
    /// The number of groups that have each election timeout.
    groups: BTreeMap<u64, usize>,
}

impl Timers {
    /// Sets or removes a group's election timeout. Returns whether the shortest timeout of all groups has
    /// changed.
    fn set(&mut self, group: GroupId, millis: Option<u64>) -> bool {
        let before = self.shortest();
        let old = match millis {
            Some(millis) => {
                *self.groups.entry(millis).or_default() += 1;
                self.by_group.insert(group, millis)
            }
            None => self.by_group.remove(&group),
        };
        if let Some(old) = old
            && let Entry::Occupied(mut groups) = self.groups.entry(old)
        {
            *groups.get_mut() -= 1;
            if *groups.get() == 0 {
                groups.remove();
            }
        }
        self.shortest() != before
    }

    fn shortest(&self) -> Option<u64> {
        self.groups.keys().next().copied()
    }
}

impl LinkTimers {
    /// Sets the transport whose probe interval follows the shortest election timeout.
    pub(crate) fn attach(&self, transport: &Transport) {
        let timers = self.lock();
        if self.0.transport.set(transport.clone()).is_ok() {
            self.update_transport(&timers);
        }
    }

    /// Records the election timeout of a group that was opened or has changed its timeout.
    pub(crate) fn set(&self, group: GroupId, millis: u64) {
        self.note(group, Some(millis));
    }

    /// Forgets the election timeout of a group that was closed.
    pub(crate) fn remove(&self, group: GroupId) {
        self.note(group, None);
    }

    fn note(&self, group: GroupId, millis: Option<u64>) {
        let mut timers = self.lock();
        if timers.set(group, millis) {
            self.update_transport(&timers);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Timers> {
        self.0.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the shortest election timeout to the transport. Called under the lock, so that updates are not
    /// reordered.
    fn update_transport(&self, timers: &Timers) {
        if let (Some(transport), Some(shortest)) = (self.0.transport.get(), timers.shortest()) {
            transport.set_election_timer(shortest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_timer_of_the_groups_that_are_open_counts() {
        let mut timers = Timers::default();
        let mut set = |group, millis| (timers.set(GroupId(group), millis), timers.shortest());
        assert_eq!(set(1, Some(1000)), (true, Some(1000)));
        assert_eq!(set(2, Some(500)), (true, Some(500)));
        assert_eq!(set(3, Some(500)), (false, Some(500)));
        assert_eq!(set(2, Some(500)), (false, Some(500)));
        assert_eq!(set(2, Some(2000)), (false, Some(500)));
        assert_eq!(set(3, None), (true, Some(1000)));
        assert_eq!(set(3, None), (false, Some(1000)));
        assert_eq!((set(1, None), set(2, None)), ((true, Some(2000)), (true, None)));
    }
}
