//! Clients that ask too often whether the server is still there.
//!
//! gRPC's keep-alive is a ping, which the other side answers at once; a client with a wrong setting sends them for ever. etcd takes
//! one in 5 s and ends the connection of a client that sends more: GOAWAY with ENHANCE_YOUR_CALM and `too_many_pings`, upon which gRPC
//! libraries connect again and ask half as often. The rule here is gRPC's own: a ping that comes sooner than [`INTERVAL_MIN`] after the
//! last one is a strike, the third strike too many. When the server has sent headers or data since the last ping, strikes are forgotten:
//! libraries measure lines by such pings. Unlike etcd, a client may also ask while it has no request under way: some pools do.

use std::time::{Duration, Instant};

/// As in etcd (`--grpc-keepalive-min-time`).
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// As in gRPC: a ping may be late on its way and the next one not.
const STRIKES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Judge {
    last: Option<Instant>,
    strikes: u32,
    /// The server has sent headers or data since the last ping.
    pub(crate) answered: bool,
}

impl Judge {
    /// A ping has come; `false` if it is one too many.
    pub(crate) fn ping(&mut self, now: Instant) -> bool {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.answered) {
            self.strikes = 0;
        } else if last.is_some_and(|last| now.saturating_duration_since(last) < INTERVAL_MIN) {
            self.strikes += 1;
        }
        self.strikes <= STRIKES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_third_hasty_ping_is_too_many_unless_something_was_answered() {
        let t = Instant::now();
        let second = |n: u64| t + Duration::from_secs(n);
        let mut judge = Judge::default();
        assert!((0..100).all(|n| judge.ping(second(5 * n))), "one in five seconds is welcome");
        let mut judge = Judge::default();
        assert_eq!([0, 1, 2, 3].map(|n| judge.ping(second(n))), [true, true, true, false]);
        let mut judge = Judge::default();
        for n in 0..100 {
            judge.answered = n % 3 == 0;
            assert!(judge.ping(second(0)), "who gets answers may measure");
        }
    }
}
