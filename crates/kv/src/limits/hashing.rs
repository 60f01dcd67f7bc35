//! Runs password hashes, each of which takes tens of milliseconds of CPU time, so that a storm of logins ends by itself and does
//! not delay the requests of clients that are logged in.

use std::sync::Arc;
use std::thread;

use pontoon_flow::tenant_pool::Size;
use pontoon_platform::internal::sharing::fair_semaphore::FairSemaphore;
use pontoon_raft_core::types::GroupId;

use super::shares::of_keyspace;
use super::stats::{PASSWORD_HASHES, listed_pool};
use pontoon_platform::internal::sharing::pool::Pool;

/// A store hashes one password for every two cores at a time, and at least this many.
const HASHES_MIN: usize = 2;

/// The password hashes of one store.
#[derive(Debug)]
pub(crate) struct Hashing {
    turns: Arc<FairSemaphore>,
    /// Counts the running hashes for the metrics, and limits nothing.
    pub(crate) running: Arc<Pool>,
}

impl Hashing {
    pub(crate) fn new() -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Self {
            turns: FairSemaphore::new(HASHES_MIN.max(cores / 2)),
            running: listed_pool(PASSWORD_HASHES, Size::of(usize::MAX, 0)),
        }
    }

    /// Waits for a turn of `keyspace`, and runs `hash`. Returns `None` if no thread could complete it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        keyspace: GroupId,
        hash: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if self.turns.is_exhausted() {
            self.running.count_delay();
        }
        // The thread holds the permit, because the hash continues if the client cancels its call.
        let permit =
            (self.turns.acquire(keyspace.0).await, self.running.try_acquire(of_keyspace(keyspace), 1));
        let hash = move || {
            let _permit = permit;
            pontoon_platform::thread::lower_priority(pontoon_platform::nice::BULK);
            hash()
        };
        // A thread cannot raise its priority again, so the hash does not run on one of tokio's own.
        let on_new_thread =
            || thread::Builder::new().name("password-hash".to_owned()).spawn(hash).ok()?.join().ok();
        tokio::task::spawn_blocking(on_new_thread).await.ok()?
    }
}
