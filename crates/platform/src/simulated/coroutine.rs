//! Simulated threads. Each is a stackful coroutine inside a tokio task, so blocking code runs unchanged: a blocking
//! call suspends the coroutine, and tokio resumes it in a deterministic order.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use generator::{Generator, Gn};
use tokio::sync::oneshot;

use super::context::{self, THREADS};

/// The stack size of a simulated thread, in words. The default of a real thread is also 2 MiB.
const STACK_WORDS: usize = (2 << 20) / size_of::<usize>();

thread_local! {
    /// The waker of the task whose coroutine is running, if any.
    static RUNNING: RefCell<Option<Waker>> = const { RefCell::new(None) };
}

/// Leaks a coroutine that is dropped before it has finished. Unwinding its stack would run destructors that block.
struct Coroutine(Option<Generator<'static, (), ()>>);

impl Coroutine {
    fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        let Some(generator) = &mut self.0 else { return Poll::Ready(()) };
        RUNNING.set(Some(cx.waker().clone()));
        generator.resume();
        RUNNING.set(None);
        if !generator.is_done() {
            return Poll::Pending;
        }
        self.0 = None;
        Poll::Ready(())
    }
}

impl Drop for Coroutine {
    fn drop(&mut self) {
        std::mem::forget(self.0.take());
    }
}

/// Returns a future that runs `work` as a simulated thread, and catches its panic.
pub(super) fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = std::thread::Result<T>> + Send + 'static {
    THREADS.set(THREADS.get() + 1);
    let (sender, result) = oneshot::channel();
    let mut coroutine = Coroutine(Some(Gn::<()>::new_opt(STACK_WORDS, move || {
        wait_for_cpu();
        let _ = sender.send(catch_unwind(AssertUnwindSafe(work)));
    })));
    async move {
        // Without `unconstrained`, tokio's cooperative budget would suspend the thread in calls that do not block.
        tokio::task::unconstrained(std::future::poll_fn(|cx| coroutine.poll(cx))).await;
        THREADS.set(THREADS.get() - 1);
        result.await.expect("a finished coroutine has sent its result")
    }
}

/// Blocks the current simulated thread until `future` is ready and the thread is scheduled again.
///
/// # Panics
/// The caller is an async task, which would block the whole simulation.
pub(super) fn block_on<F: Future>(future: F) -> F::Output {
    let output = suspend_until(future);
    wait_for_cpu();
    output
}

/// Returns whether the caller is a simulated thread, as opposed to an async task.
pub(super) fn is_running() -> bool {
    RUNNING.with_borrow(Option::is_some)
}

fn wait_for_cpu() {
    let delay = context::environment().map_or(Duration::ZERO, |environment| environment.scheduling_delay());
    if !delay.is_zero() {
        suspend_until(tokio::time::sleep(delay));
    }
}

fn suspend_until<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        let waker = RUNNING.with_borrow(Clone::clone).expect("an async task must not make a blocking call");
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        #[expect(deprecated, reason = "the replacement needs a scope argument in every blocking function")]
        generator::yield_with(());
    }
}
