//! Chooses moves for groups that have the right number of replicas: off lost and draining stores, across zones, and towards balance.
//!
//! The goals have a strict order, and no move for a later goal undoes an earlier one. So the plans converge.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::super::copysets::stores_of;
use super::super::move_record::MovePriority;
use super::super::records::{GroupRecord, ReplicaState};
use super::{MOVES_MAX, Planner};

/// A heavily loaded group moves between two stores only if their total weights (a measure of size and request
/// rate) differ by more than `1 / WEIGHT_GAP_DIVISOR` of the larger total.
const WEIGHT_GAP_DIVISOR: u64 = 4;

impl Planner<'_> {
    /// The stores that could get a replica of the group now.
    pub(super) fn targets<'s>(&'s self, group: &'s GroupRecord) -> impl Iterator<Item = u64> + 's {
        // Draining and nearly full stores get no new replicas, except of the keyspace named `default`
        // (`wished == 0`), which health probes read.
        let accepts = |store: u64| group.wished == 0 || self.registry.sites.accepts(store);
        let is_free = |store: u64| self.stays_up(store) && group.on(store).is_none();
        let may_grow = !self.is_held(group);
        self.load.keys().copied().filter(move |store| may_grow && is_free(*store) && accepts(*store))
    }

    /// Returns whether a store is up, and has no permit to stop.
    pub(super) fn stays_up(&self, store: u64) -> bool {
        self.observed.alive.contains(&store) && !self.permitted.contains(&store)
    }

    /// Returns whether a maintenance permit holds the group's replicas in place. It does not hold up the repair of a group that
    /// lacks a live voter.
    pub(super) fn is_held(&self, group: &GroupRecord) -> bool {
        let is_there = |store: u64| self.observed.alive.contains(&store) || self.permitted.contains(&store);
        self.permitted.iter().any(|store| group.on(*store).is_some())
            && group.voters().filter(|voter| is_there(voter.store)).count()
                >= self.registry.target_voters(group)
    }

    /// Counts the group's replicas in the zone of `store`. Ignores the replica on `except`, and replicas that are lost or leaving.
    pub(super) fn crowding(&self, group: &GroupRecord, store: u64, except: u64) -> usize {
        let staying = group.replicas.iter().filter(|replica| replica.state() != ReplicaState::Removing);
        let staying = staying.map(|replica| replica.store);
        let counts = |other: &u64| *other != except && self.takes(*other) && !self.lost.contains(other);
        self.registry.sites.in_zone_of(store, staying.filter(counts))
    }

    /// Returns whether a replica on `store` would be the group's only one in its preferred leader zone.
    pub(super) fn hosts_leader_zone(&self, group: &GroupRecord, store: u64, except: u64) -> bool {
        group.leader_zone() == Some(self.registry.sites.zone(store))
            && self.crowding(group, store, except) == 0
    }

    /// Picks the store for a new replica. `from` is the store whose replica it replaces, or 0 for an additional replica.
    pub(super) fn best_target(&self, group: &GroupRecord, from: u64) -> Option<u64> {
        let emptiest = self.targets(group).min_by_key(|to| (self.rank(group, from, *to), self.load[to]))?;
        let (rank, lowest) = (self.rank(group, from, emptiest), self.load[&emptiest]);
        let mut others = stores_of(group, from);
        others.retain(|store| self.takes(*store) && !self.lost.contains(store));
        let size = self.registry.target_voters(group);
        self.targets(group)
            .filter(|to| {
                self.rank(group, from, *to) == rank && self.load[to] <= lowest + self.move_slack(lowest)
            })
            .min_by_key(|to| (self.copysets.new_peers(size, *to, &others), self.load[to], *to))
    }

    /// Returns the imbalance that a move may cause or leave, if that saves a pair of peers. It is twice that of a new group, so that
    /// creations cause no moves to new peers.
    fn move_slack(&self, load: usize) -> usize {
        2 * self.copysets.slack(load)
    }

    /// Ranks the placement that results from moving the group's replica from `from` to `to`: first by the
    /// number of its other replicas in the target's zone, then by whether the target provides the preferred
    /// leader zone. Lower is better. `from == to` ranks the current placement.
    fn rank(&self, group: &GroupRecord, from: u64, to: u64) -> (usize, bool) {
        (self.crowding(group, to, from), !self.hosts_leader_zone(group, to, from))
    }

    /// Returns whether the group is stable enough to move for balance: all of its replicas are voters on stores that stay up.
    fn is_stable(&self, group: &GroupRecord) -> bool {
        group.voters().filter(|voter| self.stays_up(voter.store)).count() == group.replicas.len()
    }

    /// Returns the store that can take over the replica on `from` without a worse spread over zones, if `from` is draining.
    pub(super) fn drain_target(&self, group: &GroupRecord, from: u64) -> Option<u64> {
        let sites = &self.registry.sites;
        if !sites.is_draining(from) {
            return None;
        }
        let keeps_zones = |to: u64| self.crowding(group, to, from) <= self.crowding(group, from, from);
        self.best_target(group, from).filter(|to| !sites.is_draining(*to) && keeps_zones(*to))
    }

    /// Returns a move that the group needs, as `(from, to)`: off a lost store, off a draining store, or into a better zone.
    pub(super) fn needed_move(&self, group: &GroupRecord) -> Option<(u64, u64)> {
        let voters = || group.voters().map(|voter| voter.store);
        let removals = group.replicas.iter().filter(|it| it.state() == ReplicaState::Removing).count();
        if voters().count() + removals < group.replicas.len() || !group.has_quorum(&self.observed.alive) {
            return None;
        }
        let with_target = |from: u64| Some((from, self.best_target(group, from)?));
        // A rebuild does not wait for removals, because a removal can wait for the lost replica to take its vote.
        if let Some(from) = voters().find(|store| self.lost.contains(store)) {
            return with_target(from);
        }
        let sites = &self.registry.sites;
        if removals > 0 || sites.stores.is_empty() {
            return None;
        }
        let drained = voters().find_map(|from| Some((from, self.drain_target(group, from)?)));
        if drained.is_some() || !self.is_stable(group) {
            return drained;
        }
        let improves = |(from, to): &(u64, u64)| {
            !sites.is_draining(*to) && self.rank(group, *from, *to) < self.rank(group, *from, *from)
        };
        voters().filter_map(with_target).filter(improves).max_by_key(|(from, _)| self.load.get(from))
    }

    /// Returns the voters of a stable group that could move to `to` without a worse spread over zones.
    fn sources<'s>(&'s self, group: &'s GroupRecord, to: u64) -> impl Iterator<Item = u64> + 's {
        let may_move = group.on(to).is_none() && self.is_stable(group);
        let voters = group.voters().map(|voter| voter.store);
        voters.filter(move |from| may_move && self.rank(group, *from, to) <= self.rank(group, *from, *from))
    }

    /// Balances the stores. First moves the heaviest groups, one at a time, to even out the stores' weights
    /// (size and request rate). Then moves other groups to even out the replica counts.
    pub(super) fn balance(&mut self) {
        if self.busy || self.moves > 0 {
            return;
        }
        let registry = self.registry;
        let mut weights = BTreeMap::<u64, u64>::new();
        for (group, weight) in registry.sites.stores.values().flat_map(|site| &site.weights) {
            let known = weights.entry(*group).or_default();
            *known = (*known).max(*weight);
        }
        let accepts = |store: &u64| self.stays_up(*store) && registry.sites.accepts(*store);
        let mut targets: Vec<u64> = self.load.keys().copied().filter(accepts).collect();
        if let Some((group, from, to)) = self.move_by_weight(&weights, &targets) {
            return self.relocate(group, from, to, MovePriority::Balance);
        }
        targets.sort_by_key(|store| self.load[store]);
        let mut fixed: BTreeSet<u64> = weights.into_keys().collect();
        for to in targets {
            while self.moves < MOVES_MAX
                && let Some((group, from)) = self
                    .move_by_count(to, &fixed)
                    .and_then(|(group, from)| registry.groups.get(&group).map(|group| (group, from)))
            {
                fixed.insert(group.group);
                self.relocate(group, from, to, MovePriority::Balance);
            }
            // Stop once this store has received a move. The emptiest eligible store is filled before the next
            // one, so that no replica moves twice.
            if self.moves > 0 {
                return;
            }
        }
    }

    /// Finds a move to the store `to` that evens out the replica counts, as `(group, source store)`. Skips the groups in `fixed`.
    fn move_by_count(&self, to: u64, fixed: &BTreeSet<u64>) -> Option<(u64, u64)> {
        let threshold = self.load[&to] + 2;
        if self.load.values().all(|load| *load < threshold) {
            return None;
        }
        let load = |store: &u64| self.load.get(store).copied().unwrap_or(0);
        let total: usize = self.load.values().sum();
        let sorts = self.registry.groups.sorts();
        let sorts = sorts.filter(|(first, _)| first.voters().any(|voter| load(&voter.store) >= threshold));
        let candidates = sorts.flat_map(|(first, alike)| {
            self.sources(first, to).filter(|from| load(from) >= threshold).filter_map(move |from| {
                let cost = self.copyset_cost(first, alike.count(), from, to, load(&from) - threshold)?;
                let may_move =
                    |it: &&GroupRecord| !fixed.contains(&it.group) && !it.would_undo_request(from, to);
                // A store that gives replicas below the mean would have to get others back.
                let is_below_mean = load(&from) * self.load.len() <= total;
                let group = alike.each().find(may_move)?.group;
                Some((is_below_mean, cost, Reverse(load(&from)), group, Reverse(from)))
            })
        });
        candidates.min().map(|(.., group, Reverse(from))| (group, from))
    }

    /// Ranks a move for balance by its effect on the copysets; lower is better. `alike` counts the groups of the same placement: moving
    /// from a small set may end that set. Returns `None` if the move adds peers for an `excess` of replicas that is not worth it.
    fn copyset_cost(
        &self,
        group: &GroupRecord,
        alike: usize,
        from: u64,
        to: u64,
        excess: usize,
    ) -> Option<(usize, bool, usize)> {
        if !self.copysets.allow_slack() {
            return Some((0, false, 0));
        }
        let (others, size) = (stores_of(group, from), self.registry.target_voters(group));
        let new_peers = self.copysets.new_peers(size, to, &others);
        if self.copysets.lacks_peers(size, to) {
            return Some((usize::from(new_peers == 0), false, alike));
        }
        let is_worth_it = new_peers <= self.copysets.ending_peers(size, from, &others)
            || excess >= self.move_slack(self.load[&to]);
        is_worth_it.then(|| (new_peers, !self.copysets.has_set(to, &others), alike))
    }
}

