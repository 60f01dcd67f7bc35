//! The tick deadlines of a shard's groups. A group without a deadline costs nothing here.

use std::collections::BTreeSet;

use pontoon_raft_core::types::GroupId;

/// The groups' tick deadlines in order, in milliseconds of the node's clock. Each group also keeps a copy of
/// its own deadline, so that the many updates that change nothing need no look-up.
#[derive(Debug, Default)]
pub(crate) struct Timers(BTreeSet<(u64, GroupId)>);

/// The time of a group's next tick. The caller resets it to [`Timer::default`] when it expires.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<u64>);

impl Timers {
    /// Sets or clears the time of a group's next tick. If the group already has an earlier deadline, that one
    /// is kept, and the caller sets the timer again when it expires. This avoids an update for every
    /// heartbeat, each of which postpones the election.
    pub(crate) fn set(&mut self, group: GroupId, timer: &mut Timer, deadline: Option<u64>) {
        if let (Some(old), Some(at)) = (timer.0, deadline)
            && old <= at
        {
            return;
        }
        if let Some(old) = std::mem::replace(&mut timer.0, deadline) {
            self.0.remove(&(old, group));
        }
        if let Some(at) = deadline {
            self.0.insert((at, group));
        }
    }

    /// Returns the number of groups that have a tick scheduled.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the earliest time at which one of the shard's groups must be ticked.
    pub(crate) fn next(&self) -> Option<u64> {
        self.0.first().map(|&(at, _)| at)
    }

    /// Removes and returns one group whose deadline has expired.
    pub(crate) fn pop_expired(&mut self, now: u64) -> Option<GroupId> {
        let &(at, group) = self.0.first()?;
        if at > now {
            return None;
        }
        self.0.pop_first();
        Some(group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_one_deadline_which_is_the_earliest_and_the_earliest_group_comes_first() {
        let mut timers = Timers::default();
        let (mut one, mut two) = (Timer::default(), Timer::default());
        timers.set(GroupId(1), &mut one, Some(30));
        timers.set(GroupId(2), &mut two, Some(20));
        timers.set(GroupId(1), &mut one, Some(10));
        assert_eq!(timers.next(), Some(10));
        timers.set(GroupId(1), &mut one, Some(40));
        assert_eq!(timers.pop_expired(9), None);
        assert_eq!(timers.pop_expired(15), Some(GroupId(1)));
        assert_eq!(timers.pop_expired(15), None);
        timers.set(GroupId(2), &mut two, None);
        assert_eq!(timers.next(), None);
        one = Timer::default();
        timers.set(GroupId(1), &mut one, Some(40));
        assert_eq!(timers.next(), Some(40));
    }
}
