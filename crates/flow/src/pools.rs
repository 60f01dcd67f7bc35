//! The flow-control token pools of each destination store, shared by all groups, and their wait queues. A
//! token is one byte.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_raft_core::types::{GroupId, StoreId};

use crate::background::{Budget, Priority};
use crate::class::{Bytes, Class, PerClass};
use crate::fifo::Fifo;
use crate::limits::{
    GRANT_BYTES_MAX, GRANT_BYTES_MIN, GRANT_BYTES_SHARED, GRANT_OVERDRAFT_BYTES, Limits, Mode,
};
use crate::queues::{Queues, StreamKey};
use crate::rate_limit::ElasticRateLimit;
use crate::window::Window;

/// One pool of flow-control tokens. It stores the tokens in use instead of the available ones, so that
/// releasing tokens can never exceed the limit, and the limits can change at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pool {
    pub(crate) held: Bytes,
}

impl Pool {
    /// Returns the tokens available to `class`, negative if overdrawn. Regular work counts against both the
    /// regular and the elastic limit, and elastic (background) work only against the elastic one.
    fn available(&self, limits: &Limits, class: Class) -> i64 {
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        match class {
            Class::Regular => signed(limits.regular_bytes) - signed(self.held.regular),
            Class::Elastic => signed(limits.elastic_bytes) - signed(self.held.total()),
        }
    }

    /// Returns tokens to the pool. The result is the number of returned bytes that had never been taken,
    /// which is 0 unless there is a bug.
    fn give(&mut self, bytes: Bytes) -> u64 {
        let mut excess = 0;
        for class in Class::ALL {
            let (held, back) = (self.held.get_mut(class), *bytes.get(class));
            excess += back.saturating_sub(*held);
            *held = held.saturating_sub(back);
        }
        excess
    }
}

/// Tokens that are being returned to a store's two pools: the one that limits proposals (`eval`) and the one
/// that limits sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) eval: Bytes,
    pub(crate) send: Bytes,
    /// The part of the send tokens in `send` that was taken although the store had none available, because a
    /// quorum needed the entries.
    pub(crate) forced: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StorePools {
    /// Tokens for proposing commands.
    pub(crate) eval: Pool,
    /// Flow-control tokens for sending entries to this store.
    pub(crate) send: Pool,
    /// An adaptive limit on the bytes of proposals in flight. While the store is slow, it is lower than the
    /// configured size of the `eval` pool.
    pub(crate) window: Window,
    /// Bytes that were sent without tokens because a quorum needed them, and that the store has not yet
    /// reported as admitted (durable and within its apply backlog limit).
    pub(crate) forced: u64,
    /// The followers on this store whose backlog of unsent entries waits for tokens.
    pub(crate) queues: Queues,
    /// Send tokens that were granted to a follower's backlog, and that its group has not collected yet.
    pub(crate) grants: BTreeMap<StreamKey, u64>,
    /// Groups whose commands wait for this store's tokens before they can be proposed.
    pub(crate) waiting: PerClass<Fifo<GroupId>>,
    /// For each priority class, the group that was woken from `waiting` and has not yet finished proposing.
    /// The other groups wait behind it.
    pub(crate) turn: PerClass<Option<GroupId>>,
    /// Whether the store's disk is stalled, so that background work does not wait for it; see
    /// [`Pools::set_stalled`].
    pub(crate) stalled: bool,
    pub(crate) counters: Counters,
}

impl StorePools {
    /// Returns whether nothing waits for this store's tokens, neither commands nor follower backlogs.
    fn has_no_waiters(&self) -> bool {
        self.queues.is_empty() && Class::ALL.into_iter().all(|class| self.waiting.get(class).is_empty())
    }

    /// Returns the tokens available for proposing commands, capped by the adaptive window. Elastic
    /// (background) work gets half of the window.
    fn eval_available(&self, limits: &Limits, class: Class) -> i64 {
        let window = self.window.bytes();
        let limits = Limits {
            regular_bytes: limits.regular_bytes.min(window),
            elastic_bytes: limits.elastic_bytes.min(window / 2),
            ..*limits
        };
        self.eval.available(&limits, class)
    }
}

/// Cumulative counters of one destination store, in bytes unless noted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Send tokens taken from the destination store's pool for entries that were sent to it.
    pub deducted: Bytes,
    /// Send tokens returned because the follower reported the entries as admitted (durable and within its
    /// apply backlog limit).
    pub admitted: Bytes,
    /// Send tokens returned because replication to a follower stopped before it had reported the entries as
    /// admitted (durable and within its apply backlog limit).
    pub disconnected: Bytes,
    /// Bytes sent without tokens because a quorum needed them.
    pub forced: u64,
    /// Number of times that a group had to wait for tokens before proposing.
    pub waits: PerClass<u64>,
}

