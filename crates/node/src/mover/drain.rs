//! Delays the removal of a replica while its store still writes through it.
//!
//! The store stops using the replica when it has followed the registry, which a busy store does late. A removed replica would never
//! learn its commands' outcomes.

use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::Term;

/// A replica is removed once one leader has watched it for this time, and it has no command in flight.
const DELAY: Duration = Duration::from_secs(1);
/// A replica that keeps forwarding commands is removed after this time.
const TIMEOUT: Duration = Duration::from_secs(15);

/// A replica's recent responses and forwarded commands.
#[derive(Clone, Copy, Debug)]
pub(super) struct Activity {
    /// The replica has responded in this term, but not within the election timeout. One that has not responded yet may merely be
    /// slower than the others.
    pub(super) is_silent: bool,
    /// The time since its store last forwarded a command to this one, or asked about one.
    pub(super) since_forward: Option<Duration>,
    pub(super) election_timeout: Duration,
}

impl Activity {
    /// A store asks about a command in flight after each election timeout, up to a quarter of that late.
    fn may_have_commands(self) -> bool {
        self.since_forward.is_some_and(|it| it < DELAY.max(self.election_timeout * 3 / 2))
    }
}

/// The wait for one replica that is marked for removal.
#[derive(Debug)]
pub(super) struct Drain {
    began_at: Instant,
    /// This store's term as the leader. It knows nothing of the commands that other leaders have received.
    term: Term,
    watched_since: Instant,
}

impl Drain {
    pub(super) fn new(now: Instant, term: Term) -> Self {
        Self { began_at: now, term, watched_since: now }
    }

    /// Returns whether the leader of `term` may remove the replica.
    pub(super) fn is_over(&mut self, now: Instant, term: Term, activity: Activity) -> bool {
        if term != self.term {
            (self.term, self.watched_since) = (term, now);
        }
        let is_unused = now - self.watched_since >= DELAY && !activity.may_have_commands();
        is_unused || activity.is_silent || now - self.began_at >= TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: Activity = Activity { is_silent: false, since_forward: None, election_timeout: DELAY };

    #[test]
    fn each_new_leader_watches_the_replica_before_it_removes_it() {
        let start = Instant::now();
        let mut drain = Drain::new(start, Term(1));
        let polls = [(0, 1), (999, 1), (2_000, 3), (2_999, 3), (3_000, 3)];
        let is_over =
            polls.map(|(ms, term)| drain.is_over(start + Duration::from_millis(ms), Term(term), UNKNOWN));
        assert_eq!(is_over, [false, false, false, false, true]);
    }

    #[test]
    fn a_replica_stays_between_two_queries_about_a_slow_command() {
        let start = Instant::now();
        let is_over = |(timeout, since_forward)| {
            let election_timeout = Duration::from_millis(timeout);
            let since_forward = Some(Duration::from_millis(since_forward));
            let activity = Activity { is_silent: false, since_forward, election_timeout };
            Drain::new(start, Term(1)).is_over(start + TIMEOUT / 2, Term(1), activity)
        };
        assert_eq!([(1_000, 1_250), (4_000, 5_000), (100, 999)].map(is_over), [false; 3]);
        assert_eq!([(1_000, 1_500), (4_000, 6_000), (100, 1_000)].map(is_over), [true; 3]);
    }

    #[test]
    fn a_replica_in_use_stays_until_the_timeout_and_a_silent_one_goes_at_once() {
        let start = Instant::now();
        let mut drain = Drain::new(start, Term(1));
        let in_use = Activity { since_forward: Some(DELAY / 2), ..UNKNOWN };
        assert!(drain.is_over(start, Term(1), Activity { is_silent: true, ..in_use }));
        assert!(!drain.is_over(start + TIMEOUT / 2, Term(1), in_use));
        assert!(drain.is_over(start + TIMEOUT, Term(2), in_use));
    }
}
