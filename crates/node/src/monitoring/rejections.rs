//! Counts the commands and reads that fail with `Overloaded`, by the limiter that rejected them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pontoon_flow::{Class, LARGE_BYTES};

/// A limiter's name, and the number of requests that it has rejected in this process.
#[derive(Debug)]
pub(crate) struct Limiter(&'static str, AtomicU64);

pub(crate) static PENDING_READS: Limiter = Limiter::new("pending_reads");
pub(crate) static PENDING_WRITES: Limiter = Limiter::new("pending_writes");
static LARGE_WRITES: Limiter = Limiter::new("large_writes");
static ELASTIC_WRITES: Limiter = Limiter::new("elastic_writes");
static TOKENS: Limiter = Limiter::new("tokens");
pub(crate) static UNCOMMITTED_LOG: Limiter = Limiter::new("uncommitted_log");
pub(crate) static PEER_SEND_QUEUE: Limiter = Limiter::new("peer_send_queue");
/// Counts the forwarded commands that the leader's store rejected as overloaded. Its response does not say
/// which of its limiters did.
pub(crate) static REMOTE_LEADER: Limiter = Limiter::new("remote_leader");

impl Limiter {
    const fn new(name: &'static str) -> Self {
        Self(name, AtomicU64::new(0))
    }

    /// Returns the limiter for a command that has waited too long for flow control.
    pub(crate) fn of_flow_control(class: Class, bytes: usize) -> &'static Self {
        match class {
            Class::Elastic => &ELASTIC_WRITES,
            Class::Regular if bytes as u64 >= LARGE_BYTES => &LARGE_WRITES,
            Class::Regular => &TOKENS,
        }
    }

    pub(crate) fn count(&self) {
        self.1.fetch_add(1, Relaxed);
    }
}

/// Returns the name of each limiter, and the commands or reads that it has rejected as `Overloaded` in this process.
pub fn overload_rejections() -> impl Iterator<Item = (&'static str, u64)> {
    let limiters = [
        &PENDING_READS,
        &PENDING_WRITES,
        &PEER_SEND_QUEUE,
        &LARGE_WRITES,
        &TOKENS,
        &ELASTIC_WRITES,
        &UNCOMMITTED_LOG,
        &REMOTE_LEADER,
    ];
    limiters.into_iter().map(|Limiter(name, rejected)| (*name, rejected.load(Relaxed)))
}
