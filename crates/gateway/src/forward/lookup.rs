//! Decides whether an unknown keyspace name does not exist, or has not reached this store's registry yet.
//!
//! `keyspace create` returns when the registry has the keyspace and one store serves it; the other stores
//! learn of it shortly afterwards. So before a store returns NOT_FOUND, it runs a read barrier on the meta
//! group (the Raft group that replicates the registry). The barrier starts after the request arrived, so the
//! local registry then has every keyspace that was created before the request.
//!
//! Lookups of nonexistent names are cheap at any rate: waiting lookups share the next barrier, barriers are
//! [`BARRIER_INTERVAL`] apart, and at most [`WAITING_MAX`] lookups wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pontoon_cluster::StoreHandle;
use pontoon_kv::outcome;
use pontoon_registry::{GroupKind, META_GROUP};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

/// The minimum interval between the starts of two read barriers on the registry. Lookups of unknown keyspace
/// names therefore cause at most 50 barriers per second, and the client of a new keyspace hardly notices the
/// delay.
const BARRIER_INTERVAL: Duration = Duration::from_millis(20);

/// The timeout of a read barrier on the registry: long enough for an election, and shorter than a client's
/// timeout.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

/// The most keyspace lookups that wait at a time. Without this limit, requests for unknown keyspace names
/// could take all request slots while the registry has no quorum.
const WAITING_MAX: usize = 1024;

/// The state of the latest read barrier on the registry.
#[derive(Debug, Default)]
struct LastBarrier {
    /// The number of the last read barrier that ended. Barriers are numbered from 1 in the order in which
    /// they start.
    number: u64,
    /// Whether the last read barrier that ended was successful.
    succeeded: bool,
    /// The start time of the last read barrier, even if it was cancelled.
    started: Option<Instant>,
}

/// Lets concurrent callers share one read barrier.
#[derive(Debug, Default)]
struct SharedBarrier {
    /// The number of read barriers that have started.
    started: AtomicU64,
    /// The latest read barrier. A caller of `pass` runs a barrier while it holds this lock. It skips that if a
    /// barrier that started after its call has already ended.
    last: Mutex<LastBarrier>,
}

impl SharedBarrier {
    /// Waits for a read barrier that starts after this call. Returns `false` if the barrier failed.
    ///
    /// # Cancel safety
    /// If the future that runs a barrier is dropped, that barrier never counts as ended, and the next waiter
    /// starts another.
    async fn pass(&self, barrier: impl AsyncFnOnce() -> bool) -> bool {
        let seen = self.started.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if last.number > seen {
            return last.succeeded;
        }
        if let Some(started) = last.started {
            sleep_until(started + BARRIER_INTERVAL).await;
        }
        last.started = Some(Instant::now());
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let succeeded = barrier().await;
        (last.number, last.succeeded) = (number, succeeded);
        succeeded
    }
}

/// Looks up unknown keyspace names in an up-to-date registry.
#[derive(Debug)]
pub(crate) struct KeyspaceLookup {
    store: StoreHandle,
    waiting: Semaphore,
    barriers: SharedBarrier,
}

impl KeyspaceLookup {
    pub(crate) fn new(store: StoreHandle) -> Self {
        Self { store, waiting: Semaphore::new(WAITING_MAX), barriers: SharedBarrier::default() }
    }

    /// Returns whether the keyspace exists, according to a registry that is at least as recent as this call.
    /// With `is_hidden` (a private keyspace that the caller may not use), the lookup takes as long as for a
    /// nonexistent keyspace.
    ///
    /// # Errors
    /// Too many lookups are waiting, or the registry has no quorum.
    pub(crate) async fn exists(&self, name: &str, is_hidden: bool) -> Result<bool, Status> {
        let knows = || !is_hidden && self.knows(name);
        if knows() {
            return Ok(true);
        }
        let succeeded = self.catch_up().await?;
        if knows() {
            return Ok(true);
        }
        if succeeded {
            return Ok(false);
        }
        let status = Status::unavailable(format!(
            "pontoon: this store knows no keyspace {name:?}, and cannot ask whether it is new because the registry (group \
             meta) has no quorum; try again"
        ));
        Err(outcome::mark(status, outcome::NOT_EXECUTED))
    }

    /// Waits until the local registry has everything that was committed before this call. Returns `false` if the barrier
    /// failed.
    ///
    /// # Errors
    /// Too many lookups are waiting.
    pub(crate) async fn catch_up(&self) -> Result<bool, Status> {
        let Ok(_permit) = self.waiting.try_acquire() else {
            let status = Status::resource_exhausted("etcdserver: too many requests");
            return Err(outcome::mark(status, outcome::NOT_EXECUTED));
        };
        let barrier = async || {
            matches!(timeout(BARRIER_TIMEOUT, self.store.node.read_barrier(META_GROUP)).await, Ok(Ok(_)))
        };
        Ok(self.barriers.pass(barrier).await)
    }

    fn knows(&self, name: &str) -> bool {
        self.store.registry.borrow().group_named(name).is_some_and(|group| group.kind() == GroupKind::Kv)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use std::sync::atomic::AtomicBool;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_lookups_share_a_barrier_that_started_after_them() {
        let barriers = Arc::new(SharedBarrier::default());
        let runs = Arc::new(AtomicU64::new(0));
        let ask = || {
            let (barriers, runs) = (Arc::clone(&barriers), Arc::clone(&runs));
            tokio::spawn(async move {
                let barrier = async || {
                    runs.fetch_add(1, Ordering::SeqCst);
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    true
                };
                assert!(barriers.pass(barrier).await);
            })
        };
        let first = ask();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(runs.load(Ordering::SeqCst), 1);
        // These callers arrive while the first read barrier is in flight, so they cannot use its result.
        let late: Vec<_> = (0..500).map(|_| ask()).collect();
        first.await.unwrap();
        let start = Instant::now();
        for asked in late {
            asked.await.unwrap();
        }
        assert_eq!(runs.load(Ordering::SeqCst), 2, "one more for all of them");
        assert_eq!(start.elapsed(), Duration::from_millis(20), "barriers are rate limited");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_barrier_is_rerun_and_a_failed_one_is_reported() {
        let barriers = Arc::new(SharedBarrier::default());
        let gone = {
            let barriers = Arc::clone(&barriers);
            tokio::spawn(async move { barriers.pass(async || std::future::pending().await).await })
        };
        tokio::time::sleep(Duration::from_millis(1)).await;
        let ran = Arc::new(AtomicBool::new(false));
        let next = {
            let (barriers, ran) = (Arc::clone(&barriers), Arc::clone(&ran));
            tokio::spawn(async move { barriers.pass(async || !ran.swap(true, Ordering::SeqCst)).await })
        };
        tokio::time::sleep(Duration::from_millis(1)).await;
        gone.abort();
        assert!(next.await.unwrap(), "it ran its own");
        assert!(ran.load(Ordering::SeqCst));
        assert!(!barriers.pass(async || false).await, "a failure is reported");
    }
}
