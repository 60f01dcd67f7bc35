//! Plans replica placement. The planner is pure: from the registry and the stores' liveness it derives the next few steps, which the
//! groups' leaders carry out (`replicas.rs`). It keeps no state, so a new leader of the meta group continues where the last one stopped.
//!
//! Groups are planned in the order of their [`MovePriority`]. For each group, in this order:
//! - A replica on a departing store is removed once the remaining stores have enough voters. If the store was kicked and is down, and
//!   no store can replace the replica, it goes at once, unless it is the last voter.
//! - A group with too few replicas gets one in its least used zone, on a store with few replicas (`copysets.rs`).
//! - A group with too many voters loses one.
//! - A replica moves off a lost or draining store, or into a better zone (`planner/moves.rs`). The new replica joins first,
//!   and names the voter that it replaces. The group's leader swaps the two in one joint configuration (`mover.rs`).
//! - A deleted group is dropped when its grace period ends.
//! - When no group needs one of these steps, replicas move to balance the stores. That undoes no requested move.
//!
//! While a store has a maintenance permit, it gets no new replica, and its groups get one only if they lack a live voter.
//! They lose no live voter to another store's removal.
//!
//! Groups with the same placement need the same steps. The planner stops at the first group of such a class that needs no
//! step, so a plan costs the same for a hundred groups and for a hundred thousand.
//!
//! The meta group has a replica on every store, and up to [`VOTERS_MAX`](super::VOTERS_MAX) of them vote (`planner/voters.rs`). A
//! departing store loses that replica last, because it learns the other steps through it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::commands::meta_command::{Change, DeleteGroup, ForgetStore, MoveReplica, Step};
use super::copysets::{Copysets, stores_of};
use super::move_record::MovePriority;
use super::records::{GroupRecord, Registry, ReplicaRecord, ReplicaState, StoreRecord, StoreState};

mod moves;
mod voters;

/// The most new replicas that catch up concurrently, over all groups. Most are small and cost little but latency; a store sends
/// only two large snapshots at a time. Only repairs count against a repair, so it never waits for a drain of large keyspaces.
/// Repairs get this many for each store that is gone, because the stores have different peers.
const MOVES_MAX: usize = 16;
/// The most registry changes in one placement plan, which the meta group commits as one batch.
const STEPS_MAX: usize = 64;

/// What the planner knows besides the registry: the stores' liveness and the time, as seen by the leader of
/// the registry's Raft group.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The stores that the meta group's leader can reach, including its own.
    pub alive: BTreeSet<u64>,
    /// The time up to which soft-deleted groups have expired, in milliseconds since 1970.
    pub now_ms: u64,
}

/// Returns the next registry changes that move the replicas towards their desired placement; none if the
/// placement is right or has to wait.
#[must_use]
pub fn plan(registry: &Registry, observed: &Observed) -> Vec<Change> {
    plan_rebuilding(registry, observed, &BTreeSet::new())
}

/// Counts the replicas on a store that are moving, or that the planner will move off it.
#[must_use]
pub fn movable_replicas(registry: &Registry, observed: &Observed, store: u64) -> usize {
    let none = BTreeSet::new();
    // A permit only delays the moves.
    let planner = Planner { permitted: BTreeSet::new(), ..Planner::new(registry, observed, &none) };
    let is_movable = |group: &GroupRecord| {
        let is_moving = group.voters().count() != group.replicas.len()
            || group.replicas.len() > registry.target_voters(group);
        group.on(store).is_some() && (is_moving || planner.drain_target(group, store).is_some())
    };
    registry.groups.sorts().filter(|(first, _)| is_movable(first)).map(|(_, alike)| alike.count()).sum()
}

/// Like [`plan`], and rebuilds the replicas of the `lost` stores elsewhere. Those stores stay members.
#[must_use]
pub fn plan_rebuilding(registry: &Registry, observed: &Observed, lost: &BTreeSet<u64>) -> Vec<Change> {
    let mut planner = Planner::new(registry, observed, lost);
    planner.retired();
    planner.meta();
    planner.groups();
    planner.balance();
    planner.forget();
    planner.steps.truncate(STEPS_MAX);
    planner.steps
}

