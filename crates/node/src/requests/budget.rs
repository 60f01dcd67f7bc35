//! Limits the number and the bytes of waiting requests. Groups share both by the [rule of all pools](pontoon_flow::tenant_pool), so
//! that a stuck group leaves room for the others.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_flow::tenant_pool::{Charge, Holder, Size, TenantPool};
use pontoon_raft_core::types::GroupId;

/// A request takes a permit before it is queued, and releases it when its wait ends.
#[derive(Debug)]
pub(crate) struct Budget {
    pools: Mutex<Pools>,
    bytes_max: usize,
}

#[derive(Debug)]
struct Pools {
    count: TenantPool<Infallible>,
    bytes: TenantPool<Infallible>,
}

fn charge(group: GroupId, amount: usize) -> Charge {
    Charge { holder: Holder::of_tenant(group.0), amount }
}

impl Budget {
    /// Creates a budget with these limits for one group. All groups together may hold 9/7 of them.
    pub(crate) fn new(count_max: usize, bytes_max: usize) -> Arc<Self> {
        let [count, bytes] = [count_max, bytes_max].map(|max| TenantPool::new(Size::for_tenant(max)));
        Arc::new(Self { pools: Mutex::new(Pools { count, bytes }), bytes_max })
    }

    fn lock(&self) -> MutexGuard<'_, Pools> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a permit for one request of `bytes`, or returns `None` if the group's share is used up.
    pub(crate) fn take(self: &Arc<Self>, group: GroupId, bytes: usize) -> Option<Permit> {
        // A command above the limit counts as the whole share, or it could never run.
        let (mut pools, bytes) = (self.lock(), bytes.min(self.bytes_max));
        if !pools.count.try_take(charge(group, 1)) {
            return None;
        }
        if !pools.bytes.try_take(charge(group, bytes)) {
            pools.count.release(charge(group, 1));
            return None;
        }
        Some(Permit { budget: Arc::clone(self), group, bytes })
    }

    /// Returns the number and total bytes of the outstanding permits.
    pub(crate) fn held(&self) -> (usize, usize) {
        let pools = self.lock();
        (pools.count.used(), pools.bytes.used())
    }

    /// Returns the number of permits and their bytes, each with the value at which the first group is rejected.
    pub(crate) fn usages(&self) -> [(usize, usize); 2] {
        let pools = self.lock();
        [&pools.count, &pools.bytes].map(|pool| (pool.used(), pool.limit()))
    }
}

/// A share of a [`Budget`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    group: GroupId,
    bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut pools = self.budget.lock();
        pools.count.release(charge(self.group, 1));
        pools.bytes.release(charge(self.group, self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_request_does_not_use_up_the_budget() {
        let (budget, group) = (Budget::new(2, 100), GroupId(1));
        let first = budget.take(group, 60).expect("room");
        assert!(budget.take(group, 60).is_none(), "bytes");
        assert_eq!(budget.held(), (1, 60), "a refusal holds nothing");
        let second = budget.take(group, 40).expect("room");
        assert!(budget.take(group, 0).is_none(), "count");
        drop((first, second));
        assert_eq!(budget.held(), (0, 0));
        assert!(budget.take(group, 1000).is_some(), "one that is too large for the bound may go alone");
    }

    /// Groups that get stuck one after another take all permits at first. Their shares even out as their requests time out.
    #[test]
    fn many_stuck_groups_leave_room_once_their_requests_have_timed_out() {
        for stuck in [2, 10, 100] {
            let budget = Budget::new(16_384, usize::MAX);
            let mut pending = std::collections::VecDeque::new();
            for group in (0..stuck).map(GroupId) {
                pending.extend(std::iter::from_fn(|| budget.take(group, 0)));
            }
            for _ in 0..pending.len() {
                pending.pop_front();
                // The groups' clients retry at once.
                pending.extend((0..stuck).filter_map(|group| budget.take(GroupId(group), 0)));
            }
            let room = std::iter::from_fn(|| budget.take(GroupId(stuck), 0)).collect::<Vec<_>>().len();
            assert!(room as u64 >= 2_000 / stuck, "{stuck} stuck groups leave {room} permits");
        }
    }

    #[test]
    fn the_usage_reaches_its_limit_when_a_group_is_rejected_and_never_exceeds_it() {
        let usage = |permits_by_group: &[usize]| {
            let budget = Budget::new(700, usize::MAX);
            let groups = (0..).map(GroupId).zip(permits_by_group);
            let requests = groups.flat_map(|(group, permits)| std::iter::repeat_n(group, *permits));
            let _permits: Vec<_> = requests.map(|group| budget.take(group, 0).expect("room")).collect();
            (budget.usages()[0], budget.take(GroupId(0), 0).is_some())
        };
        assert_eq!(usage(&[]), ((0, 700), true));
        assert_eq!(usage(&[700]), ((700, 700), false));
        assert_eq!(usage(&[700, 175]), ((875, 875), false));
        assert_eq!(usage(&[10; 72]), ((720, 876), true));
    }
}
