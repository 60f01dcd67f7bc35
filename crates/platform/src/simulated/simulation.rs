//! Runs a future on a simulated clock, with simulated threads, connections and files.

use std::rc::Rc;

use super::context::{self, BEGAN, THREADS};
pub use super::context::{Connecting, Environment, Socket};
pub use super::file_system::{FileSystem, OpenFile};
use super::wake_order;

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

/// Returns the number of simulated threads that have not finished.
#[must_use]
pub fn threads() -> usize {
    THREADS.get()
}
