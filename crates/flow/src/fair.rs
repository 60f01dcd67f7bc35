//! Fair queueing of client requests among the tenants of one store.
//!
//! Every request has a [`Kind`] and a cost. The [`Scheduler`] applies these rules in order:
//!
//! 1. A *light* request starts at once and takes no window capacity. A request is light while its tenant has less than
//!    [`LIGHT_COST`] of the same kind outstanding.
//! 2. Other requests start while the store's *window* of in-flight cost has room (`fair/window.rs` sizes it). The window is not
//!    enforced while only one tenant sends requests, unless those time out. Their retries would then keep the store busy with
//!    work that no client waits for.
//! 3. The rest wait in one FIFO queue per tenant. Free capacity goes to the tenant that holds the least of the window for its
//!    weight. A tenant that holds nothing starts one request even if the window is full, so no tenant starves.
//! 4. A request holds its capacity until it ends, but for at most two intervals of [`INTERVAL_US`]. A stalled request therefore
//!    cannot pin the window.
//! 5. While several busy tenants saturate the store, a tenant that is above its weighted share waits even if the window has room
//!    (`fair/shares.rs`).
//! 6. While busy tenants saturate the store and delay the light requests of others, their queues pause at the end of each
//!    period of [`PERIOD_US`] (`fair/pacing.rs`). Only a scheduler from [`Scheduler::with_pacing`] has this rule.
//!
//! Tenants share window *occupancy*, not a request count. A tenant whose requests are slow gets its weighted share of the window
//! and no more, and the cost of a request only has to be a rough estimate.
//!
//! The caller passes the time, in microseconds of a monotonic clock. It calls [`Scheduler::dispatch`] until that returns `None`:
//! after every other call, and at least once an interval while requests wait. The clocks of a cluster's stores should have about
//! the same origin: the stores then pause together, and do not measure their baselines under each other's load.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use pontoon_raft_core::GroupMap;
use pontoon_raft_core::types::GroupId;

use crate::tenant_pool::{Charge, Holder, Size, TenantPool};
use pacing::Pacer;
use shares::Demand;
use window::{Baseline, WINDOW_MIN, Window};

mod pacing;
mod shares;
#[cfg(test)]
mod tests;
mod window;

/// A request is *light*, and bypasses the fair queue, while its tenant's queued and running requests of the
/// same kind have less than this total cost.
pub const LIGHT_COST: u32 = 4;
/// A tenant's health checks bypass the queue while the total cost of its outstanding ones is below this. (For
/// other requests, that threshold is `LIGHT_COST`.) The allowance is finite, so that a tenant cannot bypass
/// the queue by sending all its reads to the health-check key.
const LIGHT_PROBES: u32 = 32;
/// Maximum cost of one request. It is small, so that the concurrency window always holds enough requests to
/// be divided among tenants by weight.
pub const COST_MAX: u32 = 8;
/// Interval at which the concurrency window is resized, and at which long-running requests stop counting
/// against it.
pub const INTERVAL_US: u64 = 100_000;
/// A paced tenant's queue resumes at every multiple of this time.
pub const PERIOD_US: u64 = INTERVAL_US / 2;
/// The concurrency window is enforced only under contention: for this long after requests of two different
/// tenants have arrived, or after a request has timed out.
const CONTENDED_US: u64 = 2_000_000;
/// The longest time for which a request holds capacity. A request that fails later counts as timed out.
const HOLD_US: u64 = 2 * INTERVAL_US;
/// A tenant is stalled, as without a quorum, if none of its requests of a kind has succeeded for this long.
const STALLED_US: u64 = 500_000;
/// A tenant counts as busy for this many intervals after one in which it was, so that a short stall does not end its pacing.
const BUSY_INTERVALS: u64 = 3;
/// Baseline latencies and idle tenants are discarded at every multiple of this time, so that the concurrency
/// window adapts when the store's performance changes.
const EPOCH_US: u64 = 15_000_000;
/// After a tenant has run several range scans at once, it counts as scan-heavy for this long. The caller runs
/// such a tenant's scans at low CPU priority.
pub const SCAN_HEAVY_US: u64 = 1_000_000;
/// Limit on the total bytes of all queued requests. A single tenant can fill at most half.
pub(crate) const QUEUED_BYTES_MAX: u64 = 128 << 20;
/// Bytes that each queued request counts against `QUEUED_BYTES_MAX` in addition to the size of its message.
const QUEUED_OVERHEAD_BYTES: u64 = 1 << 10;

