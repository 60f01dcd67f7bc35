//! Exponential back-off for reopening replicas whose state machines have failed. The cause may be transient, but a
//! replica that keeps failing must not keep the store busy.

use std::collections::BTreeMap;
use std::time::Duration;

use pontoon_platform::time::Instant;
use pontoon_raft_core::types::GroupId;

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// For each failed replica, the time it was last reopened and its current back-off.
#[derive(Debug, Default)]
pub struct ReopenBackoff(BTreeMap<GroupId, (Instant, Duration)>);

impl ReopenBackoff {
    /// Returns whether a failed replica should be reopened now, and records the attempt if so.
    pub(crate) fn is_due(&mut self, group: GroupId, now: Instant) -> bool {
        // The back-off of a replica ends if it has not failed again for a while.
        let is_recent =
            |(at, backoff): &(Instant, Duration)| now.duration_since(*at) < 2 * *backoff + BACKOFF_MAX;
        if !self.0.contains_key(&group) && self.0.len().is_power_of_two() {
            self.0.retain(|_, attempt| is_recent(attempt));
        }
        let backoff = match self.0.get(&group).filter(|attempt| is_recent(attempt)) {
            Some((at, backoff)) if now.duration_since(*at) < *backoff => return false,
            Some((_, backoff)) => (2 * *backoff).min(BACKOFF_MAX),
            None => BACKOFF_MIN,
        };
        self.0.insert(group, (now, backoff));
        true
    }

    /// Returns whether the replica has failed repeatedly, which points to a bad state and not to a transient fault.
    pub(crate) fn has_failed_again(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|(_, backoff)| *backoff > BACKOFF_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_keeps_failing_backs_off() {
        let (mut backoff, group, begin) = (ReopenBackoff::default(), GroupId(7), Instant::now());
        let mut opened = Vec::new();
        for second in 0..300 {
            let now = begin + Duration::from_secs(second);
            if backoff.is_due(group, now) {
                opened.push(second);
            }
        }
        assert_eq!(opened, [0, 1, 3, 7, 15, 31, 63, 123, 183, 243]);
        assert!(backoff.has_failed_again(group));
        assert!(backoff.is_due(GroupId(8), begin + Duration::from_secs(300)), "each for itself");
        assert!(!backoff.has_failed_again(GroupId(8)));
        let later = begin + Duration::from_secs(3_000);
        assert!(
            backoff.is_due(group, later) && backoff.is_due(group, later + BACKOFF_MIN),
            "a new beginning"
        );
    }
}
