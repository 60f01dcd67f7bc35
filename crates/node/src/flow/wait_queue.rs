//! The wait queue of commands that lack tokens: limits their waiting time and memory across all groups of a store.
//!
//! Commands wait FIFO within their group, and groups are served round-robin. A command that exceeds one of two
//! limits is rejected immediately, and is safe to retry:
//!
//! - **Age.** Under sustained overload, an unlimited FIFO queue serves the commands whose callers are about to time
//!   out, so all work completes too late. As in CoDel, a queue that drains regularly absorbs bursts and allows a long
//!   wait, while a standing queue only adds delay and allows a short one.
//! - **The group's share of the bytes**, which include a fixed overhead per call.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_flow::{Class, LARGE_BYTES, PerClass};
use pontoon_raft_core::types::GroupId;

use crate::requests::budget::{Budget, Permit};

/// The longest that a regular (client) command waits for flow-control tokens while the wait queue keeps
/// draining, in milliseconds. Callers' timeouts are several seconds.
const REGULAR_MS_MAX: u64 = 2_000;
/// The maximum wait of a regular command for flow-control tokens, once the wait queue has been non-empty for
/// longer than `REGULAR_MS_MAX`.
const REGULAR_STANDING_MS_MAX: u64 = 500;
/// The longest that a large command waits for admission by flow control, in milliseconds. On a slow link,
/// large commands start one at a time ([`pontoon_flow::LargeCommandWindow`]), and callers time out after five
/// seconds.
const LARGE_MS_MAX: u64 = 4_000;
/// The maximum wait of an elastic (low-priority) command, in milliseconds. Such a command is not urgent, but
/// should be rejected before its caller times out.
const ELASTIC_MS_MAX: u64 = 4_000;
/// The memory that a waiting command costs in addition to its data: its call's stream, tasks and buffers.
const OVERHEAD_BYTES: usize = 8 << 10;
/// One group's capacity in the queue for each class of commands, including `OVERHEAD_BYTES` per command.
const CAPACITY_BYTES: PerClass<usize> = PerClass { regular: 48 << 20, elastic: 12 << 20 };
/// The wait queue's separate capacity for large regular (client) commands, so that they do not displace small
/// ones.
const LARGE_CAPACITY_BYTES: usize = 48 << 20;

/// Accounts for the memory of one store's commands that wait for flow-control tokens. The commands themselves
/// stay in their groups.
#[derive(Debug)]
pub(crate) struct WaitQueue {
    budgets: PerClass<Arc<Budget>>,
    /// The wait queue's capacity for large commands of the regular (client write) class.
    large: Arc<Budget>,
    /// The time at which the queue of small regular (client) commands last became non-empty. Meaningless
    /// while that queue is empty.
    since: AtomicU64,
}

/// A command's slot in the queue of commands that wait for flow-control tokens. Released when the command is
/// proposed, rejected or cancelled.
#[derive(Debug)]
pub(crate) struct QueueSlot {
    since: u64,
    /// The command's share of the wait queue's capacity. Held only to be released on drop.
    _permit: Permit,
}

impl Default for WaitQueue {
    fn default() -> Self {
        Self::of(CAPACITY_BYTES, LARGE_CAPACITY_BYTES)
    }
}

impl WaitQueue {
    fn of(capacity: PerClass<usize>, large: usize) -> Self {
        let budget = |bytes| Budget::new(usize::MAX, bytes);
        let budgets = PerClass { regular: budget(capacity.regular), elastic: budget(capacity.elastic) };
        Self { budgets, large: budget(large), since: AtomicU64::new(0) }
    }

    /// Returns the number and bytes of the regular (client) commands that wait for flow-control tokens.
    #[cfg(test)]
    fn held(&self) -> (usize, usize) {
        self.budgets.regular.held()
    }
}

/// One pass over a group's waiting commands, in arrival order.
#[derive(Debug)]
pub(crate) struct QueuePass<'a> {
    queue: &'a WaitQueue,
    now: u64,
    group: GroupId,
}

impl<'a> QueuePass<'a> {
    pub(crate) fn new(queue: &'a WaitQueue, group: GroupId, now: u64) -> Self {
        Self { queue, now, group }
    }