/// The kind of a request. Each kind has its own baseline latency and its own allowance of requests that
/// bypass the queue, so a tenant's occasional read does not wait behind its own writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A health check.
    Probe,
    /// A read of single keys that this store serves without contacting another store.
    LocalRead,
    /// A linearizable read of single keys.
    Read,
    /// A read of a key range.
    Scan,
    /// A write below [`LARGE_BYTES`](crate::LARGE_BYTES).
    Write,
    /// A write of at least `LARGE_BYTES`.
    LargeWrite,
}

const KINDS: usize = Kind::LargeWrite as usize + 1;

impl Kind {
    /// Returns whether requests of this kind differ little in size, so that their latencies are comparable.
    fn is_small(self) -> bool {
        !matches!(self, Self::Scan | Self::LargeWrite)
    }
}

/// A client request as the fair-queueing scheduler sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The keyspace that the request is for. Each keyspace is one tenant.
    pub tenant: GroupId,
    /// The tenant's weight, which sets its share of the store's concurrency under contention; 0 counts as 1.
    pub weight: u32,
    /// The kind of request: a health check, a read, a scan or a write.
    pub kind: Kind,
    /// A rough estimate of the request's work, in the units of the store's concurrency limit. It is clamped
    /// to `1..=COST_MAX`.
    pub cost: u32,
    /// The memory that the request holds while it is queued.
    pub bytes: u64,
}

/// The result of [`Scheduler::arrive`].
#[derive(Debug)]
#[must_use]
pub enum Arrival {
    /// The request starts now.
    Started(Permit),
    /// The request waits until [`Scheduler::dispatch`] returns it or the caller cancels it.
    Queued(Ticket),
    /// The request is rejected, because its tenant's queue is full.
    Rejected,
}

/// A request in flight. The caller returns it through [`Scheduler::finish`].
#[derive(Debug)]
#[must_use]
pub struct Permit {
    tenant: GroupId,
    kind: Kind,
    cost: u32,
    started_us: u64,
    /// The cost in flight when the request started.
    behind: u64,
    is_light: bool,
}

/// Identifies a request in its tenant's queue, so that the caller can cancel it.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    tenant: GroupId,
    number: u64,
}

/// The current load of the fair-queueing scheduler, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Load {
    /// The concurrency limit (window), in units of request cost.
    pub window: u64,
    /// The total cost of the requests in flight that count against the concurrency limit (`window`).
    pub held: u64,
    /// The number of queued requests.
    pub queued: u64,
    /// Whether busy tenants pause in each period, because they have delayed others.
    pub is_pacing: bool,
}

/// The cost of the requests in flight that count against the concurrency window, by the interval in which
/// they started.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    interval: u64,
    current: u64,
    previous: u64,
}

impl Held {
    /// Stops counting requests that started before the previous interval against the concurrency limit, so
    /// that stalled requests cannot use it up.
    fn expire(&mut self, interval: u64) {
        if interval != self.interval {
            let previous = if interval == self.interval + 1 { self.current } else { 0 };
            *self = Self { interval, current: 0, previous };
        }
    }

    fn release(&mut self, permit: &Permit) {
        match self.interval - permit.started_us / INTERVAL_US {
            0 => self.current -= u64::from(permit.cost),
            1 => self.previous -= u64::from(permit.cost),
            _ => {}
        }
    }

    fn total(self) -> u64 {
        self.current + self.previous
    }
}

#[derive(Debug)]
struct Waiting<W> {
    kind: Kind,
    cost: u32,
    bytes: Charge,
    waiter: W,
}

/// The sort key of a tenant with queued requests. Tenants are served by rank (cost in flight divided by
/// weight), then by the age of their first request.
type Order = (u64, u64, GroupId);

/// Returns the rank of a tenant that holds `held` and wants to start a request of `cost`: its cost in flight per unit of weight.
/// Adding half of the request's cost rounds each tenant's share to the nearest whole request (the Sainte-Laguë method).
fn rank(held: u64, cost: u32, weight: u32) -> u64 {
    match held {
        0 => 0,
        held => ((2 * held + u64::from(cost)) << 32) / u64::from(weight),
    }
}

#[derive(Debug)]
struct Tenant<W> {
    weight: u32,
    /// The total cost of the tenant's requests that are queued or in flight, by kind of request.
    outstanding: [u32; KINDS],
    baselines: [Baseline; KINDS],
    /// The lowest latency of the tenant's light requests in this epoch, by kind of request.
    fastest_us: [u64; KINDS],
    demand: Demand,
    /// The tenant counts as busy until this time.
    busy_until_us: u64,
    held: Held,
    /// The tenant's queued requests, by ticket number (arrival order).
    queue: BTreeMap<u64, Waiting<W>>,
    order: Option<Order>,
    scan_heavy_until_us: u64,
    /// The time from which each kind of request counts as stalled, unless one succeeds.
    stalls_at_us: [u64; KINDS],
    /// The time of the first success after the last timeout, by kind of request, or `u64::MAX` while there was none. The store
    /// still executes requests that have timed out, so those that started before this time have waited behind them.
    drained_at_us: [u64; KINDS],
}

