//! Counts the commands and reads that fail with `Overloaded`, by the limiter that rejected them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pontoon_flow::{Class, LARGE_BYTES};

/// The limiters, in the order of [`NAMES`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limiter {
    PendingReads,
    PendingWrites,
    PeerSendQueue,
    LargeWrites,
    Tokens,
    ElasticWrites,
    UncommittedLog,
    /// The leader's store has rejected a forwarded command. Its response does not say which of its limiters did.
    RemoteLeader,
}

const NAMES: [&str; Limiter::RemoteLeader as usize + 1] = [
    "pending_reads",
    "pending_writes",
    "peer_send_queue",
    "large_writes",
    "tokens",
    "elastic_writes",
    "uncommitted_log",
    "remote_leader",
];

/// The sums for [`overload_rejections`].
static OF_PROCESS: Rejections = Rejections([const { AtomicU64::new(0) }; NAMES.len()]);

impl Limiter {
    /// Returns the limiter for a command that has waited too long for flow control.
    pub(crate) fn of_flow_control(class: Class, bytes: usize) -> Self {
        match class {
            Class::Elastic => Self::ElasticWrites,
            Class::Regular if bytes as u64 >= LARGE_BYTES => Self::LargeWrites,
            Class::Regular => Self::Tokens,
        }
    }
}

/// The rejections of one store.
#[derive(Debug, Default)]
pub(crate) struct Rejections([AtomicU64; NAMES.len()]);

impl Rejections {
    pub(crate) fn count(&self, limiter: Limiter) {
        for counters in [self, &OF_PROCESS] {
            counters.0[limiter as usize].fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn by_name(&self) -> impl Iterator<Item = (&'static str, u64)> {
        NAMES.into_iter().zip(self.0.iter().map(|count| count.load(Relaxed)))
    }
}

/// Returns the name of each limiter, and the commands or reads that it has rejected as `Overloaded` in this process.
pub fn overload_rejections() -> impl Iterator<Item = (&'static str, u64)> {
    OF_PROCESS.by_name()
}
