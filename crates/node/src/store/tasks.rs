//! The background tasks of a store, which its shutdown ends once.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::OnceCell;
use tokio::task::JoinHandle;

/// Clones share the tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Tasks {
    running: Arc<Mutex<Vec<JoinHandle<()>>>>,
    /// Set when the shutdown is complete. Concurrent calls wait for it.
    pub(super) stopped: Arc<OnceCell<()>>,
}

impl Tasks {
    pub(super) fn push(&self, task: JoinHandle<()>) {
        self.extend([task]);
    }

    pub(super) fn extend(&self, tasks: impl IntoIterator<Item = JoinHandle<()>>) {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).extend(tasks);
    }

    /// Aborts all tasks, and waits until they have ended.
    pub(super) async fn abort(&self) {
        let tasks = std::mem::take(&mut *self.running.lock().unwrap_or_else(PoisonError::into_inner));
        tasks.iter().for_each(JoinHandle::abort);
        for task in tasks {
            let _ = task.await;
        }
    }
}