struct Planner<'a> {
    registry: &'a Registry,
    observed: &'a Observed,
    /// The member stores that have been down long enough for their replicas to be rebuilt on other stores.
    lost: &'a BTreeSet<u64>,
    /// The stores that have a maintenance permit.
    permitted: BTreeSet<u64>,
    /// The stores that accept new replicas, each with the replica count that it will have after the planned
    /// changes.
    load: BTreeMap<u64, usize>,
    /// The copysets, including those of the planned changes.
    copysets: Copysets,
    /// The number of new replicas that are catching up with their leaders, across all groups.
    moves: usize,
    /// The number of those that repair their groups.
    repairs: usize,
    /// Set if some group needs repair or a move, which suspends balancing.
    busy: bool,
    steps: Vec<Change>,
}

fn is(replica: &ReplicaRecord, states: &[ReplicaState]) -> bool {
    states.contains(&replica.state())
}

impl<'a> Planner<'a> {
    fn new(registry: &'a Registry, observed: &'a Observed, lost: &'a BTreeSet<u64>) -> Self {
        let takes = registry.stores.values().filter(|s| s.stays() && !s.learner);
        let load = takes.map(|s| (s.store, 0)).collect();
        let permitted = registry.permits().map(|(store, _)| store).collect();
        let (moves, repairs, busy, steps) = (0, 0, false, Vec::new());
        let copysets = Copysets::of(registry);
        let mut planner =
            Self { registry, observed, lost, permitted, load, copysets, moves, repairs, busy, steps };
        for (first, alike) in registry.groups.sorts() {
            for replica in
                first.replicas.iter().filter(|r| is(r, &[ReplicaState::Voter, ReplicaState::Joining]))
            {
                if let Some(n) = planner.load.get_mut(&replica.store) {
                    *n += alike.count();
                }
                // Count only the replica moves that can make progress, so that a stuck one does not use up the
                // limit on concurrent moves.
                if planner.is_catching_up(first, replica) {
                    // The move of a sound replica repairs nothing, even if its group needs a repair too.
                    let priority = match planner.counts(replica.replaces) {
                        true => MovePriority::Drain,
                        false => planner.priority(first),
                    };
                    planner.take_slots(priority, alike.count());
                }
            }
        }
        planner
    }

    fn is_catching_up(&self, group: &GroupRecord, replica: &ReplicaRecord) -> bool {
        let alive = &self.observed.alive;
        is(replica, &[ReplicaState::Joining]) && group.has_quorum(alive) && alive.contains(&replica.store)
    }

    /// Returns whether a replica on this store counts towards its group's redundancy.
    fn counts(&self, store: u64) -> bool {
        !self.lost.contains(&store) && (self.takes(store) || self.observed.alive.contains(&store))
    }

    /// Returns the priority of any move that the group needs.
    fn priority(&self, group: &GroupRecord) -> MovePriority {
        let voters = || group.voters().map(|voter| voter.store);
        if voters().filter(|store| self.counts(*store)).count() < self.registry.target_voters(group) {
            MovePriority::Repair
        } else if group.replicas.iter().any(|replica| !self.takes(replica.store)) {
            MovePriority::Removal
        } else if voters().any(|store| self.registry.sites.is_draining(store)) {
            MovePriority::Drain
        } else {
            MovePriority::Zone
        }
    }

    fn has_slot(&self, priority: MovePriority) -> bool {
        if priority != MovePriority::Repair {
            return self.moves < MOVES_MAX;
        }
        let is_gone = |store: &&StoreRecord| {
            self.lost.contains(&store.store) || (store.goes() && !self.observed.alive.contains(&store.store))
        };
        self.repairs < MOVES_MAX * self.registry.stores.values().filter(is_gone).count().max(1)
    }

    fn take_slots(&mut self, priority: MovePriority, count: usize) {
        self.moves += count;
        if priority == MovePriority::Repair {
            self.repairs += count;
        }
    }

    fn step(&mut self, group: &GroupRecord, store: u64, number: u64, step: Step) {
        let change = MoveReplica {
            group: group.group,
            store,
            number,
            step: step as i32,
            version: self.version(group),
            ..MoveReplica::default()
        };
        self.steps.push(Change::MoveReplica(change));
    }

