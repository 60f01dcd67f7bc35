//! Tracks which revisions are recent, in constant memory: the revisions at which the last two 30-second epochs began.

use std::time::Duration;

use pontoon_platform::time::Instant;

const EPOCH_SECONDS: u64 = 30;
/// The shortest time window over which write rates are computed. A few writes just after the replica was opened
/// would otherwise give an absurd rate.
const WINDOW_MIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Recent {
    /// The time at which the first 30-second epoch began.
    opened: Instant,
    epoch: u64,
    /// The keyspace's revisions at the beginning of the current 30-second epoch, and of the one before it.
    at_epoch: i64,
    at_previous: i64,
    latest: i64,
}

impl Recent {
    pub(super) fn new(revision: i64, now: Instant) -> Self {
        Self { opened: now, epoch: 0, at_epoch: revision, at_previous: revision, latest: revision }
    }

    fn advance(&mut self, now: Instant) {
        let epoch = now.saturating_duration_since(self.opened).as_secs() / EPOCH_SECONDS;
        if epoch > self.epoch {
            self.at_previous = if epoch == self.epoch + 1 { self.at_epoch } else { self.latest };
            (self.epoch, self.at_epoch) = (epoch, self.latest);
        }
    }

    /// Records that the revisions up to `revision` have been applied.
    pub(super) fn record(&mut self, revision: i64, now: Instant) {
        self.advance(now);
        self.latest = revision;
    }

    /// Returns the keyspace's revision at the beginning of the previous 30-second epoch, and the time since then.
    pub(super) fn window(&mut self, now: Instant) -> (i64, Duration) {
        self.advance(now);
        let began = self.opened + Duration::from_secs(self.epoch.saturating_sub(1) * EPOCH_SECONDS);
        (self.at_previous, now.saturating_duration_since(began).max(WINDOW_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_holds_exactly_the_writes_of_its_period() {
        let opened = Instant::now();
        let at = |seconds| opened + Duration::from_secs(seconds);
        let (mut recent, mut written) = (Recent::new(1, opened), Vec::new());
        for second in 1..400 {
            if (5..100).contains(&second) || second == 250 {
                written.push(second);
                recent.record(1 + written.len() as i64, at(second));
            }
            if second % 7 == 0 || second > 300 {
                let (revision, duration) = recent.window(at(second));
                assert!((second.min(30)..60).contains(&duration.as_secs()), "{second}: {duration:?}");
                let older = written.iter().filter(|time| **time < second - duration.as_secs()).count();
                assert_eq!(revision, 1 + older as i64, "{second}");
            }
        }
    }
}
