//! Keeps the replicas of a store that was paused, by SIGSTOP or by its hypervisor, from blaming their leaders.
//!
//! After a pause every election timer has expired, and the peers may have dropped their connections. A follower would then report its
//! leader as unreachable until the leader has dialled again, and the other voters would take that for a partial partition and move the
//! leadership. So replicas that do not lead wait for one election timeout, as they do after a start.

/// Detects the pauses of one shard. All times are in milliseconds of the node's clock.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    /// The start of the shard's previous iteration.
    ran_at: u64,
    /// The end of the wait after the last pause.
    waits_until: Option<u64>,
}

impl Pauses {
    /// Records an iteration that starts at `now`, and whose earliest timer was set for `due`.
    pub(crate) fn note_iteration(&mut self, now: u64, due: Option<u64>, election_timeout: u64) {
        let ran_at = std::mem::replace(&mut self.ran_at, now);
        let Some(due) = due.map(|due| due.max(ran_at)) else { return };
        // A shard that is always late must still hold elections, so waits have a gap between them.
        let may_wait = self.waits_until.is_none_or(|until| due >= until.saturating_add(election_timeout));
        if may_wait && now.saturating_sub(due) > election_timeout / 2 {
            self.waits_until = Some(now.saturating_add(election_timeout));
        }
    }

    /// Returns whether the shard has resumed too recently to judge its leaders.
    pub(crate) fn is_resuming(&self, now: u64) -> bool {
        self.waits_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u64 = 1_000;

    #[test]
    fn only_a_timer_that_fires_over_half_a_timeout_late_starts_a_wait() {
        let mut pauses = Pauses::default();
        // Idle, a timer that was set for the past, and a small delay.
        for (now, due) in [(60_000, None), (60_001, Some(10)), (60_700, Some(60_200))] {
            pauses.note_iteration(now, due, TIMEOUT);
            assert!(!pauses.is_resuming(now), "at {now}");
        }
        pauses.note_iteration(63_000, Some(60_800), TIMEOUT);
        assert_eq!([63_000, 63_999, 64_000].map(|now| pauses.is_resuming(now)), [true, true, false]);
    }

    #[test]
    fn a_shard_that_is_always_late_waits_in_at_most_half_of_its_iterations() {
        for late in [501, 900, 5_000] {
            let mut pauses = Pauses::default();
            let waits = (1..=100).filter(|n| {
                pauses.note_iteration(n * late, Some(0), TIMEOUT);
                pauses.is_resuming(n * late)
            });
            assert!((1..=50).contains(&waits.count()), "{late} ms late");
        }
    }
}
