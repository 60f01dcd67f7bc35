//! Hands over the leaderships that this store should not hold: all of them while it is drained or its disk is slow, and
//! otherwise those of keyspaces that prefer another zone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pontoon_node::Node;
use pontoon_node::meta::{GroupRecord, Registry};
use pontoon_platform::time::Instant;
use pontoon_raft_core::status::FollowerState;
use pontoon_raft_core::types::{GroupId, StoreId};

use crate::net::liveness::reached;

/// The most leadership transfers that one call of `step` attempts.
const ATTEMPTS_MAX: usize = 64;
/// A follower that lags by more than this many entries is not offered the leadership: writes would wait until
/// it had caught up.
const LAG_MAX: u64 = 256;
/// The delay between attempts to transfer a group's leadership doubles from `BACKOFF_MIN` to `BACKOFF_MAX`,
/// because each failed transfer stalls the group's writes.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A scan of the groups for leaders on the wrong store is followed by a pause of this many times its
/// duration.
const PAUSE_FACTOR: u32 = 20;

/// A peer that reports a disk wait of at least this long counts as slow. It is the log store's threshold for a slow sync.
const SLOW_DISK_WAIT: Duration = Duration::from_millis(200);

/// Returns whether this store's disk is persistently slow.
pub(crate) fn has_slow_disk(node: &Node) -> bool {
    node.log().slow_sync_micros() > 0
}

/// Returns the stores whose disks are slow, including this one.
pub(crate) fn slow_stores(node: &Node) -> BTreeSet<u64> {
    let links = node.transport().links();
    let peers = links.iter().filter(|link| link.disk_waits >= SLOW_DISK_WAIT).map(|link| link.store.0);
    peers.chain(has_slow_disk(node).then(|| node.store().0)).collect()
}

/// The state of the task that transfers away the leaderships that this store should not hold: its cool-down
/// and each group's back-off.
#[derive(Debug, Default)]
pub(crate) struct LeaderPlacement {
    /// Set if a scan for leaderships on the wrong store was skipped, or if the last one found any.
    is_pending: bool,
    paused_until: Option<Instant>,
    /// For each group that this store still leads after trying to transfer its leadership: the time of the
    /// next attempt, and the current back-off.
    retries: BTreeMap<GroupId, (Instant, Duration)>,
}

impl LeaderPlacement {
    /// Returns whether leaderships may still be on the wrong store, so that `step` must run again even if
    /// nothing changes.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Starts up to [`ATTEMPTS_MAX`] transfers of leaderships that this store should not hold, because it is
    /// being drained, its disk is slow, or the keyspace prefers another zone.
    pub(crate) async fn step(&mut self, node: &Node, registry: &Registry) {
        let now = Instant::now();
        self.is_pending = !registry.sites.stores.is_empty() || has_slow_disk(node);
        if !self.is_pending || self.paused_until.is_some_and(|until| now < until) {
            return;
        }
        let misplaced = misplaced(node, registry);
        self.paused_until = Some(Instant::now() + now.elapsed() * PAUSE_FACTOR);
        self.is_pending = !misplaced.is_empty();
        for group in self.take_due(&misplaced, now) {
            offer(node, group, &misplaced[&group]).await;
        }
    }

    /// Returns the `misplaced` groups (led by the wrong store) whose back-off between leadership transfers
    /// has ended, and doubles that back-off. Forgets the back-off of groups that are not misplaced.
    fn take_due(&mut self, misplaced: &BTreeMap<GroupId, Vec<u64>>, now: Instant) -> Vec<GroupId> {
        self.retries.retain(|group, _| misplaced.contains_key(group));
        let is_due = |group: &GroupId| self.retries.get(group).is_none_or(|(at, _)| *at <= now);
        let due: Vec<_> = misplaced.keys().copied().filter(is_due).take(ATTEMPTS_MAX).collect();
        for group in &due {
            let backoff =
                self.retries.get(group).map_or(BACKOFF_MIN, |(_, last)| (*last * 2).min(BACKOFF_MAX));
            self.retries.insert(*group, (now + backoff, backoff));
        }
        due
    }
}

/// Returns whether a store may be offered leaderships. One with a full disk would decline them.
pub(crate) fn is_fit(registry: &Registry, reached: &BTreeSet<u64>, store: u64) -> bool {
    reached.contains(&store)
        && registry.sites.accepts(store)
        && registry.stores.get(&store).is_some_and(|record| record.stays())
}

