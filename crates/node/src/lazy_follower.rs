//! Lazy followers: a follower whose state no client uses applies its entries late, and in larger batches.
//!
//! Clients often reach a group through one store. The other followers must have each entry on disk at once, but need not
//! apply it at once. Such a follower holds committed entries back for up to a second, and asks its leader not to send
//! commit notifications. It votes and acknowledges as usual, so durability and availability do not change.
//!
//! A state machine opts in with a [`Demand`], through which its readers report their use. The first request to a lazy
//! follower waits until it has caught up, or until a short timeout ([`Node::catch_up`](crate::Node::catch_up)).

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use pontoon_raft_core::types::{GroupId, LogIndex};

/// A follower turns lazy once entries have been committed for this long, with no pause of [`STREAK_PAUSE_MS`] or more.
const STREAK_MS: u64 = 500;
const STREAK_PAUSE_MS: u64 = 750;
/// A follower does not turn lazy for this long after a client has used it. Catching up costs a round trip, which clients
/// that spread their requests over all stores should not pay.
const USED_MS: u64 = 5_000;
/// Held entries are applied with the first commit in each period of this length, and after this time at the latest. Each group's
/// periods have their own phase. Otherwise groups that became busy together would apply their entries in one burst for ever.
const HOLD_MS: u64 = 1_000;
/// 2^64 over the golden ratio. Its multiples spread regular sequences of group ids evenly (Fibonacci hashing).
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
/// Held entries are applied once there are this many, or they have this size. Catching up then takes about a millisecond.
const HELD_ENTRIES_MAX: u64 = 64;
const HELD_BYTES_MAX: u64 = 256 << 10;
/// A lazy follower renews its request for no commit notifications at this interval.
const RENEW_MS: u64 = 1_000;
/// The leader honours such a request for this long. The limit covers the loss of the message that withdraws it.
pub(crate) const UNOBSERVED_MS: u64 = 3 * RENEW_MS;

/// Tells a group's shard whether clients use the local state, and tells them whether it may lag.
///
/// Readers set `is_used` and then read `may_lag`, and the shard does the opposite. So if the shard holds an entry back
/// while a reader arrives, at least one of them notices.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Demand {
    is_used: AtomicBool,
    may_lag: AtomicBool,
}

impl Demand {
    /// Records that a client reads the state, or waits for it to change.
    pub fn note_use(&self) {
        if !self.is_used.load(Ordering::SeqCst) {
            self.is_used.store(true, Ordering::SeqCst);
        }
    }

    /// Returns whether a reader must call [`Node::catch_up`](crate::Node::catch_up) first.
    #[must_use]
    pub fn may_lag(&self) -> bool {
        self.may_lag.load(Ordering::SeqCst)
    }

    pub(crate) fn note_caught_up(&self) {
        self.may_lag.store(false, Ordering::SeqCst);
    }
}

/// A shard's record of the committed entries that one replica holds back.
#[derive(Debug, Default)]
pub(crate) struct LazyFollower {
    phase_ms: u64,
    /// The held entries, and the time at which the first was committed.
    held: Option<(Range<LogIndex>, u64)>,
    /// Entries are applied at once until this time.
    eager_until: u64,
    /// The time at which the current streak of commits ends, unless it continues.
    streak_ends: u64,
    /// The time at which the request for no commit notifications is due again.
    renew_at: u64,
}

impl LazyFollower {
    pub(crate) fn new(group: GroupId) -> Self {
        let phase_ms = group.0.wrapping_mul(GOLDEN_RATIO) / u64::MAX.div_ceil(HOLD_MS);
        Self { phase_ms, ..Self::default() }
    }

    /// Makes the replica apply its entries at once, at least for a moment.
    pub(crate) fn interrupt(&mut self, now: u64) {
        self.eager_until = self.eager_until.max(now + STREAK_MS);
    }

    /// Forgets the held entries, because the state that they follow is lost.
    pub(crate) fn discard(&mut self) {
        self.held = None;
    }

    /// Adds newly committed entries.
    pub(crate) fn add(&mut self, committed: Range<LogIndex>, demand: &Demand, now: u64) {
        if now >= std::mem::replace(&mut self.streak_ends, now + STREAK_PAUSE_MS) {
            self.interrupt(now);
        }
        if now >= self.eager_until {
            demand.may_lag.store(true, Ordering::SeqCst);
        }
        if demand.is_used.swap(false, Ordering::SeqCst) {
            self.eager_until = now + USED_MS;
        }
        let (held, _) = self.held.get_or_insert((committed.start..committed.end, now));
        held.end = committed.end;
    }

    /// Returns the entries to apply now. `bytes` is about the size of all entries that are not applied yet.
    pub(crate) fn take_due(&mut self, bytes: u64, now: u64) -> Option<Range<LogIndex>> {
        let period = |at: u64| (at + self.phase_ms) / HOLD_MS;
        let is_due = |(range, since): &mut (Range<LogIndex>, u64)| {
            now < self.eager_until
                || period(now) > period(*since)
                || range.end.0 - range.start.0 >= HELD_ENTRIES_MAX
                || bytes >= HELD_BYTES_MAX
        };
        self.held.take_if(is_due).map(|(range, _)| range)
    }

