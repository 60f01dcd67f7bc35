//! Detects that most of a leader's requests come through one other store. That store would save a round trip on each of them if
//! it led the group. The node only reports this ([`Node::forwarded_groups`](crate::Node::forwarded_groups)), and moves no leader.

use pontoon_raft_core::types::StoreId;

/// A store is reported at this score. It is high enough that clients which pick stores at random rarely reach it.
const SCORE_MIN: u8 = 16;
/// The score is capped, so that it soon falls when the clients move.
const SCORE_MAX: u8 = 32;
/// A request at the leader's own store lowers the score by this much, so the other store needs four times as many.
const LOCAL_WEIGHT: u8 = 4;
/// A store is reported only once it has had a score for this long, so that a short burst is not enough.
const STEADY_MS: u64 = 3_000;
/// Nothing is reported for this long after a leadership transfer. That keeps an operator's choice, and limits how often a group's
/// leader moves.
const HOLD_MS: u64 = 600_000;

/// A leader's running majority vote (Boyer-Moore) among the stores that receive its group's requests.
#[derive(Debug, Default)]
pub(crate) struct RequestSource {
    /// The store that has the score.
    candidate: Option<StoreId>,
    score: u8,
    /// The time from which the candidate may be reported.
    steady_at: u64,
    held_until: u64,
    is_reported: bool,
}

/// An event that can change the store that a [`RequestSource`] reports.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SourceEvent {
    /// A client of this store has sent a command or a linearizable read.
    Local,
    /// This leader has received a command from another store.
    Forwarded(StoreId),
    /// The group's role or leader has changed, or a transfer was refused.
    Reset,
    /// This replica has begun a leadership transfer, or was asked to take the leadership.
    Transfer,
}

impl RequestSource {
    /// Returns the store that receives most of the requests, unless it is this one.
    pub(crate) fn reported(&self) -> Option<StoreId> {
        self.candidate.filter(|_| self.is_reported)
    }

    /// Records an event, and returns whether the result of [`Self::reported`] has changed.
    pub(crate) fn note(&mut self, event: SourceEvent, now: u64) -> bool {
        match event {
            SourceEvent::Local => self.score = self.score.saturating_sub(LOCAL_WEIGHT),
            SourceEvent::Forwarded(from) if self.score == 0 => {
                (self.candidate, self.score, self.steady_at) = (Some(from), 1, now + STEADY_MS);
            }
            SourceEvent::Forwarded(from) if self.candidate == Some(from) => {
                self.score = SCORE_MAX.min(self.score + 1);
            }
            SourceEvent::Forwarded(_) => self.score -= 1,
            SourceEvent::Reset => self.score = 0,
            SourceEvent::Transfer => (self.score, self.held_until) = (0, now + HOLD_MS),
        }
        let is_reported = self.score >= SCORE_MIN && now >= self.steady_at.max(self.held_until);
        std::mem::replace(&mut self.is_reported, is_reported) != is_reported
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::SourceEvent::{Forwarded, Local, Reset, Transfer};
    use super::*;

    const TWO: SourceEvent = Forwarded(StoreId(2));
    const THREE: SourceEvent = Forwarded(StoreId(3));

    /// Repeats `pattern` with one event in each step of `times`, and returns the changes of the reported store.
    fn changes(
        source: &mut RequestSource,
        pattern: &[SourceEvent],
        times: Range<u64>,
        step_ms: usize,
    ) -> Vec<(u64, Option<u64>)> {
        let events = times.step_by(step_ms).zip(pattern.iter().cycle());
        let change = |(now, event): (u64, &SourceEvent)| {
            source.note(*event, now).then(|| (now, source.reported().map(|store| store.0)))
        };
        events.filter_map(change).collect()
    }

    fn in_a_minute(pattern: &[SourceEvent], step_ms: usize) -> Vec<(u64, Option<u64>)> {
        changes(&mut RequestSource::default(), pattern, 0..60_000, step_ms)
    }

    #[test]
    fn a_store_is_reported_after_enough_commands_and_enough_time() {
        assert_eq!(in_a_minute(&[TWO], 1_000), [(15_000, Some(2))]);
        assert_eq!(in_a_minute(&[TWO], 1), [(3_000, Some(2))]);
    }

    #[test]
    fn clients_that_spread_their_requests_are_never_reported() {
        for pattern in [&[Local, TWO, THREE][..], &[Local, TWO], &[TWO, THREE], &[TWO, TWO, TWO, TWO, Local]]
        {
            assert_eq!(in_a_minute(pattern, 1), [], "{pattern:?}");
        }
    }

    #[test]
    fn a_few_requests_through_other_stores_do_not_hide_the_main_one() {
        let pattern = [[TWO; 10].as_slice(), &[Local, THREE]].concat();
        assert_eq!(in_a_minute(&pattern, 1), [(3_000, Some(2))]);
    }

    #[test]
    fn the_report_follows_clients_that_move() {
        let mut source = RequestSource::default();
        assert_eq!(changes(&mut source, &[TWO], 0..10_000, 1), [(3_000, Some(2))]);
        assert_eq!(changes(&mut source, &[THREE], 10_000..20_000, 1), [(10_016, None), (13_032, Some(3))]);
        assert_eq!(changes(&mut source, &[Local], 20_000..30_000, 1), [(20_004, None)]);
    }

    #[test]
    fn a_transfer_suspends_reports_for_ten_minutes_even_across_a_change_of_role() {
        let mut source = RequestSource::default();
        assert_eq!(changes(&mut source, &[TWO], 0..5_000, 100), [(3_000, Some(2))]);
        assert_eq!(changes(&mut source, &[Transfer, Reset], 5_000..5_002, 1), [(5_000, None)]);
        assert_eq!(changes(&mut source, &[TWO], 6_000..700_000, 100), [(605_000, Some(2))]);
    }
}
