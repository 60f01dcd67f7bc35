//! The state of the simulation that runs on the current real thread.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;

use super::file_system::FileSystem;

/// One end of a simulated connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug> Socket for T {}

/// A simulated connection attempt.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Socket>>> + Send>>;

/// Supplies a simulation with what the operating system provides in production: randomness, scheduling delays,
/// connections and files.
pub trait Environment {
    /// Returns the next number of a seeded random sequence.
    fn random(&self) -> u64;

    /// Returns how long a thread that has become runnable waits for a CPU.
    fn scheduling_delay(&self) -> Duration;

    /// Opens a connection to `address`.
    fn connect(&self, address: &str) -> Connecting;

    /// Opens a connection to `address` for the store that is called `dialer`.
    fn connect_from(&self, _dialer: &str, address: &str) -> Connecting {
        self.connect(address)
    }

    /// Returns the file system behind the `fs` module. Without one, every call of that module fails.
    fn file_system(&self) -> Option<&dyn FileSystem> {
        None
    }
}

thread_local! {
    static ENVIRONMENT: RefCell<Option<Rc<dyn Environment>>> = const { RefCell::new(None) };
    /// Whether `ENVIRONMENT` is set. This flag has no destructor, so it can still be read while the real
    /// thread exits, unlike `ENVIRONMENT`.
    static IS_ACTIVE: Cell<bool> = const { Cell::new(false) };
    /// The number of simulated threads that have not finished.
    pub(super) static THREADS: Cell<usize> = const { Cell::new(0) };
    /// The simulated instant at which the run began.
    pub(super) static BEGAN: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };
    /// The unpark token of each simulated thread that has parked or was unparked.
    pub(super) static UNPARKS: RefCell<HashMap<tokio::task::Id, Arc<Notify>>> = RefCell::default();
}

pub(super) fn is_active() -> bool {
    IS_ACTIVE.get()
}

pub(super) fn environment() -> Option<Rc<dyn Environment>> {
    if is_active() { ENVIRONMENT.with_borrow(Clone::clone) } else { None }
}

/// Ends the simulation on the current real thread when dropped.
pub(super) struct Entered(());

pub(super) fn enter(environment: Rc<dyn Environment>) -> Entered {
    assert!(!IS_ACTIVE.replace(true), "simulations cannot be nested");
    ENVIRONMENT.set(Some(environment));
    THREADS.set(0);
    Entered(())
}

impl Drop for Entered {
    fn drop(&mut self) {
        IS_ACTIVE.set(false);
        drop((ENVIRONMENT.take(), UNPARKS.take()));
    }
}
