//! Decides where a group's leader belongs. Pure.
//!
//! This is the only leader policy. `placement.rs` asks it about all reasons. A replica whose disk hangs also asks by itself
//! (`hand_over.rs`), so that a node without a registry needs no placement task for that.
//!
//! The reasons are ranked, and a lower one chooses only among the stores that all higher ones accept. A leader moves only for
//! a clear gain, and never to a store that a higher reason would move it from, so leaders do not move back and forth.

use std::time::Duration;

use crate::peers::health::StoreHealth;

/// The balance always tolerates a difference of up to this many leaderships between two stores, so that an operator's manual
/// transfer is not undone.
const DIFFERENCE_MIN: usize = 8;
/// It also tolerates a difference of up to the higher count divided by this.
const DIFFERENCE_DIVISOR: usize = 4;
/// A leader leaves a store whose latency to a quorum exceeds the best by half, and by at least this much. It moves to a store
/// only within half of that margin.
const LATENCY_MARGIN_MIN: Duration = Duration::from_millis(20);

/// The reasons for a leader's place, highest rank first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// The store's disk hangs, and those of a quorum are clearly better.
    HangingDisk,
    /// An operator drains the store.
    Drain,
    /// The store's syncs are slow.
    SlowDisk,
    /// The store's disk or links have failed repeatedly in the last minutes.
    Unsteady,
    /// The store is outside the group's leader zone.
    LeaderZone,
    /// The store is far from a quorum.
    Latency,
    /// The store leads more than its share of the groups.
    Balance,
}

/// A store with a voter of the group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// The store's id.
    pub(crate) store: u64,
    /// The state of its disk and links.
    pub(crate) health: StoreHealth,
    /// Whether its disk hangs. The group's election timer may make that so before `health` does.
    pub(crate) has_hanging_disk: bool,
    /// The store stays in the cluster, and accepts new work.
    pub(crate) may_take_over: bool,
    /// An operator drains the store.
    pub(crate) is_draining: bool,
    /// The group has a leader zone, and the store is in another.
    pub(crate) is_outside_leader_zone: bool,
    /// The round-trip time to the nearest majority of the group's voters, if it is known.
    pub(crate) quorum_latency: Option<Duration>,
    /// The number of groups that the store leads.
    pub(crate) leads: usize,
}

impl Candidate {
    /// Returns a store of which only the health is known.
    #[must_use]
    pub(crate) fn new(store: u64, health: StoreHealth) -> Self {
        Self {
            store,
            health,
            has_hanging_disk: health.has_hanging_disk(),
            may_take_over: true,
            ..Self::default()
        }
    }

    /// The store's faults, by the rank of their reasons.
    fn faults(&self) -> [bool; 4] {
        [self.is_draining, self.health.has_slow_disk, self.health.is_unsteady, self.is_outside_leader_zone]
    }

    /// Returns whether the store can take part in an election without delay.
    fn can_vote(&self) -> bool {
        self.health.is_responsive() && !self.has_hanging_disk
    }
}

const FAULTS: [Reason; 4] = [Reason::Drain, Reason::SlowDisk, Reason::Unsteady, Reason::LeaderZone];

/// The policy's decision about one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// The leader stays. The reason is the highest by which its store is better than another one that could take over.
    Stay(Option<Reason>),
    /// The leader moves to one of these equally good stores.
    Move(Reason, Vec<u64>),
}

/// Returns whether a store that leads `mine` groups leads too many compared with one that leads `theirs`.
#[must_use]
pub(crate) fn is_uneven(mine: usize, theirs: usize) -> bool {
    mine.saturating_sub(theirs) > DIFFERENCE_MIN.max(mine / DIFFERENCE_DIVISOR)
}

/// Decides whether the `leader` of a group stays, or moves to one of the `others`. `trusts_latencies` says that the links have been
/// up for long enough that their round-trip times justify a move.
#[must_use]
pub(crate) fn choose(leader: &Candidate, others: &[Candidate], trusts_latencies: bool) -> Choice {
    let is_quorum = |voters: usize| 2 * voters > others.len() + 1;
    if leader.has_hanging_disk {
        let better: Vec<_> = others
            .iter()
            .filter(|other| other.health.has_better_disk_than(leader.health.disk_wait))
            .collect();
        // Even a store that should take no new work is better than this one.
        let rank = |it: &Candidate| (!it.may_take_over, it.faults());
        let best = better.iter().map(|it| rank(it)).min();
        let successors = better.iter().filter(|it| Some(rank(it)) == best).map(|it| it.store).collect();
        return if is_quorum(better.len()) {
            Choice::Move(Reason::HangingDisk, successors)
        } else {
            Choice::Stay(None)
        };
    }
    // The election after a transfer would wait for a stalled disk, or fail.
    if !is_quorum(1 + others.iter().filter(|other| other.can_vote()).count()) {
        return Choice::Stay(None);
    }
    // A store with late probes may lose many packets, and would soon lose the leadership again. It takes over only from a leader
    // that must leave, and only if no other store can.
    let is_willing = |other: &&Candidate| other.may_take_over && other.can_vote();
    let must_leave = leader.is_draining || leader.health.has_slow_disk || leader.health.is_unsteady;
    let accepts_late = must_leave && others.iter().filter(is_willing).all(|it| it.health.has_late_probes);
    let available =
        || others.iter().filter(is_willing).filter(|other| accepts_late || !other.health.has_late_probes);
    let Some(fewest) = available().map(Candidate::faults).min() else { return Choice::Stay(None) };
    let fault_between = |a: [bool; 4], b: [bool; 4]| (0..4).find(|n| a[*n] != b[*n]).map(|n| FAULTS[n]);
    if leader.faults() < fewest {
        return Choice::Stay(fault_between(leader.faults(), fewest));
    }
    let mut best: Vec<_> = available().filter(|other| other.faults() == fewest).collect();
    let worst_fault = available().filter_map(|other| fault_between(other.faults(), fewest)).min();
    let fault = fault_between(leader.faults(), fewest);

    let rivals = best.iter().copied().chain(fault.is_none().then_some(leader));
    let nearest = rivals.filter_map(|it| it.quorum_latency).min().unwrap_or_default();
    let margin = LATENCY_MARGIN_MIN.max(nearest / 2);
    let exceeds =
        |it: &Candidate, margin| it.quorum_latency.is_some_and(|latency| latency > nearest + margin);
    let has_distant = best.extract_if(.., |other| exceeds(other, margin / 2)).count() > 0;
    let is_distant = trusts_latencies && exceeds(leader, margin);
    if let Some(reason) = fault.or_else(|| is_distant.then_some(Reason::Latency)) {
        return Choice::Move(reason, best.iter().map(|other| other.store).collect());
    }

    let least = best.iter().min_by_key(|other| (other.leads, other.store));
    if let Some(least) = least.filter(|least| is_uneven(leader.leads, least.leads)) {
        return Choice::Move(Reason::Balance, vec![least.store]);
    }
    Choice::Stay(worst_fault.or_else(|| has_distant.then_some(Reason::Latency)))
}

#[cfg(test)]
mod tests;
