//! Grants credits to the peers' log streams, so that their total stays within the receive budget. [`Credits`] computes
//! the grants; this module delivers them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_flow::Credits;
use tokio::sync::watch;

/// Initial credit of a stream, so a new leader can send without waiting for a round trip.
const INITIAL_CREDIT_BYTES: u64 = 256 << 10;

/// The credits of all log streams into this store.
#[derive(Debug)]
pub(crate) struct CreditBook {
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    credits: Credits,
    /// The channel on which each stream receives its granted offset.
    streams: HashMap<u64, watch::Sender<u64>>,
}

impl CreditBook {
    /// Reserves a quarter of the budget for traffic without credits: control messages, and peers that lack the feature.
    pub(crate) fn new(receive_bytes_max: u64, message_bytes_max: u64) -> Arc<Self> {
        let credits =
            Credits::new(receive_bytes_max - receive_bytes_max / 4, INITIAL_CREDIT_BYTES, message_bytes_max);
        Arc::new(Self { inner: Mutex::new(Inner { credits, streams: HashMap::new() }) })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nothing panics under this lock.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a stream. Returns its account and the receiver of its grants.
    pub(crate) fn open(self: &Arc<Self>) -> (Account, watch::Receiver<u64>) {
        let mut inner = self.lock();
        let (stream, granted) = inner.credits.open();
        let (sender, receiver) = watch::channel(granted);
        inner.streams.insert(stream, sender);
        inner.serve();
        (Account { book: Arc::clone(self), stream }, receiver)
    }
}

impl Inner {
    fn send_grant(&self, stream: u64, offset: u64) {
        if let Some(sender) = self.streams.get(&stream) {
            sender.send_replace(offset);
        }
    }

    /// Grants credit to the streams that are waiting for it.
    fn serve(&mut self) {
        while let Some((stream, offset)) = self.credits.next_grant() {
            self.send_grant(stream, offset);
        }
    }
}

/// The credit account of one stream. Dropping it closes the stream's window.
#[derive(Debug)]
pub(crate) struct Account {
    book: Arc<CreditBook>,
    stream: u64,
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut inner = self.book.lock();
        inner.credits.close(self.stream);
        inner.streams.remove(&self.stream);
        inner.serve();
    }
}

impl Account {
    /// Records received bytes. Returns `None` if they exceed the sender's credit.
    pub(crate) fn received(&self, bytes: u64) -> Option<Charge> {
        let allowed = self.book.lock().credits.received(self.stream, bytes);
        allowed.then(|| Charge { book: Arc::clone(&self.book), stream: self.stream, bytes })
    }

    /// Records that the sender needs credit up to `offset` for its next message.
    pub(crate) fn wants(&self, offset: u64) {
        let mut inner = self.book.lock();
        inner.credits.wants(self.stream, offset);
        inner.serve();
    }
}

/// Received bytes that count against a stream's credit. Dropping this marks them as processed.
#[derive(Debug)]
pub(crate) struct Charge {
    book: Arc<CreditBook>,
    stream: u64,
    bytes: u64,
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut inner = self.book.lock();
        if let Some(offset) = inner.credits.processed(self.stream, self.bytes) {
            inner.send_grant(self.stream, offset);
        }
        inner.serve();
    }
}
