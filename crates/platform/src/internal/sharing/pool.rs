//! The one type behind all of a store's pools: a [`TenantPool`] with a lock, permits and statistics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pontoon_flow::tenant_pool::{Charge, Holder, Size, TenantPool, Ticket};
use tokio::sync::oneshot;

type Shares = TenantPool<oneshot::Sender<()>>;

/// A limited resource that tenants and their connections share.
#[derive(Debug)]
pub struct Pool {
    name: &'static str,
    shares: Mutex<Shares>,
    delayed: AtomicU64,
    rejected: AtomicU64,
    timed_out: AtomicU64,
}

/// The statistics of one pool that keyspaces share.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PoolUsage {
    /// The pool's name. It ends with `_bytes` if the pool holds memory.
    pub name: &'static str,
    /// The bytes or slots in use.
    pub used: u64,
    /// The requests that had to wait for the pool, or continued in smaller steps.
    pub delayed: u64,
    /// The requests that failed because the pool was exhausted.
    pub rejected: u64,
    /// The requests that were dropped because their clients sent or read too slowly.
    pub timed_out: u64,
}

/// Adds up the statistics of the pools with this name.
#[must_use]
pub fn total(name: &'static str, all: &[PoolUsage]) -> PoolUsage {
    let sum = |field: fn(&PoolUsage) -> u64| all.iter().filter(|it| it.name == name).map(field).sum();
    let (used, delayed) = (sum(|it| it.used), sum(|it| it.delayed));
    PoolUsage { name, used, delayed, rejected: sum(|it| it.rejected), timed_out: sum(|it| it.timed_out) }
}

impl Pool {
    /// Creates a pool. `name` is the value of its metrics' label.
    #[must_use]
    pub fn new(name: &'static str, size: Size) -> Arc<Self> {
        let (delayed, rejected, timed_out) = Default::default();
        Arc::new(Self { name, shares: Mutex::new(Shares::new(size)), delayed, rejected, timed_out })
    }

    fn shares(&self) -> MutexGuard<'_, Shares> {
        self.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the shares, and wakes the waiters that fit afterwards.
    fn change<T>(&self, change: impl FnOnce(&mut Shares) -> T) -> T {
        let mut shares = self.shares();
        let result = change(&mut shares);
        shares.dispatch(|waiter| _ = waiter.send(()));
        result
    }

    /// Returns the amount that all tenants share.
    pub fn capacity(&self) -> usize {
        self.shares().capacity()
    }

    /// Returns the sum of all permits, and the sum at which the tenant that holds the most has used up its share.
    pub fn used_and_limit(&self) -> (usize, usize) {
        let shares = self.shares();
        (shares.used(), shares.limit())
    }

    /// Changes the capacity. Existing permits stay, even if they exceed it.
    pub fn set_capacity(&self, capacity: usize) {
        self.change(|shares| shares.set_capacity(capacity));
    }

    /// Returns the sum of all permits.
    pub fn used(&self) -> usize {
        self.shares().used()
    }

    /// Returns whether a request waits.
    pub fn has_waiters(&self) -> bool {
        self.shares().has_waiters()
    }

    /// Returns a permit for nothing, which can be [resized](Permit::resize).
    pub fn empty_permit(self: &Arc<Self>, holder: Holder) -> Permit {
        Permit { pool: Arc::clone(self), charge: Charge { holder, amount: 0 } }
    }

    /// Takes `amount`, if that is possible now.
    pub fn try_acquire(self: &Arc<Self>, holder: Holder, amount: usize) -> Option<Permit> {
        let mut permit = self.empty_permit(holder);
        permit.resize(holder, amount).then_some(permit)
    }

    /// Waits for `amount`, which must be within a tenant's share of the empty pool.
    pub async fn acquire(self: &Arc<Self>, holder: Holder, amount: usize) -> Permit {
        if let Some(permit) = self.try_acquire(holder, amount) {
            return permit;
        }
        self.count_delay();
        let ((wake, woken), charge) = (oneshot::channel(), Charge { holder, amount });
        let ticket = self.change(|shares| shares.enqueue(charge, wake));
        let mut waiter = Waiter { ticket, permit: Permit { pool: Arc::clone(self), charge } };
        woken.await.expect("only a waiter cancels its ticket");
        waiter.permit.take()
    }

    /// Counts a request for [`PoolUsage::delayed`].
    pub fn count_delay(&self) {
        self.delayed.fetch_add(1, Relaxed);
    }

    /// Counts a request for [`PoolUsage::rejected`].
    pub fn count_rejection(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Counts a request for [`PoolUsage::timed_out`].
    pub fn count_timeout(&self) {
        self.timed_out.fetch_add(1, Relaxed);
    }

    /// Returns the pool's statistics.
    pub fn usage(&self) -> PoolUsage {
        let [delayed, rejected, timed_out] =
            [&self.delayed, &self.rejected, &self.timed_out].map(|it| it.load(Relaxed));
        PoolUsage { name: self.name, used: self.used() as u64, delayed, rejected, timed_out }
    }
}

/// A request in a pool's queue, with the permit that it has once it is granted.
struct Waiter {
    ticket: Ticket,
    permit: Permit,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.permit.amount() > 0 && self.permit.pool.change(|shares| shares.cancel(self.ticket)).is_some()
        {
            self.permit.charge.amount = 0;
        }
    }
}

/// An amount of a [`Pool`], which is released on drop.
#[derive(Debug)]
pub struct Permit {
    pool: Arc<Pool>,
    charge: Charge,
}

impl Permit {
    /// Returns the permit's pool.
    #[must_use]
    pub fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Returns the amount that the permit holds.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.charge.amount
    }

    /// Sets the amount. A decrease always succeeds. Any other call also moves the permit to `holder`; it returns `false`, and
    /// changes nothing, if that would exceed a share.
    pub fn resize(&mut self, holder: Holder, amount: usize) -> bool {
        let old = self.charge;
        let new =
            Charge { holder: if amount < old.amount || amount == 0 { old.holder } else { holder }, amount };
        let is_granted = old == new || self.pool.change(|shares| shares.resize(old, new));
        if is_granted {
            self.charge = new;
        }
        is_granted
    }

    /// Moves the amount into a new permit, and leaves this one empty.
    #[must_use]
    pub fn take(&mut self) -> Self {
        let empty = self.pool.empty_permit(self.charge.holder);
        std::mem::replace(self, empty)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(self.charge.holder, 0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_waiter_that_is_cancelled_before_or_after_its_grant_leaks_nothing() {
        let (pool, holder) =
            (Pool::new("test", Size::for_tenant(400)), Holder { tenant: 1, connection: None });
        let held = pool.try_acquire(holder, 400);
        let [early, late, served] = [(); 3].map(|()| {
            let mut waiter = Box::pin(pool.acquire(holder, 300));
            assert!(waiter.as_mut().now_or_never().is_none());
            waiter
        });
        drop((early, held));
        assert_eq!((pool.used(), pool.has_waiters()), (300, true));
        drop(late);
        assert_eq!(served.now_or_never().map(|permit| permit.amount()), Some(300));
        assert_eq!((pool.used(), pool.has_waiters(), pool.usage().delayed), (0, false, 3));
    }

    #[test]
    fn a_tenant_that_has_used_up_its_share_is_at_the_limit() {
        let (pool, holder) = (Pool::new("test", Size::of(800, 0)), Holder::of_tenant(1));
        let _held = pool.try_acquire(holder, 700).expect("within its share");
        assert!(pool.try_acquire(holder, 1).is_none());
        assert_eq!(pool.used_and_limit(), (700, 700));
    }
}
