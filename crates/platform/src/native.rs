//! The production platform: std and tokio.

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
}

/// Threads.
pub mod thread {
    pub use std::thread::{Builder, JoinHandle, sleep};

    /// Returns whether the caller runs on `thread`.
    #[must_use]
    pub fn is_current<T>(thread: &JoinHandle<T>) -> bool {
        thread.thread().id() == std::thread::current().id()
    }

    /// Returns whether the caller runs in a simulation, where it must not change its thread's priority.
    #[must_use]
    pub const fn is_simulated() -> bool {
        false
    }
}

/// The monotonic clock.
pub mod time {
    pub use std::time::Instant;
}