/// The state of one destination store's flow-control token pools, for status output and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreView {
    /// The destination store that these token pools belong to.
    pub store: StoreId,
    /// Tokens available for proposing commands; negative if overdrawn.
    pub eval_available: PerClass<i64>,
    /// Flow-control tokens available for sending entries to this store; negative if overdrawn.
    pub send_available: PerClass<i64>,
    /// An adaptive limit on the proposals in flight to this store. It is about what the store ingests in half
    /// a second, and exceeds the configured limits while the store is fast.
    pub window_bytes: u64,
    /// Bytes that were sent without tokens because a quorum needed them, and that the store has not yet
    /// reported as admitted (durable and within its apply backlog limit).
    pub forced_bytes: u64,
    /// The number of groups whose commands wait for this store's flow-control tokens before they can be
    /// proposed.
    pub waiting_groups: PerClass<usize>,
    /// Groups whose backlog of unsent entries for this store waits for tokens.
    pub waiting_queues: usize,
    /// Whether the store's disk is stalled, so that background work does not wait for it
    /// ([`Pools::set_stalled`]).
    pub stalled: bool,
    /// Cumulative flow-control counters of this destination store.
    pub counters: Counters,
}

/// The pools of all destination stores, shared by all groups of this store. It has no internal synchronisation, and
/// needs a single owner or a lock.
#[derive(Clone, Debug, Default)]
pub struct Pools {
    limits: Limits,
    mode: Mode,
    stores: BTreeMap<StoreId, StorePools>,
    wakes: BTreeSet<GroupId>,
    unaccounted: u64,
    /// The rate limit of elastic (background) work, over all destinations.
    rate_limit: ElasticRateLimit,
    /// The destination store whose waiters were served first when flow-control tokens were last handed out.
    /// The order rotates, for fairness.
    first: Option<StoreId>,
}

impl Pools {
    /// Creates the flow-control token pools with the given limits and all tokens available.
    #[must_use]
    pub fn new(mode: Mode, limits: Limits) -> Self {
        Self { mode, limits: limits.clamped(), ..Self::default() }
    }

    /// Returns the current size limits of the token pools.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the current flow-control mode.
    #[must_use]
    pub const fn mode(&self) -> Mode {
        self.mode
    }

