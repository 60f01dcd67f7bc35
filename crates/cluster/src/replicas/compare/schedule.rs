//! Schedules the groups to check for a due comparison. Groups that are not scheduled cost nothing.

use std::collections::BTreeSet;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    next: BTreeSet<GroupId>,
    later: BTreeSet<(Instant, GroupId)>,
}

impl Schedule {
    /// Schedules `groups` for the next check of whether their replicas are due to be compared.
    pub(super) fn add(&mut self, groups: impl IntoIterator<Item = GroupId>) {
        self.next.extend(groups);
    }

    /// Schedules `group` to be checked for a due replica comparison, at the first check at or after `at`.
    pub(super) fn add_at(&mut self, at: Instant, group: GroupId) {
        self.later.insert((at, group));
    }

    /// Removes and returns the groups that should be checked for a due replica comparison by `now`.
    pub(super) fn take(&mut self, now: Instant) -> BTreeSet<GroupId> {
        while self.later.first().is_some_and(|(at, _)| *at <= now) {
            self.next.extend(self.later.pop_first().map(|(_, group)| group));
        }
        std::mem::take(&mut self.next)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_group_is_returned_once_and_only_when_due() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let later = now + Duration::from_secs(10);
        schedule.add([GroupId(1)]);
        schedule.add_at(now, GroupId(1));
        schedule.add_at(later, GroupId(2));
        assert_eq!(schedule.take(now), [GroupId(1)].into());
        assert_eq!(schedule.take(later), [GroupId(2)].into());
        assert!(schedule.take(later).is_empty());
    }
}