impl<W> Default for Tenant<W> {
    fn default() -> Self {
        Self {
            weight: 1,
            outstanding: [0; KINDS],
            baselines: [Baseline::default(); KINDS],
            fastest_us: [u64::MAX; KINDS],
            demand: Demand::default(),
            busy_until_us: 0,
            held: Held::default(),
            queue: BTreeMap::new(),
            order: None,
            scan_heavy_until_us: 0,
            stalls_at_us: [0; KINDS],
            drained_at_us: [0; KINDS],
        }
    }
}

impl<W> Tenant<W> {
    /// Updates the tenant's position in `backlog`, the dispatch order, after its queue or its cost in flight
    /// has changed.
    fn reorder(&mut self, id: GroupId, backlog: &mut BTreeSet<Order>) {
        if let Some(order) = self.order.take() {
            backlog.remove(&order);
        }
        if let Some((number, first)) = self.queue.first_key_value() {
            self.order = Some((rank(self.held.total(), first.cost, self.weight), *number, id));
            backlog.extend(self.order);
        }
    }
}

/// The fair queue of one store. `W` is the caller's handle for waking a queued request.
#[derive(Debug)]
pub struct Scheduler<W> {
    now_us: u64,
    tenants: GroupMap<Tenant<W>>,
    /// The tenants with queued requests.
    backlog: BTreeSet<Order>,
    window: Window,
    /// The tenants that may be busy in the current interval.
    busy: Vec<GroupId>,
    /// A tenant above this rank has more than its weighted share of a saturated store, and must wait.
    rank_max: u64,
    pacer: Option<Pacer>,
    held: Held,
    /// The cost of the requests in flight that are not light. It includes those that no longer hold capacity.
    in_flight: u64,
    queued: u64,
    queued_bytes: TenantPool<Infallible>,
    next_ticket: u64,
    last_arrival: Option<(GroupId, u64)>,
    contended_until_us: u64,
    timing_out_until_us: u64,
}

impl<W> Default for Scheduler<W> {
    fn default() -> Self {
        Self {
            now_us: 0,
            tenants: GroupMap::default(),
            backlog: BTreeSet::new(),
            window: Window::default(),
            busy: Vec::new(),
            rank_max: u64::MAX,
            pacer: None,
            held: Held::default(),
            in_flight: 0,
            queued: 0,
            queued_bytes: TenantPool::new(Size {
                tenant_max: QUEUED_BYTES_MAX as usize / 2,
                ..Size::of(QUEUED_BYTES_MAX as usize, 0)
            }),
            next_ticket: 0,
            last_arrival: None,
            contended_until_us: 0,
            timing_out_until_us: 0,
        }
    }
}

impl<W> Scheduler<W> {
    /// Creates a scheduler that also paces busy tenants. While requests wait, its caller must call [`dispatch`](Self::dispatch)
    /// at every multiple of [`PERIOD_US`].
    #[must_use]
    pub fn with_pacing() -> Self {
        Self { pacer: Some(Pacer::default()), ..Self::default() }
    }

