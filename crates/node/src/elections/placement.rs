//! Transfers the leaderships of this store that belong on another one. `leader_policy.rs` decides, and this file finds the groups
//! to ask about and paces the transfers. The server and a managed store both run it.

mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pontoon_platform::task::in_order;
use pontoon_platform::time::Instant;
use pontoon_raft_core::status::FollowerState;
use pontoon_raft_core::types::{GroupId, StoreId};
use pontoon_transport::internal::probe;
use tokio::sync::watch;

use self::view::View;
pub use self::view::reported_leads;
use super::leader_policy::{Choice, Reason};
use crate::meta::{GroupRecord, Registry};
use crate::monitoring::log_digest::LogDigest;
use crate::mover::is_busy;
use crate::node::Node;

static TRANSFERS: LogDigest = LogDigest::new("more leaderships were transferred to better stores");

/// The pause after a step that found leaders to move, and after one that did not.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A pause is at least this many times as long as the search took, because a store may have 100,000 groups.
const PAUSE_FACTOR: u32 = 20;
/// The most transfers in one step for reasons above the balance, and for the balance. A transfer briefly stalls its
/// group, and costs as much as several writes.
const URGENT_MAX: usize = 32;
const OPTIONAL_MAX: usize = 4;
/// A store that leads many groups balances its count divided by this in one step, because the search costs more than that.
const BALANCED_DIVISOR: usize = 256;
/// The interval of the steps that balance, and the time for which a store must be underused first. Leaders move by themselves after
/// a restart, and the probes need that time to find a lossy link.
const BALANCE_INTERVAL: Duration = Duration::from_secs(2);
const IMBALANCE_MIN: Duration = Duration::from_secs(4);
/// A follower that lags by more than this many entries is not offered the leadership: writes would wait until
/// it had caught up.
const LAG_MAX: u64 = 256;
/// The delay between attempts to transfer a group's leadership doubles from `BACKOFF_MIN` to `BACKOFF_MAX`,
/// because each failed transfer stalls the group's writes.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

type Moves = BTreeMap<GroupId, (Reason, Vec<u64>)>;

#[derive(Debug, Default)]
struct Pacing {
    /// For each group that this store still leads after trying to transfer its leadership: the time of the
    /// next attempt, and the current back-off.
    retries: BTreeMap<GroupId, (Instant, Duration)>,
    /// The stores that the balance could give leaderships, each with the time since which that holds.
    underused_since: BTreeMap<u64, Instant>,
    balanced_at: Option<Instant>,
    /// The groups that the balance has offered in vain, each with the time of its last offer.
    offered_at: BTreeMap<GroupId, Instant>,
}

impl Pacing {
    /// Returns the `misplaced` groups whose back-off has ended, and doubles that back-off. Forgets all other groups.
    fn take_due(&mut self, mut misplaced: Moves, now: Instant) -> Moves {
        self.retries.retain(|group, _| misplaced.contains_key(group));
        misplaced.retain(|group, _| self.retries.get(group).is_none_or(|(at, _)| *at <= now));
        let due: Moves = misplaced.into_iter().take(URGENT_MAX).collect();
        for group in due.keys() {
            let backoff =
                self.retries.get(group).map_or(BACKOFF_MIN, |(_, last)| (*last * 2).min(BACKOFF_MAX));
            self.retries.insert(*group, (now + backoff, backoff));
        }
        due
    }

    /// Records the stores that are underused now, and forgets all others.
    fn note_underused(&mut self, stores: Vec<u64>, now: Instant) {
        let since = |store| (store, self.underused_since.get(&store).copied().unwrap_or(now));
        self.underused_since = stores.into_iter().map(since).collect();
    }

    /// Returns whether `store` has been underused for long enough to get leaderships.
    fn is_due(&self, store: u64, now: Instant) -> bool {
        self.underused_since.get(&store).is_some_and(|since| now >= *since + IMBALANCE_MIN)
    }

    /// Returns the first `most` transfers that `transfer` finds for the `groups`, and starts with those that have waited longest
    /// for an offer. A group may refuse offers for minutes, and must not block the others meanwhile.
    fn take_in_turn(
        &mut self,
        mut groups: Vec<GroupId>,
        most: usize,
        now: Instant,
        mut transfer: impl FnMut(GroupId) -> Option<Vec<u64>>,
    ) -> Moves {
        let offered = groups.iter().filter_map(|group| Some((*group, *self.offered_at.get(group)?)));
        self.offered_at = offered.collect();
        groups.sort_by_key(|group| self.offered_at.get(group).copied());
        let moves = groups.into_iter().filter_map(|group| Some((group, (Reason::Balance, transfer(group)?))));
        let moves: Moves = moves.take(most).collect();
        self.offered_at.extend(moves.keys().map(|group| (*group, now)));
        moves
    }

