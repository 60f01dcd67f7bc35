//! Rate-limited delivery of store-wide events to groups.
//!
//! The loss or return of a store, or a hang of the local disk, affects thousands of groups at once, most of them
//! quiesced. If all were notified together, they would all campaign or probe at the same time, and client requests
//! would queue behind them. Each shard therefore notifies [`GROUPS_PER_STEP`] groups every [`STEP_MS`] milliseconds,
//! active groups before quiesced ones. A group that receives a request is notified immediately
//! (`Shard::finish_round`), so no client waits for the queue.
//!
//! When a store returns, a woken leader sends heartbeats until that follower has caught up, and the store may open its
//! replicas more slowly than that rate. At most [`WOKEN_MAX`] such groups are therefore awake at a time. Without the
//! limit, their heartbeats would overload all stores and cause elections. Failures never wait for that limit.

use std::collections::{HashMap, VecDeque};

use pontoon_raft_core::types::{GroupId, StoreId};

use crate::group_host::{GroupHost, peers_on};

/// The number of groups per batch that are notified of a store-wide event, such as the loss of a peer: 6,400
/// per second, at about ten microseconds each.
const GROUPS_PER_STEP: usize = 64;
/// The interval between two batches of groups that are notified of a store-wide event, such as the loss of a
/// peer.
const STEP_MS: u64 = 10;
/// The most quiesced groups that the return of a store has woken and that have not quiesced again.
const WOKEN_MAX: usize = 1024;
/// A woken group counts towards [`WOKEN_MAX`] for at most this long, because clients may keep it busy.
const WOKEN_TIMEOUT_MS: u64 = 10_000;

/// A store-wide event, such as the loss of a peer or a hang of the local disk, that must be delivered to a
/// group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreEvent {
    /// The link to the leader's store is down. `refused` means that its process is gone.
    LeaderLost { store: StoreId, refused: bool },
    /// This store leads the group, and can no longer reach a quorum.
    QuorumLost,
    /// The link to a follower's store has reconnected. Messages in flight on the old connection are lost.
    LinkUp { store: StoreId },
    /// This store leads the group, and its disk hangs.
    DiskHangs,
}

/// The groups that have yet to be notified of store-wide events, such as the loss of a peer.
#[derive(Debug, Default)]
pub(crate) struct StoreEventQueue {
    awake: VecDeque<GroupId>,
    quiesced: VecDeque<GroupId>,
    /// The quiesced groups whose only event is the return of a store.
    returning: VecDeque<GroupId>,
    /// The undelivered store-wide events per group. A group that was notified ahead of its turn is removed
    /// here, but may remain in the queues.
    events: HashMap<GroupId, Vec<StoreEvent>>,
    /// The groups that count towards [`WOKEN_MAX`], each with the time until which it does.
    woken: Vec<(GroupId, u64)>,
    /// The time at which the next batch of groups may be notified.
    at: u64,
    /// Whether the local disk was stalled at the last `Shard::check_disk`.
    pub(crate) hangs: bool,
    /// Whether this shard detected the disk stall, and so is the one that logs the recovery.
    pub(crate) found_out: bool,
}

impl StoreEventQueue {
    /// Returns the time at which the shard should notify the next batch of groups of store-wide events
    /// (`Shard::wake_some`).
    pub(crate) fn next(&self) -> Option<u64> {
        (!self.events.is_empty()).then_some(self.at)
    }

    pub(crate) fn add(&mut self, group: GroupId, quiesced: bool, event: StoreEvent) {
        let waiting = self.events.entry(group).or_default();
        let is_return = |event: &StoreEvent| matches!(event, StoreEvent::LinkUp { .. });
        if waiting.is_empty() || (!is_return(&event) && waiting.iter().all(is_return)) {
            match (quiesced, is_return(&event)) {
                (false, _) => self.awake.push_back(group),
                (true, false) => self.quiesced.push_back(group),
                (true, true) => self.returning.push_back(group),
            }
        }
        // Skip duplicates: a flapping connection produces the same event repeatedly.
        if !waiting.contains(&event) {
            waiting.push(event);
        }
    }

    /// Returns the next batch of groups to notify of store-wide events, if one is due.
    pub(crate) fn step(&mut self, now: u64, is_awake: impl Fn(GroupId) -> bool) -> Vec<GroupId> {
        let mut groups = Vec::new();
        if self.next().is_none_or(|at| now < at) {
            return groups;
        }
        self.at = now + STEP_MS;
        if self.woken.len() + GROUPS_PER_STEP > WOKEN_MAX {
            self.woken.retain(|(group, until)| now < *until && is_awake(*group));
        }
        while groups.len() < GROUPS_PER_STEP {
            let urgent = self.awake.pop_front().or_else(|| self.quiesced.pop_front());
            let has_room = self.woken.len() < WOKEN_MAX;
            let Some(group) = urgent.or_else(|| has_room.then(|| self.returning.pop_front())?) else { break };
            if self.events.contains_key(&group) {
                groups.push(group);
                self.woken.extend(urgent.is_none().then_some((group, now + WOKEN_TIMEOUT_MS)));
            }
        }
        groups
    }

