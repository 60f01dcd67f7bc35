//! Shares of the store-wide limits on response memory, watchers and snapshots, so that one connection or
//! keyspace cannot exhaust them.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pontoon_raft_core::types::GroupId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::futures::TaskLocalFuture;

use super::stats::{InUse, PoolStats};
use crate::cause::FailureCause;

/// The store's memory pool is 1/N larger than the share of one keyspace, so that one keyspace cannot exhaust
/// it.
const RESERVE_DIVISOR: usize = 4;

/// A connection may use 1/N of its keyspace's share.
const CONNECTION_DIVISOR: usize = 2;

tokio::task_local! {
    static CONNECTION: u64;
}

/// Runs a request so that its large responses count against the share of the connection with this id.
pub fn on_connection<F: Future>(connection: u64, request: F) -> TaskLocalFuture<u64, F> {
    CONNECTION.scope(connection, request)
}

/// A request extension that limits the watchers of a watch stream, in addition to [`Limits::watchers_max`](crate::Limits).
#[derive(Clone)]
pub struct WatcherShare {
    take: Arc<TakeWatchers>,
    refused: Option<Arc<ReportRefusal>>,
}

type ReportRefusal = dyn Fn(&str, Option<FailureCause>) + Send + Sync;

type TakeWatchers = dyn Fn(usize) -> Option<WatcherPermit> + Send + Sync;

pub(crate) type WatcherPermit = Box<dyn Send + Sync>;

impl WatcherShare {
    /// Creates a limit on a stream's watchers. `take` gets the weight of a new watcher, and returns a permit
    /// that the watcher holds, or `None` to refuse the watcher.
    #[must_use]
    pub fn new<P: Send + Sync + 'static>(take: impl Fn(usize) -> Option<P> + Send + Sync + 'static) -> Self {
        Self { take: Arc::new(move |weight| Some(Box::new(take(weight)?) as WatcherPermit)), refused: None }
    }

    /// Calls `refused` with the reason whenever the stream refuses a watcher. The stream itself stays open, so its status
    /// does not show that.
    #[must_use]
    pub fn reporting_to(self, refused: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self { refused: Some(Arc::new(move |reason, _| refused(reason))), ..self }
    }

    /// Like [`Self::reporting_to`], with the cause of each refusal that counts as a failure.
    #[doc(hidden)]
    #[must_use]
    pub fn reporting_causes_to(self, refused: impl Fn(FailureCause) + Send + Sync + 'static) -> Self {
        Self { refused: Some(Arc::new(move |_, cause| cause.into_iter().for_each(&refused))), ..self }
    }

    pub(crate) fn report_refusal(&self, reason: &str, cause: Option<FailureCause>) {
        if let Some(refused) = &self.refused {
            refused(reason, cause);
        }
    }

    pub(crate) fn take(&self, weight: usize) -> Option<WatcherPermit> {
        (self.take)(weight)
    }
}

impl fmt::Debug for WatcherShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WatcherShare").finish_non_exhaustive()
    }
}

/// The keyspace and connection to which memory is charged. A connection has one share for each keyspace, because stores forward the
/// calls of all keyspaces on the same connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Holder {
    keyspace: GroupId,
    connection: Option<u64>,
}

impl Holder {
    pub(crate) fn keyspace(keyspace: GroupId) -> Self {
        Self { keyspace, connection: None }
    }

    /// Returns the holder to charge for the running request: `keyspace`, and the request's connection if it
    /// has one.
    pub(crate) fn current(keyspace: GroupId) -> Self {
        Self { keyspace, connection: CONNECTION.try_with(|connection| *connection).ok() }
    }
}

/// A pool of memory or slots with three levels of FIFO semaphores: connection, keyspace and store. A request
/// waits at the first level that is exhausted, so the backlog of one connection or keyspace is never ahead of
/// another's requests.
#[derive(Debug)]
pub(crate) struct SharedPool {
    store: Arc<Semaphore>,
    keyspace_units: usize,
    shares: Mutex<HashMap<Holder, Weak<Semaphore>>>,
    /// The bytes that one unit stands for; 1 in a pool of slots.
    unit_size: usize,
    waiters: AtomicUsize,
    stats: &'static PoolStats,
}

