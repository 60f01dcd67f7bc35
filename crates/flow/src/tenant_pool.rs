//! Divides a limited resource, such as memory or request slots, among tenants and their connections.
//!
//! A lone tenant can use most of a pool, but some always remains for the next one:
//!
//! - A tenant may hold 7/8 of what other tenants leave free.
//! - A connection may hold half of what its tenant's other connections leave of that share.
//! - A *light* connection, one that holds little, may take more until its tenant holds 31/32. So a few greedy connections cannot
//!   lock out another client of the same tenant.
//!
//! The caller decides what happens to a request that does not fit: it rejects it, or [enqueues](TenantPool::enqueue) it. A waiter
//! holds up only the later requests that compete for the same share, so it neither starves nor delays other tenants with a backlog.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// A tenant leaves 1/N of the free capacity to others.
const RESERVE_DIVISOR: usize = 8;
/// The same for the requests of a light connection.
const LIGHT_RESERVE_DIVISOR: usize = 32;

/// The dimensions of a [`TenantPool`].
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The amount that all tenants share.
    pub capacity: usize,
    /// The most that one tenant holds, however much is free.
    pub tenant_max: usize,
    /// A connection is light while it holds at most this amount.
    pub light: usize,
    /// Whether a connection's only charge may take its tenant's whole share, as one large response must.
    pub allows_one_large: bool,
}

impl Size {
    /// Returns the size of a pool with this capacity.
    #[must_use]
    pub const fn of(capacity: usize, light: usize) -> Self {
        Self { capacity, tenant_max: usize::MAX, light, allows_one_large: false }
    }

    /// Returns the size of a pool in which one tenant, or a single charge, gets `tenant_max`. The next tenant then still gets a
    /// quarter of that.
    #[must_use]
    pub const fn for_tenant(tenant_max: usize) -> Self {
        let quarter = tenant_max.div_ceil(4);
        let capacity = tenant_max.saturating_add(quarter + quarter.div_ceil(RESERVE_DIVISOR - 1));
        Self { capacity, tenant_max, light: 0, allows_one_large: true }
    }
}

/// The tenant and the connection that are charged. A connection has a share for each tenant, because stores forward the calls of all
/// tenants on the same connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// The tenant's id, or [`Self::UNROUTED`].
    pub tenant: u64,
    /// The connection's id; `None` for work that only its tenant's share limits.
    pub connection: Option<u64>,
}

impl Holder {
    /// The tenant of requests that are not routed yet. Each of their connections counts as a tenant of its own.
    pub const UNROUTED: u64 = u64::MAX;

    /// Returns the holder of work that only its tenant's share limits.
    #[must_use]
    pub const fn of_tenant(tenant: u64) -> Self {
        Self { tenant, connection: None }
    }
}

/// An amount, and its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The tenant and the connection that the amount counts for.
    pub holder: Holder,
    /// The amount, in the pool's unit.
    pub amount: usize,
}

/// Identifies a waiter, so that the caller can cancel it.
#[derive(Clone, Copy, Debug)]
pub struct Ticket(Holder, u64);

/// The narrowest group of charges that must shrink before a request fits.
enum Shortage {
    Connection,
    Tenant,
    Pool,
}

/// One pool. `W` is the caller's handle for waking a waiter.
#[derive(Debug)]
pub struct TenantPool<W> {
    size: Size,
    used: usize,
    /// The amounts in use, without zeros.
    holders: BTreeMap<Holder, usize>,
    tenants: BTreeMap<u64, usize>,
    /// Each holder's waiters with their amounts, by ticket number. No queue is empty.
    queues: BTreeMap<Holder, BTreeMap<u64, (usize, W)>>,
    next_ticket: u64,
    /// The tenants whose share a waiter needs, and whether one needs that of other tenants.
    blocked_tenants: BTreeSet<u64>,
    is_blocked: bool,
}

/// Replaces `old` by `new` in the sum at `key`.
fn replace<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, old: usize, new: usize) {
    match sums.entry(key) {
        Entry::Vacant(entry) => {
            assert_eq!(old, 0, "a charge was released twice");
            if new > 0 {
                entry.insert(new);
            }
        }
        Entry::Occupied(entry) if *entry.get() + new == old => _ = entry.remove(),
        Entry::Occupied(mut entry) => *entry.get_mut() = *entry.get() - old + new,
    }
}

impl<W> TenantPool<W> {
    /// Creates an empty pool.
    #[must_use]
    pub const fn new(size: Size) -> Self {
        Self {
            size,
            used: 0,
            holders: BTreeMap::new(),
            tenants: BTreeMap::new(),
            queues: BTreeMap::new(),
            next_ticket: 0,
            blocked_tenants: BTreeSet::new(),
            is_blocked: false,
        }
    }

    /// Returns the amount that all tenants share.
    #[must_use]
    pub const fn capacity(&self) -> usize {
        self.size.capacity
    }

    /// Changes the capacity. Existing charges stay, even if they exceed it.
    pub const fn set_capacity(&mut self, capacity: usize) {
        self.size.capacity = capacity;
    }

    /// Returns the sum of all charges.
    #[must_use]
    pub const fn used(&self) -> usize {
        self.used
    }

    /// Returns the sum of all charges at which the tenant that holds the most has used up its share. Visits every tenant.
    #[must_use]
    pub fn limit(&self) -> usize {
        let others = self.used - self.tenants.values().max().unwrap_or(&0);
        (others + self.share(others, RESERVE_DIVISOR)).max(self.used)
    }