    /// Removes and returns the store-wide events that have not been delivered to a group yet.
    pub(crate) fn take(&mut self, group: GroupId) -> Vec<StoreEvent> {
        let events = self.events.remove(&group).unwrap_or_default();
        if self.events.is_empty() {
            self.awake = VecDeque::new();
            self.quiesced = VecDeque::new();
            self.returning = VecDeque::new();
        }
        events
    }

    /// Delivers the group's pending store-wide events, such as the loss of its leader's store, to its Raft
    /// core.
    pub(crate) fn deliver(&mut self, host: &mut GroupHost, now: u64) {
        if self.events.is_empty() {
            return;
        }
        for event in self.take(host.shared.id) {
            match event {
                StoreEvent::LeaderLost { store, refused } => {
                    if host.core.leader().is_some_and(|leader| leader.store == store) {
                        lose_leader(host, now, refused);
                    }
                }
                StoreEvent::LinkUp { store } => {
                    if host.core.is_leader() {
                        for peer in peers_on(host, store) {
                            host.core.link_established(now, peer);
                        }
                    }
                }
                // Wake the leader. Its heartbeats resume immediately, and it detects the lost quorum or the
                // stalled disk at its next tick (`HandOver::tick`).
                StoreEvent::QuorumLost | StoreEvent::DiskHangs => {
                    if host.core.is_leader() {
                        host.core.wake(now);
                    }
                }
            }
        }
    }
}

pub(crate) fn lose_leader(host: &mut GroupHost, now: u64, refused: bool) {
    if refused {
        host.core.leader_lost(now);
    } else {
        host.core.wake(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiesced_groups_wake_only_as_fast_as_the_earlier_ones_quiesce_again() {
        let (mut waking, event) = (StoreEventQueue::default(), StoreEvent::LinkUp { store: StoreId(2) });
        (0..100_000).for_each(|group| waking.add(GroupId(group), true, event));
        let mut now = 0;
        let mut run = |waking: &mut StoreEventQueue, millis: u64, quiesced_below: u64| {
            let mut woken = 0;
            for _ in 0..millis / STEP_MS {
                woken += waking.step(now, |group| group.0 >= quiesced_below).len();
                now += STEP_MS;
            }
            woken
        };
        assert_eq!(run(&mut waking, 1000, 0), WOKEN_MAX);
        assert_eq!(run(&mut waking, 1000, 100), 100);
        waking.add(GroupId(100_000), false, event);
        waking.add(GroupId(99_999), true, StoreEvent::DiskHangs);
        assert_eq!(run(&mut waking, 1000, 100), 2, "neither an active group nor a failure waits");
        assert_eq!(run(&mut waking, WOKEN_TIMEOUT_MS, 100), WOKEN_MAX, "busy groups do not block the queue");
    }

    #[test]
    fn groups_wake_in_batches_and_get_each_event_once() {
        let mut waking = StoreEventQueue::default();
        let down = StoreEvent::LeaderLost { store: StoreId(1), refused: false };
        let refused = StoreEvent::LeaderLost { store: StoreId(1), refused: true };
        for group in 0..1000 {
            waking.add(GroupId(group), true, down);
            waking.add(GroupId(group), true, refused);
            waking.add(GroupId(group), true, down);
        }
        waking.add(GroupId(5000), false, StoreEvent::LinkUp { store: StoreId(2) });
        // A group that receives a request takes its events immediately, without waiting for its turn in the
        // queue.
        assert_eq!(waking.take(GroupId(900)), [down, refused]);
        let (mut now, mut told, mut steps) = (0, Vec::new(), 0);
        while let Some(at) = waking.next() {
            assert!(at <= now + STEP_MS);
            now = now.max(at);
            let groups = waking.step(now, |_| false);
            assert!(!groups.is_empty() && groups.len() <= GROUPS_PER_STEP);
            assert!(waking.step(now, |_| false).is_empty(), "not again before the next step");
            for group in groups {
                let events = waking.take(group);
                assert_eq!(events.len(), if group.0 == 5000 { 1 } else { 2 });
                told.push(group.0);
            }
            steps += 1;
        }
        assert_eq!(told[0], 5000, "active groups come first");
        assert_eq!(told.len(), 1000);
        assert_eq!(steps, 1000_usize.div_ceil(GROUPS_PER_STEP));
        assert_eq!(now, (steps as u64 - 1) * STEP_MS);
    }
}
