//! The queued messages, scheduled round-robin among groups.
//!
//! Each group's items stay in order. A *round* covers the items that are queued when it starts. When a group has used
//! its byte quantum for the round ([`Sent::later`](super::Sent)), or is sending a fragmented message, its remaining
//! items are deferred while other groups continue. A group that saturates the lane therefore delays others by one
//! quantum, not by its whole backlog.
//!
//! Forwarded commands do not queue behind replication traffic: a lagging follower may have megabytes pending, and a
//! client is waiting for each command. Commands go first in at least every other frame, so neither kind starves.

use std::collections::VecDeque;

use pontoon_raft_core::types::GroupId;
use pontoon_raft_core::{GroupMap, GroupSet};

use super::item::{Batch, Item};

/// Maximum number of items that one `take` call returns. The frame builder calls it repeatedly to fill a
/// frame.
pub(crate) const TAKE_ITEMS_MAX: usize = 64;

/// An empty send queue frees its allocation if it has capacity for more items than this, so an idle peer
/// costs almost no memory.
pub(crate) const KEEP_CAPACITY: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Waiting {
    items: VecDeque<Item>,
    /// Forwarded commands. They bypass the round-robin scheduling, because a client is waiting for each.
    commands: VecDeque<Item>,
    /// Whether forwarded commands were placed first in the last frame and that frame was full. The other
    /// messages then go first in the next frame.
    commands_last: bool,
    /// The number of `items`, from the front, that belong to the current round-robin round.
    in_round: usize,
    round: u64,
    /// Items that wait for a later round-robin round, in order.
    deferred: VecDeque<(GroupId, Item)>,
    /// The number of each group's items in `deferred`. The group's newer items must wait behind them.
    deferred_counts: GroupMap<usize>,
    /// Groups whose messages are held back until their large message has been sent in fragments.
    paused: GroupSet,
    /// The total size of all queued items, including a fixed overhead for each.
    bytes: usize,
    /// The total size of the items that the frame builder currently holds. It returns those that do not fit
    /// in the frame.
    building: usize,
}

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.items.len() + self.commands.len() + self.deferred.len()
    }

    /// Returns the total size of the queued items, including a fixed overhead for each.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total size of the queued items plus those in the frame being built.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes.saturating_add(self.building)
    }

    pub(super) fn push(&mut self, item: Item) {
        self.bytes += item.charge_bytes();
        match item {
            Item::Proposal(_) => self.commands.push_back(item),
            _ => self.items.push_back(item),
        }
    }

    fn push_front(&mut self, item: Item) {
        match item {
            Item::Proposal(_) => self.commands.push_front(item),
            _ => self.items.push_front(item),
        }
    }

    /// Takes the next batch of items. It is empty if all queued items belong to paused groups.
    pub(super) fn take(&mut self) -> Batch {
        let mut items = Vec::new();
        if !self.commands_last {
            self.take_commands(&mut items, TAKE_ITEMS_MAX / 2);
        }
        // If the current round-robin round yields no item, try once more. The second iteration starts a new
        // round, in which every group that is not paused may send.
        for _ in 0..2 {
            // Start a new round if the current one is finished. Also start it early, to fill the batch, if
            // few items remain in it and none is deferred, because no group then loses its turn.
            if self.in_round == 0 || (self.in_round < TAKE_ITEMS_MAX && self.deferred.is_empty()) {
                self.begin_round();
            }
            self.take_round(&mut items);
            if !items.is_empty() {
                break;
            }
        }
        self.take_commands(&mut items, TAKE_ITEMS_MAX);
        let charges = items.iter().map(Item::charge_bytes).sum::<usize>();
        self.building += charges;
        self.bytes -= charges;
        if self.items.is_empty() && self.items.capacity() > KEEP_CAPACITY {
            self.items = VecDeque::new();
        }
        Batch { items, round: self.round }
    }

    /// Moves queued forwarded commands into `items`, until it has `most` elements.
    fn take_commands(&mut self, items: &mut Vec<Item>, most: usize) {
        while items.len() < most {
            let Some(item) = self.commands.pop_front() else { break };
            match item.group().filter(|g| self.waits(*g)) {
                Some(group) => self.postpone(group, item),
                None => items.push(item),
            }
        }
        if self.commands.is_empty() && self.commands.capacity() > KEEP_CAPACITY {
            self.commands = VecDeque::new();
        }
    }

    /// Returns whether the group's next items must wait, because the group is paused during a fragmented
    /// message or has items deferred to a later round-robin round.
    fn waits(&self, group: GroupId) -> bool {
        self.deferred_counts.contains_key(&group) || self.paused.contains(&group)
    }

    fn take_round(&mut self, items: &mut Vec<Item>) {
        let n = self.in_round.min(TAKE_ITEMS_MAX - items.len());
        if self.deferred.is_empty() && self.paused.is_empty() {
            items.extend(self.items.drain(..n));
            self.in_round -= n;
            return;
        }
        while self.in_round > 0 && items.len() < TAKE_ITEMS_MAX {
            let Some(item) = self.items.pop_front() else { break };
            self.in_round -= 1;
            match item.group().filter(|g| self.waits(*g)) {
                Some(group) => self.postpone(group, item),
                None => items.push(item),
            }
        }
    }

    fn begin_round(&mut self) {
        self.round += 1;
        let mut stay = VecDeque::new();
        let mut first = Vec::new();
        for (group, item) in std::mem::take(&mut self.deferred) {
            if self.paused.contains(&group) {
                stay.push_back((group, item));
            } else {
                self.deferred_counts.remove(&group);
                first.push(item);
            }
        }
        self.deferred = stay;
        // Items deferred from an earlier round-robin round go ahead of newer ones.
        for item in first.into_iter().rev() {
            self.push_front(item);
        }
        self.in_round = self.items.len();
    }

    fn postpone(&mut self, group: GroupId, item: Item) {
        *self.deferred_counts.entry(group).or_default() += 1;
        self.deferred.push_back((group, item));
    }

    /// Puts back items that the frame builder took, to be sent in the next round-robin round.
    pub(super) fn postpone_all(&mut self, later: impl Iterator<Item = Item>) {
        for item in later {
            let charge = item.charge_bytes();
            self.building = self.building.saturating_sub(charge);
            self.bytes += charge;
            match item.group() {
                Some(group) => self.postpone(group, item),
                None => self.items.push_back(item),
            }
        }
    }

    /// Takes back the items that the frame builder did not send. Those in `first` return to the front of the
    /// queue, and those in `later` are deferred to the next round-robin round. Returns the length of `first`.
    pub(super) fn built(
        &mut self,
        first: impl DoubleEndedIterator<Item = Item>,
        later: impl Iterator<Item = Item>,
    ) -> usize {
        self.building = 0;
        let mut back = 0;
        for item in first.rev() {
            self.bytes += item.charge_bytes();
            self.in_round += usize::from(!matches!(item, Item::Proposal(_)));
            self.push_front(item);
            back += 1;
        }
        self.commands_last = back > 0 && !self.commands_last;
        self.postpone_all(later);
        back
    }

    /// Pauses the group's current and future items until [`Self::resume`].
    pub(super) fn stop(&mut self, group: GroupId) {
        self.paused.insert(group);
    }

    /// Unpauses `group`. Its messages are sent from the next round-robin round on.
    pub(super) fn resume(&mut self, group: GroupId) {
        self.paused.remove(&group);
    }

    /// Removes all items, in order within each group, and resets the queue.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Item> + use<> {
        let Self { items, commands, deferred, .. } = std::mem::take(self);
        deferred.into_iter().map(|(_, item)| item).chain(items).chain(commands)
    }
}

#[cfg(test)]
mod tests;
