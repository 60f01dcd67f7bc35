//! Connection limits for listeners. Each connection takes a file descriptor, and a process without free ones cannot write
//! its log.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::eviction::{Candidates, Eviction, EvictionHandle};

/// The time that a new connection waits for an evicted one to close.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(250);

/// A connection limit, shared by one or more listeners. A connection over the limit is closed at once, so
/// that its client can try another server. If it were left in the kernel's accept queue, the client would
/// take it for a working connection.
#[derive(Debug)]
pub struct ConnectionLimit {
    max: usize,
    open: AtomicUsize,
    refused: AtomicU64,
    last_refused: Mutex<Option<Instant>>,
    /// The connections that may be closed to make space for a new one; `None` if this limit never evicts.
    candidates: Option<Arc<Candidates>>,
    released: Notify,
}

impl ConnectionLimit {
    /// Creates a limit of `max` concurrent connections.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Self::with_candidates(max, None)
    }

    /// Like [`ConnectionLimit::new`], but a full listener closes an older connection to accept a new one. See [`EvictionHandle`].
    #[must_use]
    pub fn evicting(max: usize) -> Arc<Self> {
        Self::with_candidates(max, Some(Arc::default()))
    }

    fn with_candidates(max: usize, candidates: Option<Arc<Candidates>>) -> Arc<Self> {
        Arc::new(Self {
            max,
            open: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            last_refused: Mutex::default(),
            candidates,
            released: Notify::new(),
        })
    }

    /// Returns the maximum number of concurrent connections.
    #[must_use]
    pub fn max(&self) -> usize {
        self.max
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.open.load(Relaxed)
    }

    /// Returns the number of connections that were closed because the limit was reached.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Returns whether a connection was refused within the last `time`.
    #[must_use]
    pub fn refused_within(&self, time: Duration) -> bool {
        let last = *self.last_refused.lock().unwrap_or_else(PoisonError::into_inner);
        last.is_some_and(|last| last.elapsed() <= time)
    }

    pub(crate) fn take(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let more = |open: usize| (open < self.max).then_some(open + 1);
        if self.open.try_update(Relaxed, Relaxed, more).is_err() {
            self.refused.fetch_add(1, Relaxed);
            *self.last_refused.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
            return None;
        }
        Some(ConnectionSlot(Arc::clone(self), None))
    }

    /// Takes a slot for a connection from `remote`, by eviction if necessary. A connection without an address is never
    /// evicted.
    pub(crate) async fn admit(self: &Arc<Self>, remote: Option<IpAddr>) -> Option<ConnectionSlot> {
        let released = self.released.notified();
        let mut slot = self.take();
        if slot.is_none() && self.candidates.as_ref()?.evict() {
            tokio::time::timeout(EVICTION_TIMEOUT, released).await.ok()?;
            slot = self.take();
        }
        let mut slot = slot?;
        slot.1 = self.candidates.as_ref().zip(remote).map(|(candidates, remote)| candidates.add(remote));
        Some(slot)
    }
}

/// A connection's slot in the connection limit, held for as long as the connection is open.
#[derive(Debug)]
pub(crate) struct ConnectionSlot(Arc<ConnectionLimit>, Option<Eviction>);

impl ConnectionSlot {
    pub(crate) fn eviction_handle(&self) -> Option<Arc<EvictionHandle>> {
        self.1.as_ref().map(|eviction| Arc::clone(&eviction.eviction_handle))
    }

    /// Ready when the connection has to be closed for a new one.
    pub(crate) fn poll_evicted(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.1.as_mut().map_or(Poll::Pending, |eviction| eviction.poll(cx))
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
        self.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_released() {
        let limit = ConnectionLimit::new(2);
        let (first, second) = (limit.take(), limit.take());
        assert!(first.is_some() && second.is_some() && limit.take().is_none());
        assert_eq!((limit.open(), limit.refused()), (2, 1));
        assert!(limit.refused_within(Duration::from_secs(60)));
        drop(first);
        assert!(limit.take().is_some());
        assert_eq!((limit.open(), limit.refused()), (1, 1));
    }
}
