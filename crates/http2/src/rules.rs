//! Per-listener settings.

use std::time::Duration;

/// The limits and keep-alive settings for the connections of one listener.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The most concurrent streams per connection. Clients queue further requests. Default 10,000.
    pub streams_max: u32,
    /// The server pings a client that has been idle for between one and two times this duration. Default 2 hours, as in
    /// etcd.
    pub silence_max: Duration,
    /// The connection is closed if the client sends nothing for this long after the server's keep-alive ping.
    /// Default 20 s.
    pub pong_max: Duration,
    /// Whether a client that pings more than once per 5 s gets GOAWAY and is disconnected. Default true.
    pub judges_pings: bool,
}

impl Rules {
    /// Returns the settings for connections between the servers of a cluster: few streams, no limit on pings, and a
    /// short keep-alive that detects a dead peer quickly.
    #[must_use]
    pub const fn for_peers() -> Self {
        let (silence_max, pong_max) = (Duration::from_secs(10), Duration::from_secs(5));
        Self { streams_max: 16, silence_max, pong_max, judges_pings: false }
    }
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            streams_max: 10_000,
            silence_max: Duration::from_secs(2 * 3600),
            pong_max: Duration::from_secs(20),
            judges_pings: true,
        }
    }
}