    /// Starts, queues or rejects a request. Calls `waiter` only if the request is queued.
    pub fn arrive(&mut self, now_us: u64, request: Request, waiter: impl FnOnce() -> W) -> Arrival {
        let now_us = self.advance(now_us);
        let Request { tenant: id, kind, .. } = request;
        let cost = request.cost.clamp(1, COST_MAX);
        if let Some((last, at_us)) = self.last_arrival.replace((id, now_us))
            && last != id
        {
            self.contended_until_us = at_us + CONTENDED_US;
        }
        let (has_room, is_paused) = (self.has_room(), self.is_paused(id));
        let is_contended = now_us < self.contended_until_us;
        let tenant = self.tenants.entry(id).or_default();
        tenant.weight = request.weight.max(1);
        tenant.held.expire(self.held.interval);

        let light_cost = if kind == Kind::Probe { LIGHT_PROBES } else { LIGHT_COST };
        let is_light = tenant.outstanding[kind as usize] < light_cost;
        if kind == Kind::Scan && !is_light && is_contended {
            tenant.scan_heavy_until_us = now_us + SCAN_HEAVY_US;
        }
        if tenant.demand.record(self.held.interval, is_light, tenant.outstanding.iter().sum::<u32>() + cost) {
            self.busy.push(id);
        }
        let rank = rank(tenant.held.total(), cost, tenant.weight);
        let is_next =
            has_room && self.backlog.first().is_none_or(|(first, ..)| rank < *first) && rank <= self.rank_max;
        if is_light || (!is_paused && tenant.queue.is_empty() && (rank == 0 || is_next)) {
            tenant.outstanding[kind as usize] += cost;
            if !is_light {
                tenant.held.current += u64::from(cost);
                self.hold(cost);
            }
            return Arrival::Started(Permit {
                tenant: id,
                kind,
                cost,
                started_us: now_us,
                behind: self.in_flight,
                is_light,
            });
        }

        let amount =
            usize::try_from(request.bytes.saturating_add(QUEUED_OVERHEAD_BYTES)).unwrap_or(usize::MAX);
        let bytes = Charge { holder: Holder::of_tenant(id.0), amount };
        if !self.queued_bytes.try_take(bytes) {
            return Arrival::Rejected;
        }
        let number = self.next_ticket;
        self.next_ticket += 1;
        tenant.outstanding[kind as usize] += cost;
        tenant.queue.insert(number, Waiting { kind, cost, bytes, waiter: waiter() });
        tenant.reorder(id, &mut self.backlog);
        self.queued += 1;
        Arrival::Queued(Ticket { tenant: id, number })
    }

    /// Starts the next queued request, if one may start now.
    pub fn dispatch(&mut self, now_us: u64) -> Option<(W, Permit)> {
        let now_us = self.advance(now_us);
        let &(rank, number, id) = self.backlog.iter().find(|(.., id)| !self.is_paused(*id))?;
        if rank > 0 && (!self.has_room() || rank > self.rank_max) {
            return None;
        }
        let Waiting { kind, cost, waiter, .. } = self.dequeue(Ticket { tenant: id, number })?;
        let tenant = self.tenants.get_mut(&id)?;
        tenant.held.current += u64::from(cost);
        tenant.reorder(id, &mut self.backlog);
        self.hold(cost);
        Some((
            waiter,
            Permit { tenant: id, kind, cost, started_us: now_us, behind: self.in_flight, is_light: false },
        ))
    }

    /// Removes a queued request. Returns `None` if it was dispatched already; its permit must then be finished.
    pub fn cancel(&mut self, ticket: Ticket) -> Option<W> {
        let Waiting { kind, cost, waiter, .. } = self.dequeue(ticket)?;
        let tenant = self.tenants.get_mut(&ticket.tenant)?;
        tenant.outstanding[kind as usize] -= cost;
        tenant.reorder(ticket.tenant, &mut self.backlog);
        // The overload lasts while requests time out in the queue instead of in flight.
        if self.now_us < self.timing_out_until_us {
            self.timing_out_until_us = self.now_us + CONTENDED_US;
        }
        Some(waiter)
    }

    /// Ends a request. Only a request that `succeeded` is a latency sample: errors and cancellations can be arbitrarily fast.
    pub fn finish(&mut self, now_us: u64, permit: Permit, succeeded: bool) {
        let now_us = self.advance(now_us);
        let latency_us = now_us - permit.started_us;
        let Some(tenant) = self.tenants.get_mut(&permit.tenant) else { return };
        tenant.outstanding[permit.kind as usize] -= permit.cost;
        if let Some(pacer) = self.pacer.as_mut().filter(|_| succeeded) {
            if now_us < tenant.busy_until_us {
                pacer.observe_busy(latency_us);
            } else if permit.is_light && permit.kind.is_small() {
                let fastest_us = &mut tenant.fastest_us[permit.kind as usize];
                *fastest_us = latency_us.min(*fastest_us);
                pacer.observe_quiet(now_us, latency_us - *fastest_us);
            }
        }
        let drained_at_us = &mut tenant.drained_at_us[permit.kind as usize];
        if succeeded {
            tenant.stalls_at_us[permit.kind as usize] = now_us + STALLED_US;
            *drained_at_us = now_us.min(*drained_at_us);
        }
        if !permit.is_light {
            let baseline = &mut tenant.baselines[permit.kind as usize];
            // A request has waited behind a backlog if it was slow and the cost in flight has fallen since it began, or if the
            // store was still executing requests that had timed out.
            let was_behind_backlog = (latency_us >= INTERVAL_US
                && self.in_flight + WINDOW_MIN < permit.behind)
                || permit.started_us < *drained_at_us;
            if succeeded && was_behind_backlog {
                self.window.observe_loaded(permit.cost, latency_us, baseline);
            } else if succeeded {
                self.window.observe(permit.cost, latency_us, baseline);
            } else if latency_us >= HOLD_US {
                self.window.note_timeout(now_us >= tenant.stalls_at_us[permit.kind as usize]);
                self.timing_out_until_us = now_us + CONTENDED_US;
                *drained_at_us = u64::MAX;
            }
            self.in_flight -= u64::from(permit.cost);
            tenant.held.expire(self.held.interval);
            tenant.held.release(&permit);
            tenant.reorder(permit.tenant, &mut self.backlog);
            self.held.release(&permit);
        }
    }