    /// Returns the version that the group's registry record will have after the replica changes planned so
    /// far.
    fn version(&self, group: &GroupRecord) -> u64 {
        let of_it = |c: &&Change| matches!(c, Change::MoveReplica(m) if m.group == group.group);
        group.version + self.steps.iter().rev().take_while(of_it).count() as u64
    }

    fn remove(&mut self, group: &GroupRecord, replica: &ReplicaRecord) {
        if let Some(n) = self.load.get_mut(&replica.store) {
            *n = n.saturating_sub(1);
        }
        self.step(group, replica.store, replica.number, Step::Remove);
    }

    /// Plans a new replica on the store `to`. Once it is a voter, it replaces the replica on the store
    /// `from`, unless that is 0.
    fn relocate(&mut self, group: &GroupRecord, from: u64, to: u64, priority: MovePriority) {
        *self.load.entry(to).or_default() += 1;
        self.take_slots(priority, 1);
        if !group.is_cluster_wide() {
            self.copysets.add([stores_of(group, from), vec![to]].concat(), 1);
        }
        self.step(group, to, group.next_number, Step::Place);
        if let Some(Change::MoveReplica(step)) = self.steps.last_mut() {
            (step.replaces, step.priority) = (from, priority as i32);
        }
        if let Some(n) = self.load.get_mut(&from) {
            *n = n.saturating_sub(1);
        }
    }

    fn takes(&self, store: u64) -> bool {
        self.load.contains_key(&store)
    }

