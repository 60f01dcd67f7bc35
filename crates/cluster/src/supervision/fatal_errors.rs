//! Detects fatal errors in a store's essential components: the log, the key-value engine, the registry and its
//! background tasks. After one, the store transfers its leaderships, `/livez` reports the reason, and the process
//! restarts itself (`restart.rs`). The failure of a single replica is not fatal; `reconcile.rs` reopens it.

use std::panic::{self, PanicHookInfo};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pontoon_kv::Engine;
use pontoon_node::Node;
use pontoon_platform::task::in_order;
use pontoon_registry::META_GROUP;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Timeout for the leadership transfers after a fatal error. Ordinary elections handle the remaining groups.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Installs a panic hook that counts panics, and then calls the previous hook.
pub fn count_panics() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        previous_hook(info);
    }));
}

/// Returns the number of panics counted so far.
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// The background tasks of a store. A panic in any of them is fatal to the store.
#[derive(Clone, Debug)]
pub struct Tasks {
    tracker: TaskTracker,
    /// Cancelled when the store shuts down.
    stop: CancellationToken,
    failed: Arc<Notify>,
}

impl Tasks {
    /// Creates an empty set of background tasks. They are expected to end when `stop` is cancelled.
    pub fn new(stop: CancellationToken) -> Self {
        Self { tracker: TaskTracker::new(), stop, failed: Arc::default() }
    }

    /// Wraps a task that must run until shutdown. If it ends earlier, the store fails.
    pub fn lasting<T: Send>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let (stop, failed) = (self.stop.clone(), Arc::clone(&self.failed));
        async move {
            task.await;
            if !stop.is_cancelled() {
                failed.notify_one();
            }
        }
    }

    /// Spawns a task whose panic is fatal to the store.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let (failed, task) = (Arc::clone(&self.failed), tokio::spawn(task));
        self.tracker.spawn(async move {
            if task.await.is_err_and(|error| error.is_panic()) {
                failed.notify_one();
            }
        });
    }

    /// Waits until all of the store's background tasks have ended.
    pub async fn end(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Waits for a fatal error of the node, the key-value engine, the registry or a background task, and returns
/// its reason.
pub async fn until_failed(node: &Node, engine: &Engine, tasks: &Tasks) -> String {
    let mut stopped = node.stopped_replicas();
    pontoon_platform::select! {
        reason = node.until_failed() => reason.to_string(),
        reason = engine.until_failed() => engine_failed(&reason),
        _ = in_order(stopped.wait_for(|stopped| stopped.contains(&META_GROUP))) => {
            "the registry's state machine has failed".to_owned()
        }
        () = tasks.failed.notified() => "one of its tasks has panicked or ended".to_owned(),
    }
}

/// Returns the reason if the node or the engine has already failed.
pub fn failure(node: &Node, engine: &Engine) -> Option<String> {
    let engine = engine.failed().map(|reason| engine_failed(&reason));
    engine.or_else(|| node.failed().map(|reason| reason.to_string()))
}

fn engine_failed(reason: &str) -> String {
    format!("the key-value engine has failed: {reason}")
}

/// Steps down in all groups, and waits briefly for other stores to take over.
pub async fn leave(node: &Node, reason: &str) {
    tracing::error!(
        reason,
        leads = node.groups_led(),
        "this store has hit a fatal error: transferring its leaderships"
    );
    node.fail_store(reason);
    let left = async {
        while node.groups_led() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let _ = tokio::time::timeout(HAND_OVER_TIMEOUT, left).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_or_ends_too_soon_is_noticed() {
        let stop = CancellationToken::new();
        let tasks = Tasks::new(stop.clone());
        tasks.spawn(async { panic!("as the test wishes") });
        tasks.failed.notified().await;
        tasks.spawn(tasks.lasting(async {}));
        tasks.failed.notified().await;
        tasks.spawn(async {});
        tasks.spawn(tasks.lasting(stop.clone().cancelled_owned()));
        stop.cancel();
        tasks.end().await;
        let notified = tokio::time::timeout(Duration::ZERO, tasks.failed.notified()).await;
        assert!(notified.is_err(), "these ended as they should");
    }
}