    /// Returns whether the replica holds entries back, or would if they were committed now.
    pub(crate) fn is_lazy(&self, now: u64) -> bool {
        (self.eager_until..self.streak_ends).contains(&now)
    }

    /// Returns whether to ask the leader for no commit notifications now.
    pub(crate) fn renews(&mut self, demand: &Demand, now: u64) -> bool {
        // A reader withdraws the request by catching up, which it does only if `may_lag` is set.
        let renews = now >= self.renew_at && self.is_lazy(now) && demand.may_lag();
        if renews {
            self.renew_at = now + RENEW_MS;
        }
        renews
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.held.as_ref().map(|(_, since)| since + HOLD_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower that is given one entry at a time.
    #[derive(Default)]
    struct Follower {
        lazy: LazyFollower,
        demand: Demand,
        last: u64,
    }

    impl Follower {
        /// Commits an entry at each of the times, and returns how many entries are applied then.
        fn commit(&mut self, times: impl IntoIterator<Item = u64>) -> Vec<u64> {
            let commit = |now| {
                self.last += 1;
                self.lazy.add(LogIndex(self.last)..LogIndex(self.last + 1), &self.demand, now);
                let due = self.lazy.take_due(0, now);
                assert!(due.is_some() || self.demand.may_lag(), "readers must know of held entries");
                due.map_or(0, |range| range.end.0 - range.start.0)
            };
            times.into_iter().map(commit).collect()
        }
    }

    fn every(step: usize, times: Range<u64>) -> impl Iterator<Item = u64> {
        times.step_by(step)
    }

    #[test]
    fn an_unused_follower_applies_four_writes_a_second_in_one_batch() {
        let mut follower = Follower::default();
        assert_eq!(follower.commit(every(250, 0..2750)), [1, 1, 0, 0, 3, 0, 0, 0, 4, 0, 0]);
        assert_eq!(follower.lazy.next_deadline(), Some(3250));
        assert_eq!(follower.lazy.take_due(0, 3250), Some(LogIndex(10)..LogIndex(12)));
        assert_eq!(follower.lazy.next_deadline(), None);
    }

    #[test]
    fn groups_that_begin_to_write_together_apply_their_batches_at_different_times() {
        // A store may be a lazy follower of every third group only.
        for stride in [1, 3] {
            let mut by_quarter = [0; 4];
            for group in (0..1200).step_by(stride) {
                let mut follower =
                    Follower { lazy: LazyFollower::new(GroupId(group)), ..Follower::default() };
                follower.commit(every(250, 0..3000));
                let applied = follower.commit(every(250, 3000..4000));
                assert_eq!(applied.iter().max(), Some(&4));
                by_quarter.iter_mut().zip(applied).for_each(|(sum, applied)| *sum += applied);
            }
            let mean = 1200 / stride as u64;
            assert!(by_quarter.iter().all(|sum| sum.abs_diff(mean) < mean / 10), "{by_quarter:?}");
        }
    }

    #[test]
    fn occasional_writes_and_short_bursts_are_never_held() {
        let mut follower = Follower::default();
        assert!(
            follower.commit(every(750, 0..10_000).chain(20_000..20_500)).iter().all(|applied| *applied == 1)
        );
        assert!(!follower.demand.may_lag());
    }

    #[test]
    fn a_use_ends_the_holding_for_five_seconds() {
        let mut follower = Follower::default();
        follower.commit(every(250, 0..1750));
        follower.demand.note_use();
        assert_eq!(follower.commit([1750]), [3]);
        assert!(follower.commit(every(250, 2000..6750)).iter().all(|applied| *applied == 1));
        assert!(!follower.lazy.renews(&follower.demand, 6749));
        assert_eq!(follower.commit([6750]), [0]);
    }

    #[test]
    fn held_entries_are_bounded_in_number_and_size() {
        let mut follower = Follower::default();
        assert_eq!(follower.commit(0..2002).into_iter().max(), Some(HELD_ENTRIES_MAX));
        assert!(follower.lazy.take_due(HELD_BYTES_MAX - 1, 2001).is_none());
        assert!(follower.lazy.take_due(HELD_BYTES_MAX, 2001).is_some());
    }

    #[test]
    fn the_leader_is_asked_once_a_second_and_only_while_readers_catch_up() {
        let mut follower = Follower::default();
        let renews = |now: &u64| {
            follower.commit([*now]);
            follower.lazy.renews(&follower.demand, *now)
        };
        assert_eq!(every(100, 0..3500).filter(renews).collect::<Vec<_>>(), [500, 1500, 2500]);
        follower.demand.note_caught_up();
        assert!(!follower.lazy.renews(&follower.demand, 3500));
    }
}
