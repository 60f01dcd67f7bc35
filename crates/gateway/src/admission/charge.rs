//! Bills a pool's permit to an [`Account`], whose tenant may become known only later.

use std::sync::Arc;

use pontoon_kv::{Pool, PoolPermit};

use super::{Account, Tenant};

/// An amount of a [`Pool`]'s resource that one account holds. It is released on drop.
#[derive(Debug)]
pub(crate) struct Charge {
    permit: PoolPermit,
    account: Arc<Account>,
}

impl Charge {
    /// Returns a charge of zero. Resize it to take an amount.
    pub(crate) fn new(pool: &Arc<Pool>, account: Arc<Account>) -> Self {
        Self { permit: pool.empty_permit(account.holder()), account }
    }

    pub(crate) fn amount(&self) -> usize {
        self.permit.amount()
    }

    pub(crate) fn pool(&self) -> &Pool {
        self.permit.pool()
    }

    /// Sets the charged amount like [`Charge::try_resize`], and counts a rejection in the metrics if that
    /// fails.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        let is_granted = self.try_resize(amount);
        if !is_granted {
            self.pool().count_rejection();
        }
        is_granted
    }

    /// Sets the amount that is charged against the pool. A decrease always succeeds. Any other call also
    /// bills the charge to the account's current tenant. It returns `false`, and changes nothing, if the
    /// tenant or the connection would exceed its share.
    pub(crate) fn try_resize(&mut self, amount: usize) -> bool {
        self.permit.resize(self.account.holder(), amount)
    }

    /// [Assigns](Account::assign) the account to `tenant` and bills the charge to that tenant. Returns
    /// `false` if that exceeds the tenant's or the connection's share of the pool.
    pub(crate) fn assign(&mut self, tenant: Tenant) -> bool {
        self.account.assign(tenant);
        self.resize(self.amount())
    }

    /// Moves the amount into a new charge, and leaves this one empty.
    pub(crate) fn take(&mut self) -> Self {
        Self { permit: self.permit.take(), account: Arc::clone(&self.account) }
    }
}

#[cfg(test)]
mod tests {

    use pontoon_flow::tenant_pool::Size;

    use super::*;

    /// Simulates a connection of `tenant` that takes as much of the pool as it can, one unit at a time.
    fn greedy(pool: &Arc<Pool>, tenant: Tenant) -> Charge {
        let account = Account::for_connection();
        account.assign(tenant);
        let mut charge = Charge::new(pool, account);
        while charge.resize(charge.amount() + 1) {}
        charge
    }

    #[test]
    fn greedy_connections_leave_a_share_for_their_tenant_and_for_others() {
        let pool = Pool::new("test", Size::of(50_000, 16));
        let held: Vec<_> = (0..100).map(|_| greedy(&pool, Tenant(1))).collect();
        assert_eq!([held[0].amount(), held[1].amount(), held[99].amount()], [21_875, 10_937, 16]);
        assert!(greedy(&pool, Tenant(2)).amount() > 2_000);
        drop(held);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn a_tenant_cannot_fill_the_pool_with_any_number_of_connections() {
        let pool = Pool::new("test", Size::of(50_000, 16));
        let _held: Vec<_> = (0..1_000).map(|_| greedy(&pool, Tenant(1))).collect();
        assert_eq!(pool.used(), 50_000 * 31 / 32);
        assert!(greedy(&pool, Tenant(2)).amount() > 600);
    }

    #[test]
    fn a_greedy_tenant_does_not_use_up_the_share_of_a_connection_that_it_shares() {
        let (pool, connection) = (Pool::new("test", Size::of(50_000, 16)), Account::for_connection());
        let request = |tenant| {
            let account = connection.for_request();
            account.assign(tenant);
            Charge::new(&pool, account)
        };
        let mut first = request(Tenant(1));
        assert!(first.resize(20_000));
        let _held: Vec<_> = (0..100).map(|_| greedy(&pool, Tenant(1))).collect();
        assert!(!request(Tenant(1)).resize(1));
        assert!(request(Tenant(2)).resize(1_000));
    }

    #[test]
    fn a_charge_moves_to_its_tenant_only_within_the_tenants_share() {
        let pool = Pool::new("test", Size::of(320, 16));
        let _held: Vec<_> = (0..30).map(|_| greedy(&pool, Tenant(1))).collect();
        for (tenant, fits) in [(Tenant(1), false), (Tenant(2), true)] {
            let mut charge = Charge::new(&pool, Account::for_connection().for_request());
            assert!(charge.resize(1));
            assert_eq!(charge.assign(tenant), fits);
            assert_eq!(pool.used(), 311);
        }
        assert_eq!(pool.used(), 310);
    }
}
