//! Threads.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::{context, coroutine};

/// Like [`std::thread::Builder`].
#[derive(Debug)]
pub struct Builder(std::thread::Builder);

impl Builder {
    /// Creates a builder for an unnamed thread.
    #[must_use]
    pub fn new() -> Self {
        Self(std::thread::Builder::new())
    }

    /// Names the thread. Simulated threads have no names.
    #[must_use]
    pub fn name(self, name: String) -> Self {
        Self(self.0.name(name))
    }

    /// Starts a thread that runs `work`.
    ///
    /// # Errors
    /// The operating system cannot create a thread.
    pub fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        Ok(JoinHandle(if context::is_active() {
            Thread::Simulated(tokio::spawn(coroutine::run(work)))
        } else {
            Thread::Real(self.0.spawn(work)?)
        }))
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self::new()
    }
}

/// Like [`std::thread::JoinHandle`].
#[derive(Debug)]
pub struct JoinHandle<T>(Thread<T>);

#[derive(Debug)]
enum Thread<T> {
    Real(std::thread::JoinHandle<T>),
    Simulated(tokio::task::JoinHandle<std::thread::Result<T>>),
}

impl<T> JoinHandle<T> {
    /// Blocks until the thread has finished, and returns its result.
    ///
    /// # Errors
    /// The thread panicked.
    pub fn join(self) -> std::thread::Result<T> {
        match self.0 {
            Thread::Real(thread) => thread.join(),
            Thread::Simulated(task) => {
                coroutine::block_on(task).unwrap_or_else(|cancelled| Err(Box::new(cancelled)))
            }
        }
    }

    /// Returns whether the thread has finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        match &self.0 {
            Thread::Real(thread) => thread.is_finished(),
            Thread::Simulated(task) => task.is_finished(),
        }
    }
}

/// Returns whether the caller runs on `thread`.
#[must_use]
pub fn is_current<T>(thread: &JoinHandle<T>) -> bool {
    match &thread.0 {
        Thread::Real(thread) => thread.thread().id() == std::thread::current().id(),
        Thread::Simulated(task) => tokio::task::try_id() == Some(task.id()),
    }
}

/// Returns whether the caller runs in a simulation. Prefer a function of this crate that hides the difference.
#[must_use]
pub fn is_simulated() -> bool {
    context::is_active()
}

/// Adds `nice` to the calling thread's nice value, where the system permits that. A simulated thread has no priority.
pub fn lower_priority(nice: i32) {
    if !context::is_active() {
        crate::os::lower_priority(nice);
    }
}

/// Like [`std::thread::sleep`].
pub fn sleep(duration: Duration) {
    if context::is_active() {
        coroutine::block_on(tokio::time::sleep(duration));
    } else {
        std::thread::sleep(duration);
    }
}

fn unpark_token(task: tokio::task::Id) -> Arc<Notify> {
    context::UNPARKS.with_borrow_mut(|tokens| Arc::clone(tokens.entry(task).or_default()))
}

/// Like [`std::thread::park_timeout`].
pub fn park_timeout(timeout: Duration) {
    if context::is_active() {
        let token = unpark_token(tokio::task::id());
        let _ = coroutine::block_on(tokio::time::timeout(timeout, token.notified()));
    } else {
        std::thread::park_timeout(timeout);
    }
}

/// Like [`std::thread::Thread::unpark`].
pub fn unpark<T>(thread: &JoinHandle<T>) {
    match &thread.0 {
        Thread::Real(thread) => thread.thread().unpark(),
        Thread::Simulated(task) => unpark_token(task.id()).notify_one(),
    }
}

/// Like [`JoinHandle::join`], for a destructor that may also run in an async task. A simulated task cannot block, so
/// it detaches the thread instead.
///
/// # Errors
/// The thread panicked.
pub fn join_in_drop(thread: JoinHandle<()>) -> std::thread::Result<()> {
    if context::is_active() && !coroutine::is_running() { Ok(()) } else { thread.join() }
}