    /// Returns whether a command that flow control has not admitted may start or continue to wait. If not,
    /// the caller must reject it.
    pub(crate) fn waits(&self, slot: &mut Option<QueueSlot>, class: Class, bytes: usize) -> bool {
        let Self { queue, now, group } = self;
        let (is_large, cost) =
            (class == Class::Regular && bytes as u64 >= LARGE_BYTES, bytes + OVERHEAD_BYTES);
        let budget = if is_large { &queue.large } else { queue.budgets.get(class) };
        if slot.is_none() {
            let was_empty = budget.held().0 == 0;
            let Some(permit) = budget.take(*group, cost) else { return false };
            if class == Class::Regular && !is_large && was_empty {
                queue.since.store(*now, Ordering::Relaxed);
            }
            *slot = Some(QueueSlot { since: *now, _permit: permit });
        }
        let most = match class {
            Class::Elastic => ELASTIC_MS_MAX,
            Class::Regular if is_large => LARGE_MS_MAX,
            Class::Regular if queue.non_empty_for(*now) > REGULAR_MS_MAX => REGULAR_STANDING_MS_MAX,
            Class::Regular => REGULAR_MS_MAX,
        };
        let waits = slot.as_ref().is_some_and(|slot| now.saturating_sub(slot.since) <= most);
        if !waits {
            *slot = None;
        }
        waits
    }
}

impl WaitQueue {
    fn non_empty_for(&self, now: u64) -> u64 {
        now.saturating_sub(self.since.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn queue(bytes: usize) -> WaitQueue {
        WaitQueue::of(PerClass { regular: bytes, elastic: bytes }, bytes)
    }

    /// Adds commands of a group until one is rejected.
    fn fill(queue: &WaitQueue, group: GroupId) -> Vec<QueueSlot> {
        let next = || {
            let mut slot = None;
            QueuePass::new(queue, group, 0).waits(&mut slot, Class::Regular, 0);
            slot
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_group_leaves_room_for_others() {
        let queue = queue(100 * OVERHEAD_BYTES);
        let (hot, cold) = (fill(&queue, GROUP), fill(&queue, GroupId(2)));
        assert_eq!((hot.len(), cold.len()), (100, 25));
        drop(hot);
        assert_eq!(fill(&queue, GroupId(2)).len(), 75, "what is given back is there for them");
        assert_eq!(queue.held(), (25, 25 * OVERHEAD_BYTES));
    }

    #[test]
    fn a_command_larger_than_the_capacity_may_wait_alone() {
        let queue = queue(OVERHEAD_BYTES);
        let (mut first, mut second) = (None, None);
        assert!(QueuePass::new(&queue, GROUP, 0).waits(&mut first, Class::Regular, 1 << 20));
        assert!(!QueuePass::new(&queue, GROUP, 0).waits(&mut second, Class::Regular, 1 << 20));
        assert!(first.is_some() && second.is_none());
    }

    #[test]
    fn a_standing_queue_shortens_the_maximum_wait() {
        let queue = queue(100 * OVERHEAD_BYTES);
        let begins = |slot: &mut Option<QueueSlot>, now| {
            QueuePass::new(&queue, GROUP, now).waits(slot, Class::Regular, 0)
        };
        let (mut first, mut second) = (None, None);
        assert!(begins(&mut first, 1_000));
        assert!(begins(&mut second, 1_900));
        assert!(begins(&mut first, 1_000 + REGULAR_MS_MAX), "it has time");
        // The queue has now been non-empty for longer than `REGULAR_MS_MAX`, so the shorter wait limit
        // applies.
        let late = 1_001 + REGULAR_MS_MAX;
        assert!(!begins(&mut first, late) && first.is_none());
        assert!(!begins(&mut second, late) && second.is_none());
        assert_eq!(queue.held(), (0, 0), "a rejected command holds no slot");
        // The wait queue has drained, so the longer maximum wait applies again.
        assert!(begins(&mut first, 10_000));
        assert!(begins(&mut first, 10_000 + REGULAR_MS_MAX));
        // The queue stays non-empty, so a new command gets the shorter limit.
        assert!(begins(&mut second, 10_000 + REGULAR_MS_MAX));
        first = None;
        assert!(begins(&mut second, 10_000 + REGULAR_MS_MAX + REGULAR_STANDING_MS_MAX));
        assert!(!begins(&mut second, 10_001 + REGULAR_MS_MAX + REGULAR_STANDING_MS_MAX));
        assert!(first.is_none());
    }

    #[test]
    fn large_commands_may_wait_longer() {
        let queue = queue(10 << 20);
        let mut slot = None;
        let mut waits = |now| QueuePass::new(&queue, GROUP, now).waits(&mut slot, Class::Regular, 1 << 20);
        assert!(waits(0) && waits(LARGE_MS_MAX) && !waits(LARGE_MS_MAX + 1));
    }

    #[test]
    fn elastic_commands_have_their_own_capacity_and_may_wait_longer() {
        let queue = queue(10 * OVERHEAD_BYTES);
        let _regular = fill(&queue, GROUP);
        let mut elastic = None;
        assert!(QueuePass::new(&queue, GROUP, 0).waits(&mut elastic, Class::Elastic, 0));
        assert!(QueuePass::new(&queue, GROUP, ELASTIC_MS_MAX).waits(&mut elastic, Class::Elastic, 0));
        assert!(!QueuePass::new(&queue, GROUP, ELASTIC_MS_MAX + 1).waits(&mut elastic, Class::Elastic, 0));
    }
}