    /// Returns a tenant's share while other tenants hold `others`.
    fn share(&self, others: usize, reserve_divisor: usize) -> usize {
        let free = self.size.capacity.saturating_sub(others);
        (free - free.div_ceil(reserve_divisor)).min(self.size.tenant_max)
    }

    /// Returns whether a request waits.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Replaces the charge `old`, which may be zero, by `new`. A decrease always succeeds. Otherwise returns `false`, and changes
    /// nothing, if `new` exceeds a share or would pass a waiter.
    #[must_use]
    pub fn resize(&mut self, old: Charge, new: Charge) -> bool {
        let shrinks = new.amount == 0 || (old.holder == new.holder && new.amount <= old.amount);
        let passes_waiter = self.is_blocked
            || self.blocked_tenants.contains(&new.holder.tenant)
            || self.queues.contains_key(&new.holder);
        if !shrinks && (passes_waiter || self.shortage(old, new).is_some()) {
            return false;
        }
        if old.holder == new.holder {
            self.book(old.holder, old.amount, new.amount);
        } else {
            self.book(old.holder, old.amount, 0);
            self.book(new.holder, 0, new.amount);
        }
        true
    }

    /// Adds a new charge if it fits, like [`resize`](Self::resize).
    #[must_use]
    pub fn try_take(&mut self, charge: Charge) -> bool {
        self.resize(Charge { amount: 0, ..charge }, charge)
    }

    /// Removes a charge.
    pub fn release(&mut self, charge: Charge) {
        self.book(charge.holder, charge.amount, 0);
    }

    fn book(&mut self, holder: Holder, old: usize, new: usize) {
        self.used = self.used - old + new;
        replace(&mut self.holders, holder, old, new);
        replace(&mut self.tenants, holder.tenant, old, new);
    }

    /// Applies the rules to the replacement of `old` by `new`.
    fn shortage(&self, old: Charge, Charge { holder, amount }: Charge) -> Option<Shortage> {
        // The other charges of the connection, and those of its tenant.
        let others = |sum: Option<&usize>, has_old| sum.unwrap_or(&0) - if has_old { old.amount } else { 0 };
        let on_connection = others(self.holders.get(&holder), old.holder == holder);
        let on_tenant = match holder.tenant {
            Holder::UNROUTED => on_connection,
            tenant => others(self.tenants.get(&tenant), old.holder.tenant == tenant),
        };
        let (connection, tenant) = (on_connection.saturating_add(amount), on_tenant.saturating_add(amount));
        let is_light = connection <= self.size.light;
        let reserve_divisor = if is_light { LIGHT_RESERVE_DIVISOR } else { RESERVE_DIVISOR };
        let share = self.share(self.used - old.amount - on_tenant, reserve_divisor);
        let is_exempt =
            is_light || holder.connection.is_none() || (self.size.allows_one_large && on_connection == 0);
        if !is_exempt && tenant.saturating_add(connection) > share {
            return Some(Shortage::Connection);
        }
        (tenant > share).then_some(if on_tenant > 0 { Shortage::Tenant } else { Shortage::Pool })
    }

    /// Lets a new charge wait until [`dispatch`](Self::dispatch) grants it. It must fit into the empty pool.
    pub fn enqueue(&mut self, Charge { holder, amount }: Charge, waiter: W) -> Ticket {
        self.next_ticket += 1;
        self.queues.entry(holder).or_default().insert(self.next_ticket, (amount, waiter));
        Ticket(holder, self.next_ticket)
    }

    /// Removes a waiter. Returns `None` if its charge was granted already; the caller must then release that.
    pub fn cancel(&mut self, Ticket(holder, number): Ticket) -> Option<W> {
        let queue = self.queues.get_mut(&holder)?;
        let (_, waiter) = queue.remove(&number)?;
        if queue.is_empty() {
            self.queues.remove(&holder);
        }
        Some(waiter)
    }

    /// Grants the charges that fit now, oldest first, and passes their waiters to `wake`. Call it after every other change.
    pub fn dispatch(&mut self, mut wake: impl FnMut(W)) {
        self.is_blocked = false;
        if self.queues.is_empty() && self.blocked_tenants.is_empty() {
            return;
        }
        self.blocked_tenants.clear();
        let mut heads: BTreeMap<_, _> = self.queues.keys().filter_map(|holder| self.head(*holder)).collect();
        while !self.is_blocked
            && let Some((number, charge @ Charge { holder, amount })) = heads.pop_first()
        {
            if self.blocked_tenants.contains(&holder.tenant) {
                continue;
            }
            match self.shortage(Charge { holder, amount: 0 }, charge) {
                Some(Shortage::Connection) => {}
                Some(Shortage::Tenant) => _ = self.blocked_tenants.insert(holder.tenant),
                Some(Shortage::Pool) => self.is_blocked = true,
                None => {
                    self.book(holder, 0, amount);
                    self.cancel(Ticket(holder, number)).into_iter().for_each(&mut wake);
                    heads.extend(self.head(holder));
                }
            }
        }
    }

    /// Returns the ticket number and the charge of a holder's first waiter.
    fn head(&self, holder: Holder) -> Option<(u64, Charge)> {
        let (&number, &(amount, _)) = self.queues.get(&holder)?.first_key_value()?;
        Some((number, Charge { holder, amount }))
    }
}

#[cfg(test)]
mod tests;
