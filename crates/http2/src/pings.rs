//! Enforces the minimum interval between a client's pings.
//!
//! gRPC's keep-alive is a ping that the peer acknowledges at once, and a misconfigured client sends them continuously. etcd
//! allows one per 5 s, and disconnects a client that sends more: GOAWAY with ENHANCE_YOUR_CALM and `too_many_pings`. gRPC
//! libraries then reconnect and double their interval. This module uses gRPC's rule: a ping sooner than [`INTERVAL_MIN`]
//! after the last one is a strike, and the third strike ends the connection. Strikes are reset if the server has sent
//! headers or data since the last ping, because libraries use such pings to estimate the bandwidth-delay product. Unlike in
//! etcd, a client may also ping with no request in flight, as some connection pools do.

use std::time::{Duration, Instant};

/// The minimum interval between a client's pings, as in etcd (`--grpc-keepalive-min-time`).
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The number of too-early pings that are tolerated, as in gRPC. It allows for jitter: a delayed ping may
/// arrive shortly before the next one.
const STRIKES_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct PingPolicy {
    last: Option<Instant>,
    strikes: u32,
    /// The server has sent headers or data since the last ping.
    pub(crate) answered: bool,
}

impl PingPolicy {
    /// Records a ping from the client. Returns `false` if the client pings too often and must be
    /// disconnected.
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
    fn the_third_early_ping_is_rejected_unless_a_response_was_sent() {
        let t = Instant::now();
        let second = |n: u64| t + Duration::from_secs(n);
        let mut judge = PingPolicy::default();
        assert!((0..100).all(|n| judge.ping(second(5 * n))), "one in five seconds is welcome");
        let mut judge = PingPolicy::default();
        assert_eq!([0, 1, 2, 3].map(|n| judge.ping(second(n))), [true, true, true, false]);
        let mut judge = PingPolicy::default();
        for n in 0..100 {
            judge.answered = n % 3 == 0;
            assert!(judge.ping(second(0)), "pings that follow a response are allowed");
        }
    }
}
