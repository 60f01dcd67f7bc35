//! Runs the long reads of a scan-heavy keyspace at a low priority. A list of thousands of keys takes a core for about 10 ms, and
//! short requests of other keyspaces should not wait for it.
//!
//! Each such keyspace has a thread of its own while it has reads. The kernel shares the cores among those threads, so a long list
//! does not delay another keyspace's short one.

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use tokio::runtime::Handle;

/// A thread ends after this time without a job.
const IDLE_MAX: Duration = Duration::from_millis(200);

type Work = Box<dyn FnOnce() + Send>;

thread_local! {
    static IS_LOW: Cell<bool> = const { Cell::new(false) };
}

/// Yields the CPU if called on a low-priority thread. The kernel alone would preempt it only every few milliseconds.
pub(crate) fn yield_cpu() {
    if IS_LOW.get() {
        thread::yield_now();
    }
}

#[derive(Default)]
struct State {
    until: Option<Instant>,
    jobs: VecDeque<Work>,
    has_thread: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    queued: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a job. Returns `None` if the thread must end.
    fn next(&self) -> Option<Work> {
        let waited = self.queued.wait_timeout_while(self.lock(), IDLE_MAX, |state| state.jobs.is_empty());
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.has_thread = !state.jobs.is_empty();
        state.jobs.pop_front()
    }
}

/// One keyspace's queue of low-priority reads.
#[derive(Default)]
pub(crate) struct LowPriority(Arc<Shared>);

impl fmt::Debug for LowPriority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LowPriority").finish_non_exhaustive()
    }
}

impl LowPriority {
    pub(crate) fn apply_until(&self, until: Instant) {
        self.0.lock().until = Some(until);
    }

    pub(crate) fn applies(&self, now: Instant) -> bool {
        self.0.lock().until.is_some_and(|until| now < until)
    }

    /// Queues a job for the thread. If the thread cannot be started, the job runs on tokio's blocking pool.
    pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) {
        let mut state = self.0.lock();
        state.has_thread = state.has_thread || start(Arc::clone(&self.0));
        if state.has_thread {
            state.jobs.push_back(Box::new(work));
            self.0.queued.notify_one();
        } else {
            tokio::task::spawn_blocking(work);
        }
    }
}

fn start(shared: Arc<Shared>) -> bool {
    let runtime = Handle::try_current().ok();
    let serve = move || {
        // Enter the tokio runtime on this thread, because a job may start another read that needs it.
        let _entered = runtime.as_ref().map(Handle::enter);
        pontoon_platform::thread::lower_priority(pontoon_platform::nice::IDLE);
        IS_LOW.set(true);
        while let Some(work) = shared.next() {
            // Keep the thread alive if a job panics. The panic hook has reported it, and the waiting caller sees
            // its channel close.
            let _ = catch_unwind(AssertUnwindSafe(work));
        }
    };
    thread::Builder::new().name("kv-low-priority".to_owned()).spawn(serve).is_ok()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn the_low_priority_expires_by_itself() {
        let (low, now) = (LowPriority::default(), Instant::now());
        assert!(!low.applies(now));
        low.apply_until(now + IDLE_MAX);
        assert!(low.applies(now) && !low.applies(now + IDLE_MAX));
    }

    #[test]
    fn a_long_job_does_not_delay_another_keyspace() {
        let (busy, other) = (LowPriority::default(), LowPriority::default());
        let ((release, released), (tell, told)) = (channel(), channel());
        busy.run(move || tell.send(released.recv()).unwrap());
        other.run(move || release.send(()).unwrap());
        assert_eq!(told.recv_timeout(Duration::from_secs(60)), Ok(Ok(())));
    }

    #[tokio::test]
    async fn a_job_can_use_the_tokio_runtime() {
        let low = LowPriority::default();
        let (tell, told) = tokio::sync::oneshot::channel();
        low.run(move || drop(tokio::task::spawn_blocking(move || tell.send(()))));
        assert_eq!(told.await, Ok(()));
    }

    #[test]
    fn jobs_run_in_order_and_a_panic_ends_only_its_job() {
        let low = LowPriority::default();
        let (tell, told) = channel();
        for n in 0..3 {
            let tell = tell.clone();
            low.run(move || {
                assert_ne!(n, 1, "this one panics");
                let nice = rustix::process::getpriority_process(None);
                tell.send((n, nice)).expect("somebody listens");
            });
        }
        drop(tell);
        // Only Linux has a priority for each thread.
        let own = rustix::process::getpriority_process(None);
        let added = if pontoon_platform::uses_linux_calls() { pontoon_platform::nice::IDLE } else { 0 };
        let expected = own.map(|own| (own + added).min(19));
        assert_eq!(told.iter().collect::<Vec<_>>(), [0, 2].map(|n| (n, expected)));
    }
}