    /// Returns the transfers that even out the leader counts, if they are due.
    fn balance(&mut self, node: &Node, registry: &Registry, view: &mut View, now: Instant) -> Moves {
        if self.balanced_at.is_some_and(|at| now < at + BALANCE_INTERVAL) {
            return Moves::new();
        }
        self.balanced_at = Some(now);
        let mut stores = view.underused();
        if !stores.is_empty() && movable(node, registry, view, |it| it == Reason::Balance).next().is_none() {
            stores.clear();
        }
        self.note_underused(stores, now);
        let due: Vec<_> =
            self.underused_since.keys().copied().filter(|store| self.is_due(*store, now)).collect();
        if due.is_empty() {
            return Moves::new();
        }
        let most = OPTIONAL_MAX.max(view.leads() / BALANCED_DIVISOR);
        let groups = movable(node, registry, view, |it| it == Reason::Balance).map(GroupRecord::id).collect();
        // Each transfer changes the counts on which the next decision depends.
        self.take_in_turn(groups, most, now, |group| {
            match view.choose(registry, registry.groups.get(&group.0)?) {
                Choice::Move(Reason::Balance, to) if due.contains(&to[0]) => {
                    view.count_transfer(to[0]);
                    Some(to)
                }
                _ => None,
            }
        })
    }
}

/// Returns the groups that this store leads, and that should move for a reason that `counts`. Groups with the same replicas
/// and settings are decided together.
fn movable<'a: 'v, 'v>(
    node: &'a Node,
    registry: &'a Registry,
    view: &'v View,
    counts: fn(Reason) -> bool,
) -> impl Iterator<Item = &'a GroupRecord> + use<'a, 'v> {
    let moves = move |group: &GroupRecord| {
        group.on(node.store().0).is_some()
            && matches!(view.choose(registry, group), Choice::Move(reason, _) if counts(reason))
    };
    let alike = registry.groups.sorts().filter(move |(first, _)| moves(first)).flat_map(|(_, it)| it.each());
    // The registry's own group stays out of the balance: its leader does work that the counts do not show.
    let meta = registry.meta.iter().filter(move |meta| moves(meta) && !counts(Reason::Balance));
    alike.chain(meta).filter(|group| node.leads(group.id()))
}

/// Places the leaders of this store, for ever.
pub async fn place_leaders(node: Node, mut registry: watch::Receiver<Arc<Registry>>) {
    let mut pacing = Pacing::default();
    loop {
        let (now, current) = (Instant::now(), Arc::clone(&registry.borrow_and_update()));
        node.advertise_groups_led(node.groups_led() as u64);
        if node.health_of(node.store()).has_slow_disk {
            node.transport().note_disk_trouble();
        }
        let mut view = View::new(&node, &current);
        let misplaced =
            movable(&node, &current, &view, |reason| reason < Reason::Balance).filter_map(|group| {
                let Choice::Move(reason, to) = view.choose(&current, group) else { return None };
                Some((group.id(), (reason, to)))
            });
        let mut moves = pacing.take_due(misplaced.collect(), now);
        if is_busy(&current) {
            pacing.underused_since.clear();
        } else {
            moves.extend(pacing.balance(&node, &current, &mut view, now));
        }
        drop(current);
        // A link that loses a third of its packets still answers every other probe in time, so each step probes the next targets.
        pacing.underused_since.keys().for_each(|store| probe(node.transport(), StoreId(*store)));
        let is_probing = pacing.underused_since.keys().any(|store| !pacing.is_due(*store, now));
        let (took, is_idle) = (now.elapsed(), moves.is_empty() && !is_probing);
        for (group, (reason, successors)) in moves {
            offer(&node, group, reason, &successors).await;
        }
        tokio::time::sleep(BUSY_INTERVAL.max(took * PAUSE_FACTOR)).await;
        if is_idle && let Ok(Err(_)) = tokio::time::timeout(IDLE_INTERVAL, in_order(registry.changed())).await
        {
            std::future::pending::<()>().await;
        }
    }
}

/// Offers the leadership to one of the `successors` that is up to date.
async fn offer(node: &Node, group: GroupId, reason: Reason, successors: &[u64]) {
    let Some(status) = node.group_status(group).await.map(|status| status.core) else { return };
    let followers = status.followers.iter().filter(|follower| {
        successors.contains(&follower.id.store.0)
            && follower.state != FollowerState::Snapshot
            && follower.match_index.0 + LAG_MAX >= status.commit_index.0
    });
    let current: Vec<StoreId> = followers.map(|follower| follower.id.store).collect();
    // Choose the successor by group id, which spreads the leaderships over the candidates.
    let successor = current.get((group.0 % current.len().max(1) as u64) as usize);
    let Some(to) = successor.filter(|_| status.transferring_to.is_none()) else { return };
    // An offer is refused for ten minutes if the successor lost the leadership in a partial partition, which may have healed
    // long ago. A drain cannot wait for that.
    let begun = match reason <= Reason::Drain {
        true => node.try_transfer_leadership(group, Some(*to)).await,
        false => node.try_offer_leadership(group, *to).await,
    };
    match begun {
        Ok(()) if TRANSFERS.should_log() => {
            tracing::info!(%group, %to, ?reason, "transferring the leadership");
        }
        Ok(()) => tracing::debug!(%group, %to, ?reason, "transferring the leadership"),
        Err(error) => tracing::debug!(%group, %error, "cannot transfer the leadership yet"),
    }
}