    /// Returns whether the tenant recently ran overlapping scans while other tenants were active. One scan can keep a core busy
    /// for milliseconds, so the host runs such a tenant's scans at low CPU priority.
    #[must_use]
    pub fn is_scan_heavy(&self, tenant: GroupId) -> bool {
        self.tenants.get(&tenant).is_some_and(|tenant| self.now_us < tenant.scan_heavy_until_us)
    }

    /// Returns the concurrency limit, the cost in flight and the queue length, as of the last call to the
    /// scheduler.
    #[must_use]
    pub fn load(&self) -> Load {
        let is_pacing =
            self.is_enforced() && self.pacer.as_ref().is_some_and(|pacer| pacer.is_pacing(self.now_us));
        Load { window: self.window_size(), held: self.held.total(), queued: self.queued, is_pacing }
    }

    /// Returns the effective concurrency window, the limit on the total cost in flight. It is at least
    /// `LIGHT_COST` for each tenant with queued requests, because a tenant may run that much without queueing
    /// at all.
    fn window_size(&self) -> u64 {
        self.window.size().max(u64::from(LIGHT_COST) * self.backlog.len() as u64)
    }

    fn is_enforced(&self) -> bool {
        self.now_us < self.contended_until_us.max(self.timing_out_until_us) || self.backlog.len() > 1
    }

    fn is_paused(&self, tenant: GroupId) -> bool {
        self.is_enforced()
            && self.pacer.as_ref().is_some_and(|pacer| pacer.is_pausing(self.now_us))
            && self.tenants.get(&tenant).is_some_and(|tenant| self.now_us < tenant.busy_until_us)
    }

    fn has_room(&self) -> bool {
        !self.is_enforced() || self.held.total() < self.window_size()
    }

    fn hold(&mut self, cost: u32) {
        self.in_flight += u64::from(cost);
        self.held.current += u64::from(cost);
        self.window.note_held(self.held.total(), self.is_enforced());
    }

    fn dequeue(&mut self, ticket: Ticket) -> Option<Waiting<W>> {
        let tenant = self.tenants.get_mut(&ticket.tenant)?;
        let waiting = tenant.queue.remove(&ticket.number)?;
        self.queued -= 1;
        self.queued_bytes.release(waiting.bytes);
        Some(waiting)
    }

    /// Runs the periodic work that is due. Returns the current time, which never goes backwards.
    fn advance(&mut self, now_us: u64) -> u64 {
        let before_us = self.now_us;
        let now_us = now_us.max(before_us);
        self.now_us = now_us;
        let interval = now_us / INTERVAL_US;
        if interval == self.held.interval {
            return now_us;
        }
        let follows = interval == self.held.interval + 1;
        self.held.expire(interval);
        self.window.end_interval(self.held.total());
        let mut busy = Vec::new();
        for id in self.busy.drain(..) {
            if let Some(tenant) = self.tenants.get_mut(&id).filter(|_| follows)
                && let Some(peak) = tenant.demand.peak_if_busy()
            {
                tenant.busy_until_us = (interval + BUSY_INTERVALS) * INTERVAL_US;
                busy.push((peak, tenant.weight));
            }
        }
        let is_saturated = self.window.is_saturated();
        self.rank_max = shares::rank_max(&busy).filter(|_| is_saturated).unwrap_or(u64::MAX);
        if let Some(pacer) = &mut self.pacer {
            pacer.end_interval(now_us, is_saturated);
        }
        for (_, _, id) in std::mem::take(&mut self.backlog) {
            if let Some(tenant) = self.tenants.get_mut(&id) {
                tenant.held.expire(interval);
                tenant.reorder(id, &mut self.backlog);
            }
        }
        if now_us / EPOCH_US != before_us / EPOCH_US {
            self.tenants.retain(|_, tenant| {
                (tenant.baselines, tenant.fastest_us) = ([Baseline::default(); KINDS], [u64::MAX; KINDS]);
                tenant.outstanding != [0; KINDS]
            });
        }
        now_us
    }
}
