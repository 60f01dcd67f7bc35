//! Credit-based flow control on the receiving side. Each peer may send only as many bytes of log entries as
//! it was granted, so that all peers together stay within this store's receive memory budget. [`Credits`]
//! computes the grants; this module delivers them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_flow::Credits;
use tokio::sync::watch;

/// Initial flow-control credit of a stream, so that a new leader can send without waiting a round trip for a
/// grant.
const INITIAL_CREDIT_BYTES: u64 = 256 << 10;

/// The flow-control credit of all inbound streams that carry log entries.
#[derive(Debug)]
pub(crate) struct CreditBook {
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    credits: Credits,
    /// Per stream, the channel that publishes the byte offset up to which its sender may send.
    streams: HashMap<u64, watch::Sender<u64>>,
}

impl CreditBook {
    /// Creates the table of the inbound streams' flow-control credit. A quarter of the receive memory budget
    /// is set aside for traffic without credit: control messages, and peers that do not support credits.
    pub(crate) fn new(receive_bytes_max: u64, message_bytes_max: u64) -> Arc<Self> {
        let credits =
            Credits::new(receive_bytes_max - receive_bytes_max / 4, INITIAL_CREDIT_BYTES, message_bytes_max);
        Arc::new(Self { inner: Mutex::new(Inner { credits, streams: HashMap::new() }) })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Nothing panics under this lock.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new stream. Returns its credit account, and a channel with the byte offset up to which the
    /// peer may send.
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

    /// Grants flow-control credit to the inbound streams whose senders are waiting for it.
    fn serve(&mut self) {
        while let Some((stream, offset)) = self.credits.next_grant() {
            self.send_grant(stream, offset);
        }
    }
}

/// The flow-control account of one inbound stream. Dropping it returns the stream's unused credit.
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
    /// Counts received bytes against the stream's flow-control credit. Returns `None` if they exceed it.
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

/// Received bytes that count against a stream's flow-control credit. Dropping this value marks them as
/// processed, which frees the credit.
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
