//! A semaphore for expensive work whose callers give up after an unknown time, such as TLS handshakes and logins.
//!
//! A FIFO queue collapses under overload: the caller at its head has waited longest, and gives up while it is being served. A
//! LIFO queue starves callers that never give up. Here the *keys* (tenants or addresses) take turns, and the waiters of one key
//! are served in pseudo-random order. So most callers that are served have time left, and a greedy key delays only itself.
//! A caller that knows that its time is running out can pass the other waiters of its key ([`FairSemaphore::acquire_urgently`]).

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use tokio::sync::oneshot;

/// A waiter's key, and its place among the waiters of that key.
type Place = (u64, Rank);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Served first, in the order of arrival.
    Urgent(u64),
    Random(u64),
}

impl Rank {
    const LAST: Self = Self::Random(u64::MAX);
}

/// See the module's documentation.
#[derive(Debug)]
pub struct FairSemaphore(Mutex<State>);

#[derive(Debug)]
struct State {
    free: usize,
    waiters: BTreeMap<Place, oneshot::Sender<Permit>>,
    last_key: u64,
    /// It repeats no number.
    draws: SplitMix64,
    urgent_arrivals: u64,
}

impl State {
    fn next_waiter(&mut self) -> Option<oneshot::Sender<Permit>> {
        let later = self.waiters.range((Excluded((self.last_key, Rank::LAST)), Unbounded)).next();
        let (&first @ (key, rank), _) = later.or_else(|| self.waiters.first_key_value())?;
        let from = if matches!(rank, Rank::Urgent(_)) { rank } else { Rank::Random(self.draws.next_u64()) };
        let place =
            self.waiters.range((key, from)..=(key, Rank::LAST)).next().map_or(first, |(place, _)| *place);
        self.last_key = key;
        self.waiters.remove(&place)
    }
}

/// Allows one piece of work, until it is dropped.
#[derive(Debug)]
pub struct Permit(Option<Arc<FairSemaphore>>);

/// Removes a waiter whose future is dropped.
struct Waiting<'a>(&'a FairSemaphore, Place);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.lock().waiters.remove(&self.1);
    }
}

impl FairSemaphore {
    /// Creates a semaphore with this many permits.
    #[must_use]
    pub fn new(permits: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            free: permits,
            waiters: BTreeMap::new(),
            last_key: 0,
            draws: SplitMix64::seed_from_u64(0),
            urgent_arrivals: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a new caller would have to wait.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.lock().free == 0
    }

    /// Waits for a permit on behalf of `key`. Dropping the future leaves the queue.
    pub async fn acquire(self: &Arc<Self>, key: u64) -> Permit {
        self.acquire_with(key, |state| Rank::Random(state.draws.next_u64())).await
    }

    /// Like [`acquire`](Self::acquire), but ahead of the key's other waiters. Urgent waiters form a FIFO queue, so a caller must leave
    /// it while there is still time for its work.
    pub async fn acquire_urgently(self: &Arc<Self>, key: u64) -> Permit {
        self.acquire_with(key, |state| {
            state.urgent_arrivals += 1;
            Rank::Urgent(state.urgent_arrivals)
        })
        .await
    }

    async fn acquire_with(self: &Arc<Self>, key: u64, rank: fn(&mut State) -> Rank) -> Permit {
        let (_waiting, permit) = {
            let mut state = self.lock();
            if state.free > 0 {
                state.free -= 1;
                return Permit(Some(Arc::clone(self)));
            }
            let (place, (sender, permit)) = ((key, rank(&mut state)), oneshot::channel());
            state.waiters.insert(place, sender);
            (Waiting(self, place), permit)
        };
        permit.await.expect("a waiter is removed only to get a permit")
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(semaphore) = self.0.take() else { return };
        loop {
            let mut state = semaphore.lock();
            let Some(waiter) = state.next_waiter() else {
                state.free += 1;
                return;
            };
            drop(state);
            match waiter.send(Self(Some(Arc::clone(&semaphore)))) {
                Ok(()) => return,
                // The waiter has just given up, so the permit goes to the next one.
                Err(mut unused) => unused.0 = None,
            }
        }
    }
}

#[cfg(all(test, feature = "simulation"))]
mod tests {
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    /// Not a divisor of the timeout, or turns would end at the very instants at which callers give up.
    const WORK: Duration = Duration::from_millis(47);
    const RUN: Duration = Duration::from_secs(60);

    /// Repeats work that continues after its caller's timeout of 2 s. Returns the number of results that arrived in time.
    async fn retry(semaphore: Arc<FairSemaphore>, key: u64) -> usize {
        let (began, mut results) = (Instant::now(), 0);
        while began.elapsed() < RUN {
            let call = async {
                let permit = semaphore.acquire(key).await;
                tokio::spawn(async move {
                    sleep(WORK).await;
                    drop(permit);
                })
                .await
            };
            results += usize::from(timeout(Duration::from_secs(2), call).await.is_ok());
        }
        results
    }

    /// Runs one caller for each of `keys` on one permit, and returns their results.
    async fn results(keys: impl Iterator<Item = u64>) -> Vec<usize> {
        let (semaphore, mut callers) = (FairSemaphore::new(1), JoinSet::new());
        for (n, key) in (0..).zip(keys) {
            let semaphore = Arc::clone(&semaphore);
            callers.spawn(async move {
                sleep(Duration::from_millis(7) * n).await;
                (n, retry(semaphore, key).await)
            });
        }
        let mut results = callers.join_all().await;
        sleep(2 * WORK).await;
        let state = semaphore.lock();
        assert_eq!((state.free, state.waiters.len()), (1, 0), "every permit and waiter is accounted for");
        results.sort_unstable();
        results.into_iter().map(|(_, results)| results).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_time_out_and_retry_do_not_waste_the_capacity() {
        let capacity = RUN.div_duration_f64(WORK) as usize;
        for keys in [1, 10, 400] {
            let served: usize = results((0..400).map(|n| n % keys)).await.iter().sum();
            assert!(served >= capacity * 9 / 10, "{served} of {capacity} with {keys} keys");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_greedy_key_leaves_turns_for_another() {
        let results = results([1].into_iter().chain([2; 200])).await;
        assert!(results[0] >= RUN.div_duration_f64(WORK) as usize / 4, "{results:?}");
    }
}