    /// Changes the limits, clamped to their allowed ranges. Held tokens stay held, so a pool whose limit drops below
    /// them is overdrawn until enough are returned.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits.clamped();
        self.dispatch_all();
    }

    /// Changes the mode. The caller must then process every group that it leads. With [`Mode::Off`] it must
    /// close their controllers; with the other modes, their waiting commands may now be able to proceed.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
        self.dispatch_all();
    }

    /// Marks `store` as stalled: it responds, but its disk makes nothing durable. Elastic (background) work
    /// runs at the rate of the slowest *live* replica, so it does not wait for a stalled store. The tokens
    /// held for that store stay held.
    pub fn set_stalled(&mut self, store: StoreId, stalled: bool) {
        if std::mem::replace(&mut self.of(store).stalled, stalled) != stalled {
            self.dispatch(store);
        }
    }

    /// Advances the rate limit for background work and the stores' adaptive windows to `now`. `commands` is
    /// the number of regular commands completed since the last call, and `micros` their total latency from
    /// proposal to response; the rate limit adapts to them. Call this in every iteration of the event loop,
    /// and at the time that [`next_pass`](Self::next_pass) returns.
    pub fn pass(&mut self, now: u64, commands: u64, micros: u64) {
        self.rate_limit.pass(now, commands, micros);
        let mut grown = false;
        let with_queues = self.stores.values().filter(|p| !p.queues.is_empty() || !p.grants.is_empty());
        if let Some(bytes) = with_queues.map(|pools| pools.queues.bytes()).reduce(u64::saturating_add) {
            self.rate_limit.has_queues(bytes);
        }
        for pools in self.stores.values_mut() {
            grown |= pools.window.pass(now, pools.send.held.total());
        }
        if grown || self.next_pass().is_some() {
            self.dispatch_all();
        }
    }

    /// Returns the deadline for the next call of [`pass`](Self::pass), or `None` if no background work waits
    /// for the rate limit.
    #[must_use]
    pub fn next_pass(&self) -> Option<u64> {
        let limits = &self.limits;
        let waits = |pools: &StorePools| {
            (!pools.queues.is_empty() && pools.send.available(limits, Class::Elastic) > 0)
                || (!pools.waiting.elastic.is_empty()
                    && pools.turn.elastic.is_none()
                    && (pools.stalled || pools.eval_available(limits, Class::Elastic) > 0))
        };
        self.stores.values().any(waits).then(|| self.rate_limit.next_pass())
    }

    /// Exchanges signals with the store's background budget: reports slow commands and the catch-up of followers, and learns whether
    /// replicas are moving.
    #[doc(hidden)]
    pub fn report_to(&mut self, budget: &mut Budget, now_us: u64) {
        if std::mem::take(&mut self.rate_limit.has_slowed) {
            budget.note_delay(now_us);
        }
        if self.stores.values().any(|pools| !pools.stalled && !pools.queues.is_empty()) {
            budget.note_repair(now_us);
        }
        self.rate_limit.is_moving = budget.is_running(now_us, Priority::Move);
    }

    /// Returns the current rate limit of elastic (background) work, in bytes per second.
    #[must_use]
    pub const fn elastic_bytes_per_second(&self) -> u64 {
        self.rate_limit.rate()
    }

    /// Takes the waiting groups for which flow-control tokens have become available. The caller must soon
    /// call [`Controller::settle`](crate::Controller::settle) or [`Pools::forget`] for each, because other
    /// groups wait behind them.
    pub fn take_wakes(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.wakes)
    }

    /// Removes `group` from the queues of groups that wait to propose. Call it for a woken group that has no
    /// controller, and for a deleted one.
    pub fn forget(&mut self, group: GroupId) {
        for pools in self.stores.values_mut() {
            for class in Class::ALL {
                pools.waiting.get_mut(class).leave(group);
                pools.turn.get_mut(class).take_if(|turn| *turn == group);
            }
        }
        self.dispatch_all();
    }

    /// Returns the number of tokens (bytes) that were returned to a pool without having been deducted from
    /// it. A value other than 0 indicates a bug.
    #[must_use]
    pub const fn unaccounted(&self) -> u64 {
        self.unaccounted
    }

    /// Returns whether all flow-control tokens are back in their pools, and no group or follower waits for
    /// any.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.stores.values().all(|pools| {
            pools.eval.held.is_zero()
                && pools.send.held.is_zero()
                && pools.forced == 0
                && pools.queues.is_empty()
                && pools.grants.is_empty()
                && Class::ALL.into_iter().all(|class| pools.waiting.get(class).is_empty())
        })
    }

    /// Returns the state of the token pools of every destination store for which tokens were ever deducted.
    pub fn views(&self) -> impl Iterator<Item = StoreView> + '_ {
        self.stores.iter().map(|(store, pools)| {
            let limits = &self.limits;
            StoreView {
                store: *store,
                eval_available: PerClass {
                    regular: pools.eval_available(limits, Class::Regular),
                    elastic: pools.eval_available(limits, Class::Elastic),
                },
                send_available: PerClass {
                    regular: pools.send.available(limits, Class::Regular),
                    elastic: pools.send.available(limits, Class::Elastic),
                },
                window_bytes: pools.window.bytes(),
                forced_bytes: pools.forced,
                waiting_groups: PerClass {
                    regular: pools.waiting.regular.len(),
                    elastic: pools.waiting.elastic.len(),
                },
                waiting_queues: pools.queues.len(),
                stalled: pools.stalled,
                counters: pools.counters,
            }
        })
    }

    // The methods below are called by the groups' controllers.

    pub(crate) fn stores(&self) -> &BTreeMap<StoreId, StorePools> {
        &self.stores
    }

    fn of(&mut self, store: StoreId) -> &mut StorePools {
        self.stores.entry(store).or_default()
    }

    pub(crate) fn send_available(&self, store: StoreId, class: Class) -> i64 {
        self.stores.get(&store).map_or_else(Pool::default, |pools| pools.send).available(&self.limits, class)
    }

    pub(crate) fn eval_available(&self, store: StoreId, class: Class) -> i64 {
        match self.stores.get(&store) {
            Some(pools) => pools.eval_available(&self.limits, class),
            None => Pool::default().available(&self.limits, class),
        }
    }

    /// Returns whether commands of `class` need no tokens of `store`. That is the case for background
    /// commands while its disk is stalled.
    pub(crate) fn is_left_out(&self, store: StoreId, class: Class) -> bool {
        class == Class::Elastic && self.stores.get(&store).is_some_and(|pools| pools.stalled)
    }

    /// Returns the bytes that the rate limit for background work allows now, regardless of the stores'
    /// tokens.
    pub(crate) fn allowance(&self) -> u64 {
        self.rate_limit.allowance()
    }

    /// Counts background work against the rate limit: proposed commands, or bytes that were sent beyond the
    /// tokens granted for them.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.rate_limit.spend(bytes);
    }

    /// Records that background commands have flow-control tokens and are waiting only for the rate limit of
    /// background work.
    pub(crate) fn mark_limited(&mut self) {
        self.rate_limit.mark_limited();
    }

    /// Returns the bytes of entries that may still be sent to `store` without flow-control tokens when a
    /// quorum needs them.
    pub(crate) fn force_room(&self, store: StoreId) -> u64 {
        self.limits.forced_bytes.saturating_sub(self.stores.get(&store).map_or(0, |pools| pools.forced))
    }

    pub(crate) fn take_eval(&mut self, store: StoreId, bytes: Bytes) {
        self.of(store).eval.held += bytes;
    }

    pub(crate) fn take_send(&mut self, store: StoreId, bytes: Bytes, forced: u64) {
        let pools = self.of(store);
        pools.send.held += bytes;
        pools.forced += forced;
        pools.counters.deducted += bytes;
        pools.counters.forced += forced;
    }

    /// Reclassifies held proposal tokens from regular to elastic (background); `regular` is their number.
    /// Their entries could not be sent and have joined a follower's backlog, which is sent at background
    /// priority.
    pub(crate) fn eval_becomes_elastic(&mut self, store: StoreId, regular: u64) {
        self.rate_limit.queued(regular);
        self.take_eval(store, Bytes::of(Class::Elastic, regular));
        self.give(store, Held { eval: Bytes::of(Class::Regular, regular), ..Held::default() });
    }

    /// Returns to the pools the tokens of entries that a follower on `store` has reported as admitted
    /// (durable and within its apply backlog limit).
    pub(crate) fn admitted(&mut self, store: StoreId, held: Held) {
        let pools = self.of(store);
        pools.counters.admitted += held.send;
        pools.window.admitted(held.send.total());
        self.give(store, held);
        self.dispatch(store);
    }

    /// Returns to the pools the tokens held for a follower whose replication has stopped.
    pub(crate) fn disconnected(&mut self, store: StoreId, held: Held) {
        self.of(store).counters.disconnected += held.send;
        self.give(store, held);
        self.dispatch(store);
    }

    fn give(&mut self, store: StoreId, held: Held) {
        let pools = self.of(store);
        let excess = pools.eval.give(held.eval)
            + pools.send.give(held.send)
            + held.forced.saturating_sub(pools.forced);
        pools.forced = pools.forced.saturating_sub(held.forced);
        self.unaccounted += excess;
    }

    /// Registers a follower's backlog of about `wants` bytes as waiting for send tokens.
    pub(crate) fn wait_to_send(&mut self, key: StreamKey, wants: u64) {
        let pools = self.of(key.1.store);
        pools.queues.join(key, wants);
    }

    pub(crate) fn waits_to_send(&self, key: StreamKey) -> bool {
        self.stores
            .get(&key.1.store)
            .is_some_and(|pools| pools.queues.contains(key) || pools.grants.contains_key(&key))
    }

    /// Takes the send tokens that were granted to this follower's backlog, and returns their number.
    pub(crate) fn fetch_grant(&mut self, key: StreamKey) -> u64 {
        self.of(key.1.store).grants.remove(&key).unwrap_or(0)
    }

    /// Removes a follower's backlog from the wait queue, and returns to the pool any tokens that were granted
    /// to it but not collected.
    pub(crate) fn leave_queue(&mut self, key: StreamKey) {
        let pools = self.of(key.1.store);
        pools.queues.leave(key);
        if let Some(bytes) = pools.grants.remove(&key) {
            self.give_grant(key.1.store, bytes);
        }
    }

    /// Returns send tokens that were granted but not used, to both the pool and the rate limit.
    pub(crate) fn give_grant(&mut self, store: StoreId, bytes: u64) {
        let send = Bytes::of(Class::Elastic, bytes);
        self.of(store).counters.deducted -= send;
        self.rate_limit.refund(bytes);
        self.give(store, Held { send, ..Held::default() });
    }

    /// Returns whether other groups are ahead of `group` in the queue for this store's proposal tokens.
    pub(crate) fn is_behind(&self, store: StoreId, class: Class, group: GroupId) -> bool {
        self.stores.get(&store).is_some_and(|pools| {
            let waiting = pools.waiting.get(class);
            let turn = *pools.turn.get(class);
            turn.is_some_and(|turn| turn != group) || (turn.is_none() && !waiting.is_empty())
        })
    }

    /// Whether groups other than `group` wait for flow-control tokens of `store` in order to propose.
    pub(crate) fn is_contended(&self, store: StoreId, class: Class, group: GroupId) -> bool {
        self.stores.get(&store).is_some_and(|pools| {
            let waiting = pools.waiting.get(class);
            waiting.len() > usize::from(waiting.contains(group))
        })
    }

    pub(crate) fn has_turn(&self, class: Class, group: GroupId) -> bool {
        self.stores.values().any(|pools| *pools.turn.get(class) == Some(group))
    }

    /// Registers `group` as waiting for tokens of `store` before it can propose.
    pub(crate) fn wait_to_begin(&mut self, store: StoreId, class: Class, group: GroupId) {
        let pools = self.of(store);
        if !pools.waiting.get(class).contains(group) {
            pools.waiting.get_mut(class).join(group);
            *pools.counters.waits.get_mut(class) += 1;
        }
    }

    /// Removes `group` from every store's queue of groups that wait for tokens to propose commands of
    /// `class`.
    pub(crate) fn leave_wait(&mut self, class: Class, group: GroupId) {
        for pools in self.stores.values_mut() {
            pools.waiting.get_mut(class).leave(group);
        }
    }

    /// Makes `take_wakes` return `group`. Unlike a wake from a store's wait queue, this does not make other
    /// groups wait behind it.
    pub(crate) fn wake(&mut self, group: GroupId) {
        self.wakes.insert(group);
    }

    /// Records that the woken `group` has finished proposing, so that the next waiting group can be woken.
    pub(crate) fn end_turns(&mut self, group: GroupId) {
        for pools in self.stores.values_mut() {
            for class in Class::ALL {
                pools.turn.get_mut(class).take_if(|turn| *turn == group);
            }
        }
    }

    pub(crate) fn dispatch_all(&mut self) {
        if self.stores.values().all(StorePools::has_no_waiters) {
            return;
        }
        // Rotate which destination store gets its tokens first. All stores share one rate limit, so the first
        // could otherwise use it up every time.
        let after = self.first.and_then(|first| self.stores.range(first..).nth(1));
        self.first = after.or_else(|| self.stores.iter().next()).map(|(store, _)| *store);
        let from = self.first.unwrap_or_default();
        let (before, after): (Vec<_>, Vec<_>) = self.stores.keys().partition(|store| **store < from);
        for store in after.into_iter().chain(before) {
            self.dispatch(store);
        }
    }

    /// Hands out the available flow-control tokens of `store`, in FIFO order, to the followers that wait to
    /// be sent entries and the groups that wait to propose.
    pub(crate) fn dispatch(&mut self, store: StoreId) {
        let (limits, rate_limit) = (self.limits, &mut self.rate_limit);
        let pools = self.stores.entry(store).or_default();
        while let Ok(available @ 1..) = u64::try_from(pools.send.available(&limits, Class::Elastic)) {
            if pools.queues.is_empty() {
                break;
            }
            let allowance = rate_limit.allowance();
            if allowance == 0 {
                rate_limit.mark_limited();
                break;
            }
            let Some((key, wants)) = pools.queues.pop() else { break };
            let most = if pools.queues.is_empty() { GRANT_BYTES_MAX } else { GRANT_BYTES_SHARED };
            // Grant a useful amount even if that overdraws the rate limit, because even a tiny message costs
            // both stores an event-loop iteration.
            let paced = allowance.max(GRANT_OVERDRAFT_BYTES);
            let bytes = available.min(most).min(wants).min(paced).max(GRANT_BYTES_MIN);
            let send = Bytes::of(Class::Elastic, bytes);
            rate_limit.spend(bytes);
            pools.send.held += send;
            pools.counters.deducted += send;
            pools.grants.insert(key, bytes);
            self.wakes.insert(key.0);
        }
        for class in Class::ALL {
            let is_left_out = class == Class::Elastic && pools.stalled;
            if pools.turn.get(class).is_some()
                || (pools.eval_available(&limits, class) <= 0 && !is_left_out)
                || pools.waiting.get(class).is_empty()
            {
                continue;
            }
            if class == Class::Elastic && rate_limit.allowance() == 0 {
                rate_limit.mark_limited();
                continue;
            }
            if let Some(group) = pools.waiting.get_mut(class).pop() {
                *pools.turn.get_mut(class) = Some(group);
                self.wakes.insert(group);
            }
        }
    }
}