impl<'a> Planner<'a> {
    /// Picks a large or busy group to move, as `(group, from, to)`. The move narrows the widest gap between
    /// two stores' total weights (size and request rate), without making the target heavier than the source.
    fn move_by_weight(
        &self,
        weights: &BTreeMap<u64, u64>,
        targets: &[u64],
    ) -> Option<(&'a GroupRecord, u64, u64)> {
        let registry = self.registry;
        let heavy = || weights.iter().filter_map(|(id, weight)| Some((registry.groups.get(id)?, *weight)));
        // Compute each store's total weight from the current placement. The totals that the stores report
        // would be stale for a minute after each move.
        let mut totals = BTreeMap::<u64, u64>::new();
        for (group, weight) in heavy() {
            for voter in group.voters() {
                let total = totals.entry(voter.store).or_default();
                *total = total.saturating_add(weight);
            }
        }
        let total = |store: u64| totals.get(&store).copied().unwrap_or(0);
        let mut best = None;
        let mut widest = 0;
        for (group, weight) in heavy() {
            for &to in targets {
                for from in self.sources(group, to).filter(|from| !group.would_undo_request(*from, to)) {
                    let gap = total(from).saturating_sub(total(to));
                    if gap > widest && gap / 2 >= weight.max(1) && gap > total(from) / WEIGHT_GAP_DIVISOR {
                        (best, widest) = (Some((group, from, to)), gap);
                    }
                }
            }
        }
        best
    }
}
