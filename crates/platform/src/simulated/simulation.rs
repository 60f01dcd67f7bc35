//! Runs a future on a simulated clock, with simulated threads, connections and files.

use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use super::context::{self, BEGAN, THREADS};
pub use super::context::{Connecting, Environment, Socket};
pub use super::file_system::{FileSystem, OpenFile};
use super::{thread, wake_order};

/// The simulated time after which [`run_thread`] gives up.
const THREAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// An environment without delays, connections or files, in which every random number is the given one.
#[derive(Clone, Copy, Debug)]
pub struct Constant(pub u64);

impl Environment for Constant {
    fn random(&self) -> u64 {
        self.0
    }

    fn scheduling_delay(&self) -> Duration {
        Duration::ZERO
    }

    fn connect(&self, _: &str) -> Connecting {
        Box::pin(async { Err(ErrorKind::NetworkDown.into()) })
    }
}

/// Runs `main` on a new single-threaded tokio runtime, and drops the remaining tasks when it returns. The clock jumps
/// to the next timer whenever all tasks and simulated threads wait. Its resolution is 1 ms.
///
/// A simulated thread that has not finished by then is leaked with everything that it owns; see [`threads`].
///
/// # Panics
/// The caller already runs in a simulation or on a tokio runtime.
pub fn run<T>(environment: Rc<dyn Environment>, main: impl Future<Output = T>) -> T {
    let _entered = context::enter(environment);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    wake_order::reset();
    runtime.expect("a runtime without I/O needs no resources").block_on(async {
        BEGAN.set(Some(tokio::time::Instant::now()));
        main.await
    })
}

/// Like [`run`], for blocking code: runs `main` on a simulated thread.
///
/// # Panics
/// As [`run`]. Also if `main` panics, or takes more than a simulated hour.
pub fn run_thread<T: Send + 'static>(
    environment: Rc<dyn Environment>,
    main: impl FnOnce() -> T + Send + 'static,
) -> T {
    run(environment, async {
        let (done, result) = tokio::sync::oneshot::channel();
        thread::Builder::new()
            .spawn(move || drop(done.send(main())))
            .expect("a simulated thread needs no resources");
        let result = tokio::time::timeout(THREAD_TIMEOUT, result).await;
        result.expect("the simulated thread hangs").expect("the simulated thread has panicked")
    })
}

/// Returns the number of simulated threads that have not finished.
#[must_use]
pub fn threads() -> usize {
    THREADS.get()
}