/// Counts a task among a pool's waiters until it is dropped.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Units taken from a [`SharedPool`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    connection: Option<OwnedSemaphorePermit>,
    keyspace: OwnedSemaphorePermit,
    store: OwnedSemaphorePermit,
    in_use: InUse,
}

impl Permit {
    pub(crate) fn units(&self) -> usize {
        self.store.num_permits()
    }

    fn merge(&mut self, more: Self) {
        if let Some((held, more)) = self.connection.as_mut().zip(more.connection) {
            held.merge(more);
        }
        self.keyspace.merge(more.keyspace);
        self.store.merge(more.store);
        self.in_use.merge(more.in_use);
        debug_assert_eq!(
            self.keyspace.num_permits(),
            self.units(),
            "a keyspace is charged what the store is"
        );
        debug_assert!(self.connection.as_ref().is_none_or(|held| held.num_permits() <= self.units()));
    }
}

impl SharedPool {
    /// Creates a pool of memory in which one keyspace may take `keyspace_units` of `unit_bytes` each.
    pub(crate) fn of_memory(keyspace_units: usize, unit_bytes: usize, stats: &'static PoolStats) -> Self {
        let store = (keyspace_units + keyspace_units / RESERVE_DIVISOR).min(Semaphore::MAX_PERMITS);
        Self { unit_size: unit_bytes, ..Self::of_slots(keyspace_units, store, stats) }
    }

    /// Creates a pool of `store_slots`, of which one keyspace may take `keyspace_slots`.
    pub(crate) fn of_slots(keyspace_slots: usize, store_slots: usize, stats: &'static PoolStats) -> Self {
        Self {
            store: Arc::new(Semaphore::new(store_slots)),
            keyspace_units: keyspace_slots,
            shares: Mutex::default(),
            unit_size: 1,
            waiters: AtomicUsize::new(0),
            stats,
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Relaxed) > 0
    }

    fn count_use(&self, units: u32) -> InUse {
        self.stats.count_use(u64::from(units) * self.unit_size as u64)
    }

