//! The per-follower retransmission timeout.

/// The maximum retransmission timeout of appends, in heartbeat intervals. It bounds the time to detect a loss
/// that the transport did not report.
const INTERVALS_MAX: u64 = 64;

/// A retransmission timeout in the style of RFC 6298: it follows the measured round-trip time and doubles with each
/// retry. Appends queue behind other groups' traffic, so on a slow link they are usually late rather than lost, and a
/// short timeout would congest the link with probes.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetransmitTimeout {
    /// The last measured round-trip time, in milliseconds.
    took: u64,
    /// The number of retransmissions since the follower's last response to an append.
    asked: u32,
}

impl RetransmitTimeout {
    /// The current timeout in milliseconds, for a heartbeat interval of `interval` milliseconds.
    pub(crate) fn ms(&self, interval: u64) -> u64 {
        let first = interval.max(self.took.saturating_mul(2));
        first.saturating_mul(1 << self.asked.min(16)).min(interval.saturating_mul(INTERVALS_MAX))
    }

    pub(crate) fn asks(&mut self) {
        self.asked = self.asked.saturating_add(1);
    }

    /// Records the follower's response to an append: resets the retransmission back-off and, if `sent_at` is
    /// known, updates the round-trip time.
    pub(crate) fn answered(&mut self, sent_at: Option<u64>, now: u64) {
        self.asked = 0;
        self.took = sent_at.map_or(self.took, |at| now.saturating_sub(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_with_each_retry_and_tracks_the_round_trip_time() {
        let mut retransmit = RetransmitTimeout::default();
        let mut all = Vec::new();
        for _ in 0..8 {
            all.push(retransmit.ms(100));
            retransmit.asks();
        }
        assert_eq!(all, [100, 200, 400, 800, 1600, 3200, 6400, 6400]);
        retransmit.answered(Some(1000), 2500);
        assert_eq!(retransmit.ms(100), 3000);
        retransmit.asks();
        retransmit.answered(None, 9000);
        assert_eq!(retransmit.ms(100), 3000);
        retransmit.answered(Some(9000), 9001);
        assert_eq!(retransmit.ms(100), 100);
    }
}
