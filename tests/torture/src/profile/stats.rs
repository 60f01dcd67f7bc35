//! The counters and latencies of modelled API servers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tonic::Status;

use crate::load::Figures;

/// Counters that any number of API servers share.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    /// The connections that take calls now.
    pub(crate) connections: Count,
    /// The watches that are established now.
    pub(crate) watches: Count,
    /// The dials that the kernel accepted for a server.
    pub(crate) dials: Count,
    /// The handshakes that a server began, whether or not they were finished.
    pub(crate) handshakes: Count,
    /// Acknowledged renewals that a later call did not find.
    pub(crate) lost_writes: Count,
    /// Events that a watch skipped without an error.
    pub(crate) missed_events: Count,
    /// Whether the API servers skip their periodic calls.
    pub(crate) is_paused: AtomicBool,
    figures: Mutex<Figures>,
}

impl Stats {
    /// The latencies of the renewals, and the failures of all calls.
    pub(crate) fn figures(&self) -> MutexGuard<'_, Figures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn fail(&self, call: &str, status: &Status) {
        let (mut figures, call) = (self.figures(), call.rsplit('/').next().unwrap_or(call));
        figures.failed += 1;
        *figures.reasons.entry(format!("{call}: {:?}: {}", status.code(), status.message())).or_default() +=
            1;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Count(AtomicUsize);

impl Count {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