    /// Picks the voter to remove from a group that has too many.
    fn surplus<'r>(&self, group: &'r GroupRecord) -> Option<&'r ReplicaRecord> {
        let voters = || group.voters().filter(|r| self.takes(r.store));
        let replaced = voters().find(|r| voters().any(|new| new.replaces == r.store));
        // Prefer a voter that is down or about to stop: removing a live voter could leave the group without a quorum.
        let rank = |r: &&ReplicaRecord| {
            let is_down = (!self.observed.alive.contains(&r.store), !self.stays_up(r.store));
            let zone =
                (self.crowding(group, r.store, r.store), !self.hosts_leader_zone(group, r.store, r.store));
            let is_draining = self.registry.sites.is_draining(r.store);
            (
                is_down,
                zone,
                is_draining,
                !group.is_pinned_to(r.store),
                self.load.get(&r.store),
                r.number,
                r.store,
            )
        };
        replaced.or_else(|| voters().max_by_key(rank))
    }

    /// Permanently deletes soft-deleted groups whose grace period has ended, or that lost their quorum when a
    /// store was forcibly removed. A group without a quorum cannot move its replicas, so it would block the
    /// removal of that store.
    fn retired(&mut self) {
        let (registry, observed) = (self.registry, self.observed);
        let is_over = |group: &&GroupRecord| group.retired.is_some_and(|r| r.until_ms <= observed.now_ms);
        let is_lost = |replica: &&ReplicaRecord| {
            let host = registry.stores.get(&replica.store);
            host.is_some_and(|s| s.state() == StoreState::Kicked) && !observed.alive.contains(&replica.store)
        };
        let decides = |group: &GroupRecord| {
            let lost = group.voters().filter(is_lost).count();
            lost == 0 || 2 * lost < group.voters().count()
        };
        let undecided =
            registry.groups.sorts().filter(|(first, _)| first.retired.is_some() && !decides(first));
        let undecided = undecided.flat_map(|(_, alike)| alike.each()).filter(|group| !is_over(group));
        let over = registry.groups.retired().take_while(is_over).chain(undecided);
        let delete = |group: &GroupRecord| DeleteGroup { name: group.name.clone(), group: group.group };
        self.steps.extend(over.take(STEPS_MAX).map(delete).map(Change::DeleteGroup));
    }

    fn groups(&mut self) {
        let sorts = self.registry.groups.sorts();
        let mut sorts = Vec::from_iter(sorts.map(|(first, alike)| (self.priority(first), alike)));
        sorts.sort_by_key(|(priority, alike)| (*priority, Reverse(alike.count())));
        for sorts in sorts.chunk_by(|a, b| a.0 == b.0) {
            // The classes take turns, so that the moves have different leaders and targets.
            let mut turns = Vec::from_iter(sorts.iter().map(|(priority, alike)| (*priority, alike.each())));
            while !turns.is_empty() {
                turns.retain_mut(|(priority, groups)| {
                    let planned = self.steps.len();
                    let Some(group) = groups.next() else { return false };
                    self.group(group, *priority);
                    // If the planner has no change for this group, it has none for any other group with the same
                    // replica placement.
                    self.steps.len() > planned && planned < STEPS_MAX
                });
            }
        }
    }

    fn group(&mut self, group: &GroupRecord, priority: MovePriority) {
        let wished = self.registry.target_voters(group);
        let planned = self.steps.len();
        let good = group.voters().filter(|r| self.takes(r.store)).count();
        let coming =
            |r: &&ReplicaRecord| self.takes(r.store) && is(r, &[ReplicaState::Voter, ReplicaState::Joining]);
        let here = group.replicas.iter().filter(coming).count();
        // Counts the voters that remain after the removals planned so far, so that no plan removes the last
        // one.
        let mut voters = group.voters().count();
        for replica in &group.replicas {
            let is_stranded = is(replica, &[ReplicaState::Joining]) && self.lost.contains(&replica.store);
            if (self.takes(replica.store) && !is_stranded) || is(replica, &[ReplicaState::Removing]) {
                continue;
            }
            self.busy = true;
            if !is(replica, &[ReplicaState::Voter]) {
                self.remove(group, replica);
                continue;
            }
            let host = self.registry.stores.get(&replica.store);
            let leaves = host.is_some_and(|s| s.state() == StoreState::Leaving);
            let is_up = self.observed.alive.contains(&replica.store);
            let is_replaced = good >= wished.max(1) && !(is_up && self.is_held(group));
            if is_replaced || (voters > 1 && !leaves && !is_up && !self.can_rebuild(group, here < wished)) {
                voters -= 1;
                self.remove(group, replica);
            }
        }
        if here < wished {
            self.busy = true;
            // The new replica replaces a voter on a departing store, unless this plan has just removed voters.
            let is_replaced =
                |old: &ReplicaRecord| group.replicas.iter().any(|new| new.replaces == old.store);
            let departing = group.voters().find(|old| !self.takes(old.store) && !is_replaced(old));
            let from = departing.filter(|_| self.steps.len() == planned).map_or(0, |old| old.store);
            if self.has_slot(priority)
                && let Some(store) = self.best_target(group, 0)
            {
                self.relocate(group, from, store, priority);
            }
        } else if good > wished {
            self.busy = true;
            // Remove one voter at a time, so that a voter that is down has left the configuration before a
            // live one does.
            let is_removing = group.replicas.iter().any(|r| is(r, &[ReplicaState::Removing]));
            if !is_removing && let Some(replica) = self.surplus(group) {
                self.remove(group, replica);
            }
        } else if here > wished {
            // The group has an extra replica that is still joining, so a replica move is in progress.
            self.busy = true;
        } else if let Some((from, to)) = self.needed_move(group).filter(|_| good == voters) {
            self.busy = true;
            if self.has_slot(priority) {
                self.relocate(group, from, to, priority);
            }
        }
    }

    /// Returns whether a new replica of the group is catching up, or could start to if the group `lacks_replica`.
    fn can_rebuild(&self, group: &GroupRecord, lacks_replica: bool) -> bool {
        group.replicas.iter().any(|new| self.takes(new.store) && self.is_catching_up(group, new))
            || (lacks_replica
                && group.has_quorum(&self.observed.alive)
                && self.targets(group).next().is_some())
    }

    fn forget(&mut self) {
        for store in self.registry.stores.values().filter(|s| s.goes()) {
            if self.registry.group_sorts().all(|g| g.on(store.store).is_none()) {
                self.steps.push(Change::ForgetStore(ForgetStore { store: store.store }));
            }
        }
    }
}

#[cfg(test)]
mod tests;
