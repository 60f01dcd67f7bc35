//! Combines the concurrent commands of a busy group into one log entry, so that they share the cost of replication.
//!
//! A group is busy while a handle has a command in flight. A batch takes the commands that arrive until the runtime has run its other ready tasks. While many commands are in
//! flight, it first waits briefly for them, so that their callers' next commands join it too. It has one request id, and is retried
//! and deduplicated as a whole.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::entry::{Items, put_item};
use super::error::ClusterError;

/// The largest command that joins a batch.
const COMMAND_BYTES_MAX: usize = 8 << 10;
/// A batch is full at either limit. It stays below the size at which flow control treats an entry as large.
const FULL_COMMANDS: usize = 512;
const FULL_BYTES: usize = 51 << 10;
/// A growing batch yields to the runtime at most this often. Each time, tokio runs a few dozen tasks.
const YIELDS_MAX: usize = 8;
/// A batch that is not full waits while this many commands are in flight. The CPU then limits the group, and fewer rounds save most.
const CROWDED_COMMANDS: usize = 64;
/// The longest such wait, so that the batches of a distant or stalled quorum still overlap.
const WAIT_MAX: Duration = Duration::from_millis(4);
/// An upper bound of the size of a batch's entry.
pub(super) const ENTRY_BYTES_MAX: usize = 60 << 10;

type Outcome = Result<Bytes, ClusterError>;

/// The commands in flight of one group handle and its clones.
#[derive(Debug, Default)]
pub(super) struct Batcher {
    in_flight: AtomicUsize,
    /// Notified when a new batch follows a full one, or the group stops being crowded.
    changed: Notify,
    /// The batches that are not proposed yet, oldest first. Only the last one takes commands.
    waiting: Mutex<VecDeque<Batch>>,
}

/// Counts commands as in flight until it is dropped.
pub(super) struct InFlight<'a>(&'a Batcher, usize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let before = self.0.in_flight.fetch_sub(self.1, Relaxed);
        if before >= CROWDED_COMMANDS && before - self.1 < CROWDED_COMMANDS {
            self.0.changed.notify_waiters();
        }
    }
}

impl Batcher {
    pub(super) fn count(&self, commands: usize) -> InFlight<'_> {
        self.in_flight.fetch_add(commands, Relaxed);
        InFlight(self, commands)
    }

    fn waiting(&self) -> MutexGuard<'_, VecDeque<Batch>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `command`, followed by `suffix`, to a batch if it is small and the group is busy. Returns the receiver of its outcome.
    ///
    /// A new batch begins only if `proposer` returns a function. That gets the batch, and must have it proposed.
    pub(super) fn join<P: FnOnce(Open)>(
        self: &Arc<Self>,
        command: &[u8],
        suffix: &[u8],
        proposer: impl FnOnce() -> Option<P>,
    ) -> Option<oneshot::Receiver<Outcome>> {
        if command.len() > COMMAND_BYTES_MAX {
            return None;
        }
        let (mut waiting, mut propose) = (self.waiting(), None);
        if waiting.back().is_none_or(Batch::is_full) {
            let is_busy = !waiting.is_empty() || self.in_flight.load(Relaxed) > 0;
            propose = Some(is_busy.then(proposer)??);
            waiting.push_back(Batch { commands: Vec::with_capacity(ENTRY_BYTES_MAX), callers: Vec::new() });
        }
        let (batch, (caller, outcome)) = (waiting.back_mut()?, oneshot::channel());
        put_item(&mut batch.commands, Some(&[command, suffix]));
        batch.callers.push(caller);
        drop(waiting);
        if let Some(propose) = propose {
            self.changed.notify_waiters();
            propose(Open { batcher: Arc::clone(self), is_closed: false });
        }
        Some(outcome)
    }
}

/// The duty to close one batch, the oldest. Dropping it fails that batch, so that no caller waits for a task that has ended.
pub(super) struct Open {
    batcher: Arc<Batcher>,
    is_closed: bool,
}

impl Open {
    /// Lets the runtime's other ready tasks add their commands, and returns the batch.
    pub(super) async fn close(mut self) -> Batch {
        let changed = self.batcher.changed.notified();
        if self.batcher.in_flight.load(Relaxed) >= CROWDED_COMMANDS && self.batcher.waiting().len() == 1 {
            let _ = tokio::time::timeout(WAIT_MAX, changed).await;
        }
        let mut commands = 0;
        for _ in 0..YIELDS_MAX {
            match self.batcher.waiting().front() {
                Some(batch) if !batch.is_full() && batch.len() > commands => commands = batch.len(),
                _ => break,
            }
            tokio::task::yield_now().await;
        }
        self.is_closed = true;
        self.batcher.waiting().pop_front().expect("each batch is closed once")
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if !self.is_closed {
            self.batcher.waiting().pop_front();
        }
    }
}

/// Encoded commands, and their callers.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) commands: Vec<u8>,
    callers: Vec<oneshot::Sender<Outcome>>,
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.callers.len()
    }

    fn is_full(&self) -> bool {
        self.len() >= FULL_COMMANDS || self.commands.len() >= FULL_BYTES
    }

    /// Completes when no caller waits any more.
    pub(super) async fn abandoned(&mut self) {
        for caller in &mut self.callers {
            caller.closed().await;
        }
    }

    /// Sends each caller its part of the entry's outcome.
    pub(super) fn finish(self, outcome: Outcome) {
        let mut replies = outcome.map(Items);
        for caller in self.callers {
            // The caller may have been cancelled.
            let _ = caller.send(match &mut replies {
                Ok(replies) => replies.next().flatten().ok_or(ClusterError::ReplyLost),
                Err(error) => Err(error.clone()),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn batches_are_bounded_and_no_caller_outlives_its_batch() {
        let (batcher, opened) = (Arc::<Batcher>::default(), Mutex::new(Vec::new()));
        let join =
            |bytes| batcher.join(&vec![7; bytes], b"!", || Some(|open| opened.lock().unwrap().push(open)));
        assert!(join(1).is_none(), "the group is not busy");
        let _busy = batcher.count(1);
        assert!(join(COMMAND_BYTES_MAX + 1).is_none());
        let mut callers: Vec<_> = (0..8).map(|_| join(COMMAND_BYTES_MAX).unwrap()).collect();

        let mut opened = opened.into_inner().unwrap();
        let mut full = opened.remove(0).close().await;
        assert!(full.len() == 7 && full.commands.len() + 100 < ENTRY_BYTES_MAX);
        drop(opened);
        assert!(matches!(callers.pop().unwrap().now_or_never(), Some(Err(_))));
        callers.drain(..6);
        assert!(full.abandoned().now_or_never().is_none());
        drop(callers);
        assert!(full.abandoned().now_or_never().is_some());
    }
}
