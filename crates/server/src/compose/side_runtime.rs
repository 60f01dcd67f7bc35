//! Runs a task whose steps take milliseconds of CPU time on a runtime of its own. On the store's runtime, which may have a
//! single worker, each step would delay Raft and the requests of all tenants.

use std::io;

use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

/// A runtime that does not wait for its blocking tasks when it is dropped, which an asynchronous caller must not do.
struct SideRuntime(Option<Runtime>);

impl SideRuntime {
    fn take(&mut self) -> Option<Runtime> {
        self.0.take()
    }
}

impl Drop for SideRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.take() {
            runtime.shutdown_background();
        }
    }
}

/// Starts `task` on a low-priority thread called `name`. `stop` cancels the task, and those that it has spawned. The returned future
/// completes once all of them have ended, blocking ones included, and so have released what they hold. It panics if the task does.
pub(super) fn spawn<F>(
    name: &str,
    task: F,
    stop: CancellationToken,
) -> io::Result<impl Future<Output = ()> + use<F>>
where
    F: Future<Output = ()> + Send + 'static,
{
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build()?;
    let task = async {
        // The threads for blocking tasks inherit the priority from this one.
        pontoon_platform::thread::lower_priority(pontoon_platform::nice::BULK);
        task.await;
    };
    let (task, mut runtime) = (runtime.spawn(task), SideRuntime(Some(runtime)));
    Ok(async move {
        let ended = stop.run_until_cancelled(task).await;
        // Dropping a runtime blocks until its threads have ended.
        let runtime = runtime.take();
        let _ = tokio::task::spawn_blocking(move || drop(runtime)).await;
        if let Some(Err(error)) = ended
            && let Ok(panic) = error.try_into_panic()
        {
            std::panic::resume_unwind(panic);
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn a_busy_task_does_not_block_the_caller_and_ends_with_its_future() {
        let (started, has_started) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel();
        let (result, mut results) = tokio::sync::mpsc::unbounded_channel();
        let task = async move {
            started.send(()).unwrap();
            result.send(released.recv_timeout(Duration::from_secs(60))).unwrap();
            std::future::pending::<()>().await;
        };
        let running = tokio::spawn(super::spawn("test", task, CancellationToken::new()).unwrap());
        has_started.await.unwrap();
        release.send(()).unwrap();
        assert_eq!(results.recv().await, Some(Ok(())));
        running.abort();
        assert_eq!(results.recv().await, None);
    }

    #[tokio::test]
    async fn a_stop_waits_for_the_blocking_tasks() {
        let ((started, has_started), (release, released)) =
            (oneshot::channel(), std::sync::mpsc::channel::<()>());
        let (engine, stop) = (std::sync::Arc::new(()), CancellationToken::new());
        let held = std::sync::Arc::clone(&engine);
        let job = move || {
            started.send(()).unwrap();
            let _ = released.recv();
            drop(held);
        };
        let task = async { drop(tokio::task::spawn_blocking(job).await) };
        let mut running = tokio::spawn(super::spawn("test", task, stop.clone()).unwrap());
        has_started.await.unwrap();
        stop.cancel();
        assert!(tokio::time::timeout(Duration::from_millis(100), &mut running).await.is_err());
        drop(release);
        running.await.unwrap();
        assert_eq!(std::sync::Arc::strong_count(&engine), 1);
    }
}
