//! Blocking locks and condition variables.

use std::ops::{Deref, DerefMut};
use std::sync::{LockResult, PoisonError, TryLockError};
use std::time::Duration;

use tokio::sync::Notify;

use super::{context, coroutine, thread};

/// The interval at which a simulated thread retries a contended lock. Contention is rare, because a simulated thread
/// is suspended only in blocking calls.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Like [`std::sync::Mutex`]. A simulated thread may hold it across a blocking call.
#[derive(Debug, Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

/// Like [`std::sync::MutexGuard`].
#[derive(Debug)]
pub struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    inner: std::sync::MutexGuard<'a, T>,
}

/// Applies `f` to the result of a lock operation, whether or not the lock is poisoned.
fn map<T, U>(result: LockResult<T>, f: impl FnOnce(T) -> U) -> LockResult<U> {
    match result {
        Ok(value) => Ok(f(value)),
        Err(poisoned) => Err(PoisonError::new(f(poisoned.into_inner()))),
    }
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    /// Blocks until the lock is acquired.
    ///
    /// # Errors
    /// A thread panicked while it held the lock.
    pub fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        let locked = loop {
            match self.0.try_lock() {
                Ok(guard) => break Ok(guard),
                Err(TryLockError::Poisoned(poisoned)) => break Err(poisoned),
                Err(TryLockError::WouldBlock) if context::is_active() => thread::sleep(LOCK_RETRY_INTERVAL),
                Err(TryLockError::WouldBlock) => break self.0.lock(),
            }
        };
        map(locked, |inner| MutexGuard { mutex: self, inner })
    }

    /// Acquires the lock if it is free.
    ///
    /// # Errors
    /// The lock is held, or a thread panicked while it held the lock.
    pub fn try_lock(&self) -> Result<MutexGuard<'_, T>, TryLockError<MutexGuard<'_, T>>> {
        let locked = match self.0.try_lock() {
            Ok(guard) => Ok(guard),
            Err(TryLockError::Poisoned(poisoned)) => Err(poisoned),
            Err(TryLockError::WouldBlock) => return Err(TryLockError::WouldBlock),
        };
        Ok(map(locked, |inner| MutexGuard { mutex: self, inner })?)
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}

/// Like [`std::sync::Condvar`].
#[derive(Debug, Default)]
pub struct Condvar {
    real: std::sync::Condvar,
    simulated: Notify,
}

/// Like [`std::sync::WaitTimeoutResult`].
#[derive(Clone, Copy, Debug)]
pub struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    /// Returns whether the wait ended because of its timeout.
    #[must_use]
    pub fn timed_out(&self) -> bool {
        self.0
    }
}

impl Condvar {
    /// Releases the lock, waits for a notification, and acquires the lock again.
    ///
    /// # Errors
    /// A thread panicked while it held the lock.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> LockResult<MutexGuard<'a, T>> {
        let MutexGuard { mutex, inner } = guard;
        if !context::is_active() {
            return map(self.real.wait(inner), |inner| MutexGuard { mutex, inner });
        }
        drop(inner);
        coroutine::block_on(self.simulated.notified());
        mutex.lock()
    }

    /// Like [`wait`](Self::wait), with a timeout.
    ///
    /// # Errors
    /// A thread panicked while it held the lock.
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let MutexGuard { mutex, inner } = guard;
        if !context::is_active() {
            return map(self.real.wait_timeout(inner, timeout), |(inner, waited)| {
                (MutexGuard { mutex, inner }, WaitTimeoutResult(waited.timed_out()))
            });
        }
        drop(inner);
        let timed_out =
            coroutine::block_on(tokio::time::timeout(timeout, self.simulated.notified())).is_err();
        map(mutex.lock(), |guard| (guard, WaitTimeoutResult(timed_out)))
    }

    /// Wakes one waiting thread. A simulation wakes all, which the others see as a spurious wakeup.
    pub fn notify_one(&self) {
        if context::is_active() {
            self.simulated.notify_waiters();
        } else {
            self.real.notify_one();
        }
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        if context::is_active() {
            self.simulated.notify_waiters();
        } else {
            self.real.notify_all();
        }
    }
}
