//! Blocking work on behalf of async tasks.

use std::panic::resume_unwind;

use tokio::sync::mpsc::Receiver;
use tokio::task::JoinHandle;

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
