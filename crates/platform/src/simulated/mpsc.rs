//! Blocking channels.

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvError, SendError, TryIter, TryRecvError};

use tokio::sync::Notify;

use super::{context, coroutine};

/// Like [`std::sync::mpsc::channel`].
#[must_use]
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    let changed = context::is_active().then(Arc::<Notify>::default);
    (Sender { inner: sender, changed: changed.clone() }, Receiver { inner: receiver, changed })
}

/// Like [`std::sync::mpsc::Sender`].
pub struct Sender<T> {
    inner: mpsc::Sender<T>,
    /// Wakes the receiver in a simulation.
    changed: Option<Arc<Notify>>,
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<T> Sender<T> {
    /// Queues a message.
    ///
    /// # Errors
    /// The receiver was dropped.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        self.inner.send(message).inspect(|()| self.wake_receiver())
    }

    fn wake_receiver(&self) {
        if let Some(changed) = &self.changed {
            changed.notify_waiters();
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), changed: self.changed.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        // Waking the receiver before `inner` is dropped is safe: the simulation has one real thread, so the
        // receiver runs only after the drop has finished.
        self.wake_receiver();
    }
}

/// Like [`std::sync::mpsc::Receiver`].
pub struct Receiver<T> {
    inner: mpsc::Receiver<T>,
    changed: Option<Arc<Notify>>,
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<T> Receiver<T> {
    /// Blocks until a message arrives.
    ///
    /// # Errors
    /// The channel is empty and all senders were dropped.
    pub fn recv(&self) -> Result<T, RecvError> {
        let Some(changed) = &self.changed else { return self.inner.recv() };
        loop {
            match self.inner.try_recv() {
                Ok(message) => return Ok(message),
                Err(TryRecvError::Disconnected) => return Err(RecvError),
                Err(TryRecvError::Empty) => coroutine::block_on(changed.notified()),
            }
        }
    }

    /// Returns the queued messages without blocking.
    pub fn try_iter(&self) -> TryIter<'_, T> {
        self.inner.try_iter()
    }
}
