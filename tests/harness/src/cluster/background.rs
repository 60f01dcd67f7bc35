//! A runtime for the harness's own I/O. It keeps running while a test blocks on a process.

use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tokio::task::AbortHandle;

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime"));

/// A task that is aborted when this handle is dropped.
#[derive(Debug)]
pub struct Task(AbortHandle);

impl Task {
    /// Runs `future` on the harness's runtime.
    pub fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(RUNTIME.spawn(future).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs an async closure to completion. It uses a separate thread, so that async tests can call it too.
pub(super) fn block_on<T: Send>(run: impl AsyncFnOnce() -> T + Send) -> T {
    let outcome = std::thread::scope(|scope| scope.spawn(|| RUNTIME.block_on(run())).join());
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
