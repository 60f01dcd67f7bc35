//! Runs a task whose steps take milliseconds of CPU time on a runtime of its own. On the store's runtime, which may have a
//! single worker, each step would delay Raft and the requests of all tenants.

use std::io;

use tokio::runtime::{Builder, Runtime};

/// A runtime that does not wait for its blocking tasks when it is dropped.
struct SideRuntime(Option<Runtime>);

impl Drop for SideRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Starts `task` on a low-priority thread called `name`. Dropping the returned future cancels the task, and those that it has spawned.
/// The future panics if the task does.
pub(super) fn spawn<F>(name: &str, task: F) -> io::Result<impl Future<Output = ()> + use<F>>
where
    F: Future<Output = ()> + Send + 'static,
{
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build()?;
    let task = async {
        // The threads for blocking tasks inherit the priority from this one.
        pontoon_platform::thread::lower_priority(pontoon_platform::nice::BULK);
        task.await;
    };
    let (task, runtime) = (runtime.spawn(task), SideRuntime(Some(runtime)));
    Ok(async move {
        let _runtime = runtime;
        if let Err(error) = task.await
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
        let running = tokio::spawn(super::spawn("test", task).unwrap());
        has_started.await.unwrap();
        release.send(()).unwrap();
        assert_eq!(results.recv().await, Some(Ok(())));
        running.abort();
        assert_eq!(results.recv().await, None);
    }
}
