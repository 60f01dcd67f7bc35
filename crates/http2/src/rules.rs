//! What differs from listener to listener.

use std::time::Duration;

/// What the clients of a listener may do.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Requests of one connection at a time; clients wait with further ones. Default 10,000.
    pub streams_max: u32,
    /// A client that is silent for so long, or up to twice as long, gets a ping. Default 2 hours, as in etcd.
    pub silence_max: Duration,
    /// It is gone if it says nothing for so long after that. Default 20 s.
    pub pong_max: Duration,
    /// A client that sends more than a ping in 5 s is told so, and loses its connection. Default true.
    pub judges_pings: bool,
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
