//! Blocking work on behalf of async tasks.

use std::panic::resume_unwind;

use tokio::sync::mpsc::Receiver;
use tokio::task::{JoinHandle, JoinSet};

pub use super::wake_order::in_order;
use super::{context, coroutine};

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if !context::is_active() {
        return tokio::task::spawn_blocking(work);
    }
    let thread = coroutine::run(work);
    tokio::spawn(async move { thread.await.unwrap_or_else(|panic| resume_unwind(panic)) })
}

/// Like [`Receiver::blocking_recv`].
pub fn blocking_recv<T>(receiver: &mut Receiver<T>) -> Option<T> {
    if context::is_active() { coroutine::block_on(receiver.recv()) } else { receiver.blocking_recv() }
}

/// Like [`JoinSet::spawn_blocking`].
pub fn spawn_blocking_in<T: Send + 'static>(set: &mut JoinSet<T>, work: impl FnOnce() -> T + Send + 'static) {
    if context::is_active() {
        // Aborting the set must not cancel the thread, so the set holds a task that only waits for it.
        let thread = spawn_blocking(work);
        set.spawn(async move { thread.await.unwrap_or_else(|error| resume_unwind(error.into_panic())) });
    } else {
        set.spawn_blocking(work);
    }
}