    fn share(&self, holder: Holder, units: usize) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(&holder).and_then(Weak::upgrade) {
            return share;
        }
        // When the map is full, first remove the entries of connections and keyspaces that hold no permits.
        // Then reserve room for as many entries as remain, which amortizes the cost of this scan.
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
            let live = shares.len();
            shares.reserve(live);
        }
        let share = Arc::new(Semaphore::new(units));
        shares.insert(holder, Arc::downgrade(&share));
        share
    }

    fn keyspace_share(&self, holder: Holder) -> Arc<Semaphore> {
        self.share(Holder::keyspace(holder.keyspace), self.keyspace_units)
    }

    /// Returns the semaphore for the connection's share of the pool, and the permits to take from it. A
    /// response that is larger than the share takes the whole share.
    fn connection_share(&self, holder: Holder, held: usize, units: u32) -> Option<(Arc<Semaphore>, u32)> {
        let size = self.keyspace_units / CONNECTION_DIVISOR;
        let left = u32::try_from(size.saturating_sub(held)).unwrap_or(u32::MAX);
        holder.connection.map(|_| (self.share(holder, size), units.min(left)))
    }

    /// Adds `units` to the permit of one response, which must belong to `holder`. Returns `false` if they are not free now.
    pub(crate) fn try_grow(&self, holder: Holder, permit: &mut Option<Permit>, units: u32) -> bool {
        let take = || {
            let connection =
                match self.connection_share(holder, permit.as_ref().map_or(0, Permit::units), units) {
                    Some((share, units)) => Some(share.try_acquire_many_owned(units).ok()?),
                    None => None,
                };
            let keyspace = self.keyspace_share(holder).try_acquire_many_owned(units).ok()?;
            Some(Permit {
                connection,
                keyspace,
                store: Arc::clone(&self.store).try_acquire_many_owned(units).ok()?,
                in_use: self.count_use(units),
            })
        };
        let Some(more) = take() else { return false };
        match permit {
            Some(permit) => permit.merge(more),
            None => *permit = Some(more),
        }
        true
    }

    /// Waits for `units` of the pool for `holder`. The semaphores are never closed, so the result is
    /// never `None`.
    pub(crate) async fn acquire(&self, holder: Holder, units: u32) -> Option<Permit> {
        let mut permit = None;
        if self.try_grow(holder, &mut permit, units) {
            return permit;
        }
        self.stats.count_delay();
        self.waiters.fetch_add(1, Relaxed);
        let _waiter = Waiter(&self.waiters);
        let connection = match self.connection_share(holder, 0, units) {
            Some((share, units)) => Some(share.acquire_many_owned(units).await.ok()?),
            None => None,
        };
        let keyspace = self.keyspace_share(holder).acquire_many_owned(units).await.ok()?;
        Some(Permit {
            connection,
            keyspace,
            store: Arc::clone(&self.store).acquire_many_owned(units).await.ok()?,
            in_use: self.count_use(units),
        })
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> usize {
        self.keyspace_units + self.keyspace_units / RESERVE_DIVISOR - self.store.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::limits::stats::{LARGE_RESPONSES, PASSWORD_HASHES};

    fn pool() -> SharedPool {
        SharedPool::of_memory(400, 1, &LARGE_RESPONSES)
    }

    fn holder(keyspace: u64, connection: u64) -> Holder {
        Holder { keyspace: GroupId(keyspace), connection: Some(connection) }
    }

    /// Takes permits of ten units from the pool until `holder` gets no more.
    fn take_all(pool: &SharedPool, holder: Holder) -> Vec<Permit> {
        let take = || {
            let mut permit = None;
            pool.try_grow(holder, &mut permit, 10);
            permit
        };
        std::iter::from_fn(take).collect()
    }

    #[test]
    fn a_connection_leaves_half_to_its_keyspace_and_a_keyspace_leaves_the_reserve() {
        let pool = pool();
        let held = [(1, 1), (1, 2), (1, 3)]
            .map(|(keyspace, connection)| take_all(&pool, holder(keyspace, connection)));
        assert_eq!(held.each_ref().map(Vec::len), [20, 20, 0]);
        let mut waiting = Box::pin(pool.acquire(holder(1, 3), 200));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(take_all(&pool, holder(2, 1)).len(), 10, "the waiter of another keyspace is not ahead");
        drop(held);
        assert_eq!(waiting.now_or_never().flatten().map(|permit| permit.units()), Some(200));
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn one_response_may_exceed_the_share_of_its_connection() {
        let (pool, mut permit) = (pool(), None);
        assert!((0..3).all(|_| pool.try_grow(holder(1, 1), &mut permit, 120)));
        assert_eq!([take_all(&pool, holder(1, 1)).len(), take_all(&pool, holder(1, 2)).len()], [0, 4]);
    }

    #[test]
    fn a_keyspace_waits_for_a_slot_behind_few_requests_of_another() {
        let pool = SharedPool::of_slots(2, 2, &PASSWORD_HASHES);
        let acquire = |keyspace| Box::pin(pool.acquire(Holder::keyspace(GroupId(keyspace)), 1));
        let running = [1, 1].map(|keyspace| acquire(keyspace).now_or_never().expect("free"));
        let mut queued = [1, 1, 1, 1, 2].map(acquire);
        assert!(queued.iter_mut().all(|waiter| waiter.now_or_never().is_none()) && pool.has_waiters());
        drop(running);
        assert!(queued[4].as_mut().now_or_never().is_some());
        drop(queued);
        assert!(!pool.has_waiters());
    }

    #[test]
    fn unused_shares_are_dropped() {
        let pool = pool();
        for connection in 0..1_000 {
            assert_eq!(take_all(&pool, holder(1, connection)).len(), 20);
        }
        assert!(pool.shares.lock().unwrap().len() < 20);
    }
}
