//! A low-priority thread for the long reads of scan-heavy keyspaces. A list of thousands of keys takes a core for about
//! 10 ms, and short requests of other keyspaces should not wait for it.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use tokio::runtime::Handle;

type Work = Box<dyn FnOnce() + Send>;

thread_local! {
    static IS_LOW: Cell<bool> = const { Cell::new(false) };
}

/// Yields the CPU if called on the low-priority thread. The kernel alone would preempt it only every few milliseconds.
pub(crate) fn yield_cpu() {
    if IS_LOW.get() {
        thread::yield_now();
    }
}

/// The handle of the low-priority thread for long reads. The thread starts with the first job, and ends when
/// this is dropped.
#[derive(Debug, Default)]
pub(crate) struct LowPriority(OnceLock<Option<Sender<Work>>>);

impl LowPriority {
    /// Queues a job for the thread. If the thread cannot be started, the job runs on tokio's blocking pool.
    pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) {
        let work: Work = Box::new(work);
        let refused = match self.0.get_or_init(start) {
            Some(queue) => queue.send(work).err().map(|refused| refused.0),
            None => Some(work),
        };
        if let Some(work) = refused {
            tokio::task::spawn_blocking(work);
        }
    }
}

fn start() -> Option<Sender<Work>> {
    let (queue, work) = channel();
    let runtime = Handle::try_current().ok();
    let serve = move || {
        // Enter the tokio runtime on this thread, because a job may start another read that needs it.
        let _entered = runtime.as_ref().map(Handle::enter);
        serve(&work);
    };
    let started = thread::Builder::new().name("kv-low-priority".to_owned()).spawn(serve);
    started.is_ok().then_some(queue)
}

fn serve(queue: &Receiver<Work>) {
    pontoon_platform::thread::lower_priority(pontoon_platform::nice::IDLE);
    IS_LOW.set(true);
    for work in queue {
        // Keep the thread alive if a job panics. The panic hook has reported it, and the waiting caller sees
        // its channel close.
        let _ = catch_unwind(AssertUnwindSafe(work));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let expected =
            if pontoon_platform::uses_linux_calls() { Ok(pontoon_platform::nice::IDLE) } else { own };
        assert_eq!(told.iter().collect::<Vec<_>>(), [0, 2].map(|n| (n, expected)));
    }
}