/// Says why this store leads `group`, or why the leadership is about to move. The text continues a sentence that begins with the
/// store's name.
#[must_use]
pub fn why_it_leads(node: &Node, registry: &Registry, group: &GroupRecord) -> String {
    let view = View::new(node, registry);
    let latency = |store| view.quorum_latency(group, store).unwrap_or_default().as_millis();
    let (own, zone) = (latency(node.store().0), group.leader_zone().unwrap_or_default());
    match view.choose(registry, group) {
        Choice::Stay(Some(Reason::SlowDisk)) => "leads, because another store has a slow disk".into(),
        Choice::Stay(Some(Reason::Unsteady)) => {
            "leads, because another store's disk or links have failed repeatedly".into()
        }
        Choice::Stay(Some(Reason::LeaderZone)) => format!("leads, because it is in the leader zone {zone}"),
        Choice::Stay(Some(Reason::Latency)) => {
            format!("leads, because its latency to a quorum is among the lowest ({own} ms)")
        }
        Choice::Stay(_) => "leads; no other store is a better place, and the leaders are in balance".into(),
        Choice::Move(reason, to) => {
            let why = match reason {
                Reason::HangingDisk => "its disk hangs".into(),
                Reason::Drain => "it is being drained".into(),
                Reason::SlowDisk => "its disk is slow".into(),
                Reason::Unsteady => "its disk or links have failed repeatedly".into(),
                Reason::LeaderZone => format!("it is outside the leader zone {zone}"),
                Reason::Latency => {
                    format!(
                        "its latency to a quorum is {own} ms, and another store's is {} ms",
                        latency(to[0])
                    )
                }
                Reason::Balance => "it leads more than its share of the groups".into(),
            };
            format!("leads, but may hand over, because {why}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(count: u64) -> Moves {
        (0..count).map(|group| (GroupId(group), (Reason::Drain, vec![2]))).collect()
    }

    #[test]
    fn a_failing_handover_backs_off_and_starts_over_after_a_success() {
        let (mut pacing, start) = (Pacing::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let attempts: Vec<_> =
            (0..200).filter(|second| !pacing.take_due(groups(1), at(*second)).is_empty()).collect();
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(pacing.take_due(groups(0), at(200)).is_empty());
        assert_eq!(pacing.take_due(groups(1), at(201)), groups(1));
        assert_eq!(pacing.take_due(groups(1), at(202)), groups(1));
    }

    #[test]
    fn each_store_waits_for_the_balance_from_its_own_return() {
        let (mut pacing, start) = (Pacing::default(), Instant::now());
        let rounds = [vec![2], vec![2], vec![2, 3], vec![2], vec![2, 3], vec![2, 3], vec![3]];
        let due = (0..).zip(rounds).map(|(round, stores)| {
            let now = start + BALANCE_INTERVAL * round;
            pacing.note_underused(stores, now);
            [2, 3].map(|store| u8::from(pacing.is_due(store, now)))
        });
        assert_eq!(Vec::from_iter(due), [[0, 0], [0, 0], [1, 0], [1, 0], [1, 0], [1, 0], [0, 1]]);
    }

    #[test]
    fn groups_that_refuse_the_balance_do_not_block_the_others() {
        let (mut pacing, start) = (Pacing::default(), Instant::now());
        let offers = [0, 1, 2, 3].map(|round| {
            let (groups, now) = ((1..=5).map(GroupId).collect(), start + BALANCE_INTERVAL * round);
            let moves = pacing.take_in_turn(groups, 2, now, |_| Some(vec![2]));
            Vec::from_iter(moves.into_keys().map(|group| group.0))
        });
        assert_eq!(offers, [[1, 2], [3, 4], [1, 5], [2, 3]]);
    }

    #[test]
    fn groups_in_back_off_do_not_starve_the_others() {
        let (mut pacing, now, count) = (Pacing::default(), Instant::now(), URGENT_MAX as u64 + 1);
        assert_eq!(pacing.take_due(groups(count), now).len(), URGENT_MAX);
        assert!(pacing.take_due(groups(count), now).into_keys().eq([GroupId(count - 1)]));
    }
}