/// Returns the stores that should lead the group instead of `own`. The result is empty if `own` may stay the leader.
fn successors(
    registry: &Registry,
    group: &GroupRecord,
    own: u64,
    reached: &BTreeSet<u64>,
    slow: &BTreeSet<u64>,
) -> Vec<u64> {
    let sites = &registry.sites;
    let is_preferred = |store: u64| group.leader_zone() == Some(sites.zone(store));
    let voters = group.voters().map(|voter| voter.store);
    let mut successors: Vec<u64> = voters.filter(|store| is_fit(registry, reached, *store)).collect();
    let has_fast = successors.iter().any(|store| !slow.contains(store));
    // Only a drain moves a leadership to a slow disk, and only if there is no other.
    successors.retain(|store| !slow.contains(store) || (sites.is_draining(own) && !has_fast));
    let has_preferred = successors.iter().any(|store| is_preferred(*store));
    let must_go = sites.is_draining(own) || slow.contains(&own) || (has_preferred && !is_preferred(own));
    successors.retain(|store| must_go && (!has_preferred || is_preferred(*store)));
    successors
}

/// Returns the groups that this store leads and should not, each with the stores that should lead it instead.
fn misplaced(node: &Node, registry: &Registry) -> BTreeMap<GroupId, Vec<u64>> {
    let (own, reached) = (node.store().0, reached(&node.transport().links()));
    let slow = slow_stores(node);
    let successors = |group: &GroupRecord| successors(registry, group, own, &reached, &slow);
    let sorts =
        registry.groups.sorts().filter(|(first, _)| first.on(own).is_some() && !successors(first).is_empty());
    let groups = sorts.flat_map(|(_, alike)| alike.each()).chain(&registry.meta);
    let led = groups.filter(|group| node.leads(group.id())).map(|group| (group.id(), successors(group)));
    led.filter(|(_, successors)| !successors.is_empty()).collect()
}

/// Offers the leadership to one of the `successors` that is up to date.
async fn offer(node: &Node, group: GroupId, successors: &[u64]) {
    let Some(status) = node.group_status(group).await.map(|status| status.core) else { return };
    let followers = status.followers.iter().filter(|follower| {
        successors.contains(&follower.id.store.0)
            && follower.state != FollowerState::Snapshot
            && follower.match_index.0 + LAG_MAX >= status.commit_index.0
    });
    let current: Vec<StoreId> = followers.map(|follower| follower.id.store).collect();
    // Choose the successor by group id, which spreads the leaderships over the candidates.
    let successor = current.get((group.0 % current.len().max(1) as u64) as usize);
    if let Some(successor) = successor.filter(|_| status.transferring_to.is_none())
        && let Err(error) = node.offer_leadership(group, *successor).await
    {
        tracing::debug!(%group, error, "cannot transfer the leadership yet");
    }
}

#[cfg(test)]
mod tests {
    use pontoon_node::meta::{DEFAULT_GROUP, Site, StoreRecord};

    use super::*;

    fn groups(count: u64) -> BTreeMap<GroupId, Vec<u64>> {
        (0..count).map(|group| (GroupId(group), vec![2])).collect()
    }

    #[test]
    fn a_failing_handover_backs_off_and_starts_over_after_a_success() {
        let (mut leader_placement, start) = (LeaderPlacement::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let attempts: Vec<_> = (0..200)
            .filter(|second| !leader_placement.take_due(&groups(1), at(*second)).is_empty())
            .collect();
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(leader_placement.take_due(&groups(0), at(200)).is_empty());
        assert_eq!(leader_placement.take_due(&groups(1), at(201)), [GroupId(0)]);
        assert_eq!(leader_placement.take_due(&groups(1), at(202)), [GroupId(0)]);
    }

    #[test]
    fn groups_in_back_off_do_not_starve_the_others() {
        let (mut leader_placement, now) = (LeaderPlacement::default(), Instant::now());
        let all = groups(ATTEMPTS_MAX as u64 + 1);
        assert_eq!(leader_placement.take_due(&all, now).len(), ATTEMPTS_MAX);
        assert_eq!(leader_placement.take_due(&all, now), [GroupId(ATTEMPTS_MAX as u64)]);
    }

    #[test]
    fn a_store_that_is_full_or_down_is_not_offered_a_leadership() {
        let mut registry =
            Registry::bootstrap((1..=4).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        registry.sites.stores.insert(1, Site { draining: true, ..Site::default() });
        registry.sites.stores.insert(2, Site { low_space: true, ..Site::default() });
        assert_eq!(
            successors(&registry, &registry.groups[&DEFAULT_GROUP.0], 1, &[2, 3].into(), &[].into()),
            [3]
        );
    }

    #[test]
    fn a_leader_with_a_slow_disk_yields_only_to_a_fast_one() {
        let registry =
            Registry::bootstrap((1..=3).map(|store| StoreRecord { store, ..StoreRecord::default() }));
        let with_slow = |slow: &[u64]| {
            successors(
                &registry,
                &registry.groups[&DEFAULT_GROUP.0],
                1,
                &[2, 3].into(),
                &slow.iter().copied().collect(),
            )
        };
        assert_eq!(with_slow(&[1]), [2, 3]);
        assert_eq!(with_slow(&[1, 2]), [3]);
        assert!(with_slow(&[1, 2, 3]).is_empty() && with_slow(&[2]).is_empty());
    }
}
