//! The production platform: std and tokio.

#[cfg(feature = "tokio")]
pub use tokio::select;

/// Files.
#[cfg(feature = "os")]
pub mod fs {
    pub use std::fs::{
        File, create_dir, exists, metadata, read, read_dir, remove_dir_all, remove_file, rename,
    };

    pub use crate::os::{Space, evict, make_directory, open_or_create, space};

    /// Returns the operating system's file, for system calls that a simulated file does not support.
    #[must_use]
    pub const fn as_real(file: &File) -> Option<&File> {
        Some(file)
    }
}

/// Randomly seeded hashing.
pub mod hash {
    pub use std::hash::RandomState;

    /// Returns a value that differs between processes, to mix into a random id.
    #[must_use]
    pub fn process_salt() -> impl std::hash::Hash {
        (std::time::SystemTime::now(), std::process::id())
    }
}

/// Blocking channels.
pub mod mpsc {
    pub use std::sync::mpsc::{Receiver, Sender, channel};
}

/// Outbound connections.
#[cfg(feature = "tokio")]
pub mod net {
    pub use tokio::net::TcpStream;

    /// Returns the connection that `dial` makes. A simulation connects to `address` on its own network instead.
    ///
    /// # Errors
    /// `dial` fails.
    pub async fn connect_with<S>(
        _address: &str,
        dial: impl Future<Output = std::io::Result<S>>,
    ) -> std::io::Result<S> {
        dial.await
    }

    /// Like [`connect_with`], for a process that runs several stores. `dialer` names the one that connects.
    ///
    /// # Errors
    /// `dial` fails.
    #[doc(hidden)]
    pub async fn connect_as<S>(
        _dialer: &str,
        address: &str,
        dial: impl Future<Output = std::io::Result<S>>,
    ) -> std::io::Result<S> {
        connect_with(address, dial).await
    }
}

/// Random bytes.
#[cfg(feature = "os")]
pub mod random {
    pub use crate::os::random_bytes as bytes;
}

/// Blocking locks and condition variables.
pub mod sync {
    pub use std::sync::{Condvar, Mutex, MutexGuard};
}

/// Blocking work on behalf of async tasks.
#[cfg(feature = "tokio")]
pub mod task {
    pub use tokio::task::spawn_blocking;

    /// Calls [`Receiver::blocking_recv`](tokio::sync::mpsc::Receiver::blocking_recv).
    pub fn blocking_recv<T>(receiver: &mut tokio::sync::mpsc::Receiver<T>) -> Option<T> {
        receiver.blocking_recv()
    }

    /// Calls [`JoinSet::spawn_blocking`](tokio::task::JoinSet::spawn_blocking).
    pub fn spawn_blocking_in<T: Send + 'static>(
        set: &mut tokio::task::JoinSet<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) {
        set.spawn_blocking(work);
    }

    /// Returns `wait` unchanged. A simulation wakes such waits in the order in which they began.
    pub const fn in_order<F: Future>(wait: F) -> F {
        wait
    }
}

/// Threads.
pub mod thread {
    pub use std::thread::{Builder, JoinHandle, park_timeout, sleep};

    #[cfg(feature = "os")]
    pub use crate::os::lower_priority;

    /// Calls [`JoinHandle::join`], for a destructor that may also run in an async task.
    pub fn join_in_drop(thread: JoinHandle<()>) -> std::thread::Result<()> {
        thread.join()
    }

    /// Calls [`Thread::unpark`](std::thread::Thread::unpark).
    pub fn unpark<T>(thread: &JoinHandle<T>) {
        thread.thread().unpark();
    }

    /// Returns whether the caller runs on `thread`.
    #[must_use]
    pub fn is_current<T>(thread: &JoinHandle<T>) -> bool {
        thread.thread().id() == std::thread::current().id()
    }

    /// Returns whether the caller runs in a simulation. Prefer a function of this crate that hides the difference.
    #[must_use]
    pub const fn is_simulated() -> bool {
        false
    }
}

/// The monotonic clock and the wall clock.
pub mod time {
    pub use std::time::Instant;

    /// Calls [`SystemTime::now`](std::time::SystemTime::now).
    #[must_use]
    pub fn wall_clock() -> std::time::SystemTime {
        crate::system_time()
    }
}
